"""The sentences for events in a run's log, in alerts and in notifications."""

from collections.abc import Mapping
from typing import Any

from murmur.protocol.reasons import EXCUSES, Why
from murmur.protocol.recipes.privacy import coarse_tensors
from murmur.protocol.views import EventView
from murmur.protocol.views.notifications import NOTIFICATIONS_SINK

from .labels import LEVEL, first_sentence, in_round
from .language import _
from .reasons import translate_reason
from .refusals import client_reason_text

COORDINATOR = "coordinator"  # shown in the log if the coordinator paused a run itself
# The tone and the sentence of an event in the log, by its kind and its `_event_variant`. The placeholders are the
# event's data. `where` is the round at the start of a sentence, with the attempt if it is not the first; `round` is the
# round inside a sentence. Unknown events are shown unchanged.
EVENTS = {
    ("run", "running"): ("live", "Run {name} started by {by}"),
    ("run", "paused"): ("warn", "Run paused by {by}"),
    ("run", "interrupted"): ("warn", "Simulation {reason}"),
    ("run", "held"): ("warn", "Run paused by the coordinator: {reason}"),
    ("run", "resumed"): ("live", "Run resumed by {by}"),
    ("run", "finished"): ("ok", "Run finished"),
    ("run", "stopped"): ("warn", "Run stopped by {by}"),
    ("run", "was finished"): ("mute", "Run finished, and got more rounds later"),
    ("run", "was stopped"): ("mute", "Run stopped by {by}, and resumed later"),
    ("run", "was failed"): ("mute", "Run failed, and was resumed later: {reason}"),
    ("run", "not extended"): ("bad", "Run ended: {reason}"),
    ("run", "deleted"): ("warn", "Run deleted by {by}"),
    ("run", "failed"): ("bad", "Run failed: {reason}"),
    ("phase", "selecting"): ("live", "{where}: choosing sites"),
    ("phase", "waiting"): ("warn", "{where} waits: {reason}"),
    ("phase", "keys"): ("mute", "{where}: {cohort} sites chosen, exchanging keys"),
    ("phase", "shares"): ("mute", "{where}: storing secret shares"),
    ("phase", "collecting"): ("mute", "{where}: training and sending"),
    ("phase", "measuring"): ("mute", "{where}: measuring and sending"),
    ("phase", "agreeing"): ("mute", "{where}: confirming participants"),
    ("phase", "revealing"): ("mute", "{where}: unmasking the sum"),
    ("phase", "aggregating"): ("mute", "{where}: aggregating"),
    ("phase", "committed"): ("ok", "{where} committed"),
    ("phase", "withheld"): (
        "ok",
        "{where} committed. The first model's metrics are not shown: nearly the same sites have measured it before, "
        "and the difference would reveal a site's results",
    ),
    ("phase", "failed"): ("bad", "{where} failed: {reason}"),
    ("client", "working"): ("mute", "{client} started its part of {round}"),
    ("client", "uploaded"): ("ok", "{client} sent its update for {round}"),
    ("client", "failed"): ("bad", "{client} failed in {round}: {reason}"),
    ("client", "dropped"): ("bad", "{client} dropped out of {round}: {reason}"),
    ("client", "pending"): ("warn", "{client} enrolled and waits for approval"),
    ("client", "active"): ("ok", "{client} approved by {by}"),
    ("client", "revoked"): ("bad", "{client} revoked by {by}"),
    ("client", "waiting"): ("warn", "{client} is not working: {reason}"),
    ("client", "excused"): ("warn", "{client} left {round}: {reason}"),
    ("client", "ready"): ("ok", "{client} can work again"),
    ("client", "suspended"): ("warn", "{client} suspended by {by}"),
    ("client", "reinstated"): ("ok", "{client} reinstated by {by}"),
    ("client", "online"): ("ok", "{client} is online"),
    ("client", "offline"): ("warn", "{client} is offline"),
    ("secure", "advert"): ("mute", "{client} sent its keys for {round}"),
    ("secure", "shares"): ("mute", "{client} stored its secret shares for {round}"),
    ("secure", "agree"): ("mute", "{client} confirmed the participants of {round}"),
    ("secure", "reveal"): ("mute", "{client} helped to unmask the sum of {round}"),
    ("privacy", ""): ("mute", "Privacy spent: epsilon {value} at delta {delta}, {level}, by {accountant}"),
    ("model", ""): ("ok", "Version {version} created from {contributors} updates"),
    ("phase", "creating"): ("mute", "{where}: asked {cohort} of the sites"),
    ("phase", "checking"): ("mute", "{where}: checking what the sites have sent"),
    ("client", "creating"): ("mute", "{client} is preparing the run"),
    ("client", "created"): ("ok", "{client} sent the first model"),
    ("client", "prepared"): ("mute", "{client} has done its part before round 1"),
    ("phase", "prepared"): ("mute", "{where}: the sites have answered"),
    ("model", "first"): ("ok", "Version 0 created by {client}"),
    ("model", "chosen"): ("ok", "Version 0 created from the chosen model"),
    ("model", "capped"): (
        "warn",
        "Version {version} created from {contributors} updates; the weight of large participants was capped. Set "
        "strategy.max_weight above their size",
    ),
    ("model", "coarse"): (
        "warn",
        "Version {version} created from {contributors} updates; the change of {coarse} has a rounding error of "
        "{rounding}. Lower secure.clip_value",
    ),
    ("model", "unmoved"): (
        "warn",
        "Version {version} has the weights of the one before: no site's training changed them",
    ),
    ("model", "drifts"): (
        "warn",
        "Version {version} created from {contributors} updates; most sites' own training fits their data much better "
        "than the shared model. Their data differ so much that it may end below pooled training. More epochs help",
    ),
    ("baselines", ""): ("ok", "Compared with training alone"),
    ("alias", "promoted"): ("ok", "{model}: version {version} promoted to {alias} by {by}"),
    ("alias", "rolled_back"): ("warn", "{model}: {alias} rolled back to version {version} by {by}"),
    ("alias", "removed"): ("warn", "{model}: {alias} removed by {by} (was version {version})"),
    ("sink", "failed"): ("bad", "Tracker {sink} unreachable, retrying: {reason}"),
    ("sink", "rejected"): ("warn", "Tracker {sink} rejected an event, which is skipped: {reason}"),
    ("sink", "undelivered"): ("warn", "A notification was not delivered. Admins see why under Settings, Notifications"),
    ("sink", "working"): ("ok", "Tracker {sink} works again"),
    ("audit", "alerts dismissed"): ("mute", "Alerts dismissed by {by}"),
    ("audit", "coordinator restored"): ("warn", "The coordinator was restored from a backup"),
    ("audit", "lost rounds reported"): ("warn", "{client} reported rounds that the restore has lost"),
    ("audit", "lost run reported"): ("warn", "{client} reported the run {name}, which the restore has lost"),
    ("audit", "invited"): ("mute", "{client} invited by {by}"),
    ("audit", "invitation withdrawn"): ("mute", "Invitation for {client} withdrawn by {by}"),
    ("audit", "logged in by link"): ("mute", "{account} signed in by link"),
    ("audit", "account added"): ("mute", "User {account} added"),
    ("audit", "account changed"): ("mute", "User {account} changed"),
    ("audit", "account removed"): ("mute", "User {account} removed"),
    ("audit", "API token made"): ("mute", "API token made for {account}"),
}
# Round 0 prepares the run instead of training, so its states have other variants in `EVENTS`.
ROUND_0_VARIANTS = {"collecting": "creating", "aggregating": "checking", "working": "creating", "uploaded": "created"}


def describe_event(view: EventView, planned: Mapping[str, int] | None = None) -> tuple[str, str]:
    """Return the sentence and the tone of an event in the log. Both are plain text and must be escaped.

    An event that has no sentence in `EVENTS`, or lacks a value for it, is shown as its kind and its data.

    Args:
        view: The event.
        planned: The number of training rounds by run id. The round after them is the run's final evaluation.
    """
    data = view.data
    training_rounds = (planned or {}).get(view.run or "")
    # If a run's rounds change after its end, the events of its last round are marked.
    is_final = data.get("final", training_rounds is not None and data.get("round", 0) > training_rounds)

    variant = _event_variant(view, is_final_evaluation=is_final)
    tone, template = EVENTS.get((view.kind, variant), ("mute", ""))
    values = _event_values(view, is_final_evaluation=is_final)
    try:
        sentence = _(template).format_map(values) if template else ""
    except KeyError:
        sentence = ""
    if sentence:
        return sentence, tone

    # "reason_data" only repeats the reason as a code with values.
    facts = ", ".join(f"{name} {_short_text(value)}" for name, value in data.items() if name != "reason_data")
    return (f"{view.kind}: {facts}" if facts else view.kind), tone


def is_step(view: EventView) -> bool:
    """Return whether an event is a routine step within a round, rather than a milestone or a problem."""
    if view.kind not in ("phase", "client", "secure") or "round" not in view.data:
        return False
    _sentence, tone = describe_event(view)
    return tone not in ("warn", "bad")


def _event_values(view: EventView, *, is_final_evaluation: bool) -> dict[str, str]:
    """Return the texts for the placeholders of an event's sentence: its data, shortened, formatted and translated."""
    data = view.data
    values = {name: _short_text(value) for name, value in data.items()}

    if "reason" in data:
        if view.kind == "client":
            values["reason"] = _short_text(client_reason_text(view.why, brief=True))
        elif view.kind == "run":
            values["reason"] = _short_text(first_sentence(view.why))
        elif view.kind == "phase":
            values["reason"] = _short_text(translate_reason(view.why))

    if view.kind == "run" and data.get("by") == COORDINATOR:
        values["by"] = _("the coordinator")
    if isinstance(data.get("cohort"), list):
        values["cohort"] = f"{len(data['cohort']):,}"
    if view.kind == "model" and "rounding" in data:
        values["rounding"] = f"{data['rounding']:.0%}"
        values["coarse"] = coarse_tensors(data)
    if "accountant" in data:
        values["accountant"] = values["accountant"].upper()
    if privacy_level := LEVEL.get(str(data.get("unit"))):
        values["level"] = _(privacy_level)

    if "round" in data:
        values["where"] = _round_heading(data, is_final_evaluation=is_final_evaluation)
        values["round"] = in_round(values["round"], is_final_evaluation=is_final_evaluation)
    return values


def _round_heading(data: Mapping[str, Any], *, is_final_evaluation: bool) -> str:
    """Return the name of an event's round for the start of a sentence, with the attempt if it is not the first."""
    round_number = data["round"]
    if is_final_evaluation:
        name = _("Final evaluation")
    elif round_number:
        name = _("Round {n}", n=_short_text(round_number))
    else:
        name = _("Preparation")

    attempt = data.get("attempt", 1)
    if attempt == 1 or not round_number:  # round 0 takes an attempt for each of its steps
        return name
    return _("{where}, attempt {attempt}", where=name, attempt=attempt)


def _event_variant(view: EventView, *, is_final_evaluation: bool) -> str:
    """Return the second part of an event's key in `EVENTS`, which says what happened.

    Usually this is the state or the action in the event's data. But some states have several meanings, which other data
    distinguish: a run is "running" both after its start and after a pause. The first rule that matches decides.
    """
    data = view.data
    kind = view.kind
    state = data.get("state")

    if kind == "run" and state == "running" and "name" not in data:
        return "resumed"  # only the start has the run's name
    if kind == "run" and "as" in data:  # an end that no longer holds
        return f"was {data['as']}"
    if kind == "run" and view.why.code is Why.MORE_ROUNDS_FAILED:
        return "not extended"
    if kind == "run" and state == "paused":
        if data.get("by") == COORDINATOR:
            return "held"
        if view.why.code in (Why.INTERRUPTED, Why.COMPARISON_INTERRUPTED):
            return "interrupted"

    if kind == "client" and state == "dropped" and view.why.code in EXCUSES:
        return "excused"

    if kind == "sink" and data.get("sink") == NOTIFICATIONS_SINK:
        return "undelivered"

    if kind == "phase":
        if state == "selecting" and data.get("reason"):
            return "waiting"
        if "withheld" in data:
            return "withheld"
        if state == "collecting" and is_final_evaluation:
            return "measuring"

    if "prepares" in data:  # in round 0, without a model
        return "prepared"
    if data.get("round") == 0 and state in ROUND_0_VARIANTS:
        return ROUND_0_VARIANTS[state]

    if kind == "model":
        if "client" in data:
            return "first"
        if "chosen" in data:
            return "chosen"
        if "unmoved" in data:
            return "unmoved"
        if "capped" in data:
            return "capped"
        if coarse_tensors(data):
            return "coarse"
        if "drifts" in data:
            return "drifts"

    # "said" is the kind of a client's message in secure aggregation.
    if variant := state or data.get("said") or data.get("action"):
        return str(variant)
    return "online" if data.get("online") else ""


def _short_text(value: Any) -> str:
    """Return a value as a text of at most 160 characters. A float has four significant digits."""
    text = f"{value:.4g}" if isinstance(value, float) else str(value)
    return text if len(text) <= 160 else text[:159] + "…"
