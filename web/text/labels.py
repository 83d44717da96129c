"""Labels for states, phases, events, times and sizes."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any

from murmur.protocol.reasons import EXCUSES, Why
from murmur.protocol.recipe_privacy import CLIPPED, Dp, clipped_tensors
from murmur.protocol.run_kinds import RunKind
from murmur.protocol.views import AssignmentView, EventView, PrivacyView, RunView, SimulationView

from .form_errors import with_study_labels
from .language import TranslatedLabels, _, many
from .reasons import translate_reason
from .refusals import client_reason_text

# Each state has a label and a tone, which is a class in app.css: live, ok, warn, bad or mute. Labels are clear without
# colours.
RUN = TranslatedLabels(
    {
        "running": ("Running", "live"),
        "paused": ("Paused", "warn"),
        "interrupted": ("Interrupted", "warn"),
        "finished": ("Finished", "ok"),
        "failed": ("Failed", "bad"),
        "stopped": ("Stopped", "warn"),
    }
)
CLIENT = TranslatedLabels(
    {"pending": ("Waiting for approval", "warn"), "active": ("Approved", "ok"), "revoked": ("Revoked", "bad")}
)

# The phases of a round in order: state, label while it is current, label afterwards.
PLAIN = (
    ("selecting", "Choosing clients", "Clients chosen"),
    ("collecting", "Training and sending", "Updates received"),
    ("aggregating", "Creating the new version", "New model version"),
)
SECURE = (
    ("selecting", "Choosing clients", "Clients chosen"),
    ("keys", "Exchanging keys", "Keys exchanged"),
    ("shares", "Storing secret shares", "Secret shares stored"),
    ("collecting", "Training, masking, sending", "Masked updates received"),
    ("agreeing", "Confirming participants", "Participants confirmed"),
    ("revealing", "Unmasking the sum", "Sum unmasked"),
    ("aggregating", "Creating the new version", "New model version"),
)
# The labels that differ in a round that only evaluates: while the phase is current, and afterwards.
EVALUATE = {
    "collecting": ("Measuring and sending", "Measurements received"),
    "aggregating": ("Computing metrics", "Metrics known"),
}

ASSIGNMENT = TranslatedLabels(
    {
        "offered": ("Invited", "mute"),
        "working": ("Working", "live"),
        "uploaded": ("Update sent", "ok"),
        "counted": ("In the sum", "ok"),
        "failed": ("Failed", "bad"),
        "dropped": ("Dropped out", "bad"),
    }
)
CLIENT_PHASE = {
    "waiting": "Waiting for the next step",
    "downloading": "Downloading the model",
    "training": "Training",
}

UNITS = ("d", "h", "min", "s")
SCRIPT = ("just now", "{} ago", *UNITS, "Live", "Reconnecting", "Copy", "Copied", "Press Ctrl+C")  # texts of app.js
# The headings of metrics that have a translation. Other metrics keep the task's names.
USUAL_METRICS = ("Accuracy", "Loss", "Train loss", "Auc", "F1", "Recall", "Sensitivity", "Specificity", "Examples")
LEVEL = {"client": "client-level", "example": "example-level"}  # whose contribution an epsilon protects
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
    ("run", "ended"): ("mute", "Run ended, and was resumed later"),
    ("run", "deleted"): ("warn", "Run deleted by {by}"),
    ("run", "failed"): ("bad", "Run failed: {reason}"),
    ("phase", "selecting"): ("live", "{where}: choosing clients"),
    ("phase", "waiting"): ("warn", "{where} waits: {reason}"),
    ("phase", "keys"): ("mute", "{where}: {cohort} clients chosen, exchanging keys"),
    ("phase", "shares"): ("mute", "{where}: storing secret shares"),
    ("phase", "collecting"): ("mute", "{where}: training and sending"),
    ("phase", "measuring"): ("mute", "{where}: measuring and sending"),
    ("phase", "agreeing"): ("mute", "{where}: confirming participants"),
    ("phase", "revealing"): ("mute", "{where}: unmasking the sum"),
    ("phase", "aggregating"): ("mute", "{where}: aggregating"),
    ("phase", "committed"): ("ok", "{where} committed"),
    ("phase", "withheld"): (
        "warn",
        "{where} committed. The first model's metrics are withheld: with its earlier ones, they would reveal a site's",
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
    ("model", ""): ("ok", "Version {version} created from {contributors} clients"),
    ("phase", "creating"): ("mute", "{where}: a client was asked to create it"),
    ("phase", "checking"): ("mute", "{where}: checking it against the recipe"),
    ("client", "creating"): ("mute", "{client} is creating the first model"),
    ("client", "created"): ("ok", "{client} sent the first model"),
    ("model", "first"): ("ok", "Version 0 created by {client}"),
    ("model", "clipped"): (
        "warn",
        "Version {version} created from {contributors} clients; {clipped} of their values were clipped to "
        "secure.clip_value",
    ),
    ("model", "tensor_clipped"): (
        "warn",
        "Version {version} created from {contributors} clients; {clipped} of the values of {tensor} were clipped to "
        "secure.clip_value",
    ),
    ("model", "capped"): (
        "warn",
        "Version {version} created from {contributors} clients; the weight of large clients was capped. Set "
        "strategy.max_weight above their size",
    ),
    ("model", "unmoved"): (
        "warn",
        "Version {version} has the weights of the one before: fp16 overflowed in every training step, or all gradients "
        "were zero",
    ),
    ("alias", "promoted"): ("ok", "{model}: version {version} promoted to {alias} by {by}"),
    ("alias", "rolled_back"): ("warn", "{model}: {alias} rolled back to version {version} by {by}"),
    ("alias", "removed"): ("warn", "{model}: {alias} removed by {by} (was version {version})"),
    ("sink", "failed"): ("bad", "Tracker {sink} unreachable, retrying: {reason}"),
    ("sink", "rejected"): ("warn", "Tracker {sink} rejected an event, which is skipped: {reason}"),
    ("sink", "working"): ("ok", "Tracker {sink} works again"),
    ("audit", "alerts dismissed"): ("mute", "Alerts dismissed by {by}"),
    ("audit", "invited"): ("mute", "{client} invited by {by}"),
    ("audit", "invitation withdrawn"): ("mute", "Invitation for {client} withdrawn by {by}"),
    ("audit", "logged in by link"): ("mute", "{account} signed in by link"),
    ("audit", "account added"): ("mute", "User {account} added"),
    ("audit", "account changed"): ("mute", "User {account} changed"),
    ("audit", "account removed"): ("mute", "User {account} removed"),
    ("audit", "API token made"): ("mute", "API token made for {account}"),
}
# Round 0 creates the first model instead of training, so its states have other variants in `EVENTS`.
ROUND_0_VARIANTS = {"collecting": "creating", "aggregating": "checking", "working": "creating", "uploaded": "created"}


def phase(state: str, *, secure: bool, evaluate: bool) -> tuple[str, str] | None:
    """Return two labels for a round's state: while it is current, and afterwards. Return None if it is no phase.

    Args:
        state: The round's state.
        secure: Whether the run uses secure aggregation.
        evaluate: Whether the round only evaluates.
    """
    phases = SECURE if secure else PLAIN
    for phase_state, current_label, done_label in phases:
        if phase_state == state:
            if evaluate and state in EVALUATE:
                current_label, done_label = EVALUATE[state]
            return _(current_label), _(done_label)
    return None


def round_state(state: str, *, secure: bool, evaluate: bool) -> tuple[str, str]:
    """Return the label and the tone of a round, finished or not. The arguments are those of `phase`."""
    if state == "committed":
        return _("Committed"), "ok"
    if state == "failed":
        return _("Failed"), "bad"

    phase_labels = phase(state, secure=secure, evaluate=evaluate)
    label = phase_labels[0] if phase_labels else state.capitalize()
    return label, "live"


def assignment(view: AssignmentView, *, secure: bool, evaluate: bool = False) -> tuple[str, str]:
    """Return the label and the tone of one client's part in a round.

    Args:
        view: The client's assignment.
        secure: Whether its update is masked.
        evaluate: Whether the round only evaluates, and does not train.
    """
    label, tone = ASSIGNMENT[view.state]
    if view.state == "working":
        return _activity(view, secure=secure, evaluate=evaluate) or label, tone
    if view.state == "uploaded" and secure:
        return _("Masked update sent"), tone
    if view.late:
        return _("Too late"), "warn"
    if view.excused:
        return _("Not available"), "warn"
    return label, tone


def _activity(view: AssignmentView, *, secure: bool, evaluate: bool) -> str:
    """Return what a working client has last reported doing, or an empty text if it has reported nothing."""
    if view.phase == "uploading":
        return _("Sending its masked update") if secure else _("Sending its update")
    if view.phase == "training" and evaluate:
        return _("Measuring")
    if view.phase == "training" and view.steps:
        return _("Training, {step:,} of {steps:,}", step=view.step, steps=view.steps)
    if view.phase in CLIENT_PHASE:
        return _(CLIENT_PHASE[view.phase])
    return view.phase.capitalize()


def event(view: EventView, planned: Mapping[str, int] | None = None) -> tuple[str, str]:
    """Return the sentence and the tone of an event in the log. Both are plain text and must be escaped.

    An event that has no sentence in `EVENTS`, or lacks a value for it, is shown as its kind and its data.

    Args:
        view: The event.
        planned: The number of training rounds by run id. The round after them is the run's final evaluation.
    """
    data = view.data
    training_rounds = (planned or {}).get(view.run or "")
    is_final = "final" in data or (training_rounds is not None and data.get("round", 0) > training_rounds)

    variant = _event_variant(view, final=is_final)
    tone, template = EVENTS.get((view.kind, variant), ("mute", ""))
    values = _event_values(view, final=is_final)
    try:
        sentence = _(template).format_map(values) if template else ""
    except KeyError:
        sentence = ""
    if sentence:
        return sentence, tone

    facts = ", ".join(f"{name} {_short_text(value)}" for name, value in data.items() if name != "reason_data")
    return (f"{view.kind}: {facts}" if facts else view.kind), tone


def is_step(view: EventView) -> bool:
    """Return whether an event is a routine step within a round, rather than a milestone or a problem."""
    if view.kind not in ("phase", "client", "secure") or "round" not in view.data:
        return False
    _sentence, tone = event(view)
    return tone not in ("warn", "bad")


def in_round(n: int | str, *, final: bool) -> str:
    """Return the name of round `n` for use inside a sentence. `final` says that it is the run's final evaluation."""
    if str(n) == "0":
        return _("the creation of the first model")
    return _("the final evaluation") if final else _("round {n}", n=n)


def _event_values(view: EventView, *, final: bool) -> dict[str, str]:
    """Return the texts for the placeholders of an event's sentence: its data, shortened, formatted and translated.

    `final` says that the event's round is the run's final evaluation.
    """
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
    if view.kind == "model" and "clipped" in data:
        values["clipped"] = f"{data['clipped']:.2%}"
        values["tensor"] = clipped_tensors(data)
    if "accountant" in data:
        values["accountant"] = values["accountant"].upper()
    if privacy_level := LEVEL.get(str(data.get("unit"))):
        values["level"] = _(privacy_level)

    if "round" in data:
        values["where"] = _round_heading(data, final=final)
        values["round"] = in_round(values["round"], final=final)
    return values


def _round_heading(data: Mapping[str, Any], *, final: bool) -> str:
    """Return the name of an event's round for the start of a sentence, with the attempt if it is not the first."""
    round_number = data["round"]
    if final:
        name = _("Final evaluation")
    elif round_number:
        name = _("Round {n}", n=_short_text(round_number))
    else:
        name = _("First model")

    attempt = data.get("attempt", 1)
    if attempt == 1:
        return name
    return _("{where}, attempt {attempt}", where=name, attempt=attempt)


def _event_variant(view: EventView, *, final: bool) -> str:
    """Return the second part of an event's key in `EVENTS`, which says what happened.

    Usually this is the state or the action in the event's data. But some states have several meanings, which other
    data distinguish: a run is "running" both after its start and after a pause. The first rule that matches decides.
    `final` says that the event's round is the run's final evaluation.
    """
    data = view.data
    kind = view.kind
    state = data.get("state")

    if kind == "run" and state == "running" and "name" not in data:
        return "resumed"  # only the start has the run's name
    if kind == "run" and state == "paused":
        if data.get("by") == COORDINATOR:
            return "held"
        if view.why.code is Why.INTERRUPTED:
            return "interrupted"

    if kind == "client" and state == "dropped" and view.why.code in EXCUSES:
        return "excused"

    if kind == "phase":
        if state == "selecting" and data.get("reason"):
            return "waiting"
        if "withheld" in data:
            return "withheld"
        if state == "collecting" and final:
            return "measuring"

    if data.get("round") == 0 and state in ROUND_0_VARIANTS:
        return ROUND_0_VARIANTS[state]

    if kind == "model":
        if "client" in data:
            return "first"
        if "unmoved" in data:
            return "unmoved"
        if data.get("clipped", 0.0) > CLIPPED:
            return "tensor_clipped" if clipped_tensors(data) else "clipped"
        if "capped" in data:
            return "capped"

    if variant := state or data.get("said") or data.get("action"):
        return str(variant)
    return "online" if data.get("online") else ""


def reason_of(run: RunView) -> str:
    """Return why a run is in its state, and what follows, for a note on its page. It is empty without a reason."""
    why = translate_reason(run.why)
    if run.paused_by is None:  # the run is not paused
        return with_study_labels(why) if run.recipe.run_kind is RunKind.ANALYSIS else why
    if not run.paused_by:  # no person paused it
        return _("Paused by the coordinator, resumes automatically: {why}.", why=why)

    why = _upper_first(why)
    if run.simulation:
        return _("{said}.", said=why)
    return _("{why}. Clients may finish their current work; nothing new starts.", why=why)


def headline(run: RunView) -> str:
    """Return in one line why a run is in its state. For a failed run, name the first client that was lost, and why."""
    if run.state == "failed" and run.cause:
        why = client_reason_text(run.cause.why, brief=True)
        return _("{client}: {why}", client=run.cause.client, why=why)
    return first_sentence(run.why)


def privacy(spent: PrivacyView | None) -> str:
    """Return a sentence about the privacy that a run has spent, with its unit, delta and accountant."""
    if not spent:
        return _("Nothing spent yet.")
    return _("{said}.", said=_upper_first(privacy_text(spent)))


def privacy_text(spent: PrivacyView) -> str:
    """Return `PrivacyView.text` in the viewer's language: epsilon, delta, unit, accountant and any budget."""
    text = _(
        "epsilon {value} at delta {delta:g}, {level}, by {accountant}",
        value=_("infinite") if spent.value is None else f"{spent.value:.3g}",
        delta=spent.delta,
        level=_(LEVEL[spent.unit]),
        accountant=spent.accountant.upper(),
    )
    if spent.budget:
        text += _(", budget {budget:g}", budget=spent.budget)
    return text


def privacy_mode(dp: Dp) -> str:
    """Return sentences that say who adds how much noise, in a run that uses differential privacy."""
    if dp.mode == "local":
        return _("Each client adds noise while it trains.")

    if dp.adaptive:
        clipping = _("Each update is clipped to a norm that adapts to the updates.")
    else:
        clipping = _("Each update is clipped to norm {norm:g}.", norm=dp.clip_norm)

    if dp.mode == "central":
        noise = _("The coordinator adds noise of {times:g} times this norm to the sum.", times=dp.noise_multiplier)
    else:
        noise = _(
            "Under the masks, the clients add noise of {times:g} times this norm to the sum.", times=dp.noise_multiplier
        )
    return f"{clipping} {noise}"


def script() -> str:
    """Return the translations of the texts that app.js shows, as JSON."""
    return json.dumps({text: _(text) for text in SCRIPT}, ensure_ascii=False)


def first_sentence(text: str) -> str:
    """Return the first sentence of a reason, translated, for rows and the log. The run's page has all of it."""
    return translate_reason(text).partition(". ")[0].partition("。")[0]


def _short_text(value: Any) -> str:
    """Return a value as a text of at most 160 characters. A float has four significant digits."""
    text = f"{value:.4g}" if isinstance(value, float) else str(value)
    return text if len(text) <= 160 else text[:159] + "…"


def _upper_first(text: str) -> str:
    """Capitalize the first letter, and unlike `str.capitalize`, leave the others as they are."""
    return text[:1].upper() + text[1:]


def ago(then: datetime | None, now: datetime) -> str:
    """Return a rounded relative time, as in "7 min ago". app.js updates it in the same format."""
    if then is None:
        return _("never")
    seconds = (now - then).total_seconds()
    return _("just now") if seconds < 5 else _("{span} ago", span=span(seconds))


def span(seconds: float) -> str:
    """Return a duration in its largest unit, rounded down: 42 s, 7 min, 3 h, 12 d."""
    seconds = max(0, int(seconds))
    for unit_s, unit in ((86_400, "d"), (3_600, "h"), (60, "min")):
        if seconds >= unit_s:
            return f"{seconds // unit_s} {_(unit)}"
    return f"{seconds} {_('s')}"


def format_duration(seconds: float) -> str:
    """Return a duration with up to two units, for tables: 8.4 s, 2 min 5 s, 3 h 20 min, 3 h."""
    _day_unit, hour_unit, minute_unit, second_unit = (_(unit) for unit in UNITS)
    if seconds < 60:
        return f"{seconds:.1f} {second_unit}"

    minutes, seconds = divmod(int(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    if hours:
        return f"{hours} {hour_unit} {minutes} {minute_unit}" if minutes else f"{hours} {hour_unit}"
    return f"{minutes} {minute_unit} {seconds} {second_unit}" if seconds else f"{minutes} {minute_unit}"


def clock(moment: datetime) -> str:
    """Return the time of day in UTC."""
    return moment.astimezone(UTC).strftime("%H:%M:%S")


def date(moment: datetime) -> str:
    """Return the date and the time in UTC, in the format of the viewer's language."""
    return moment.astimezone(UTC).strftime(_("%d %b %Y, %H:%M"))


def size(count: int) -> str:
    """Return a number of bytes in decimal units, as file managers show them: 512 B, 14.2 kB, 3.1 MB."""
    if count < 1000:
        return f"{count} B"

    value = float(count)
    for unit in ("kB", "MB", "GB"):
        value /= 1000
        if value < 999.95:  # anything larger would be rounded to 1000.0
            return f"{value:.1f} {unit}"
    return f"{value / 1000:.1f} TB"


def number(value: float | None) -> str:
    """Format a metric: with three decimals from 0.01 to 10, otherwise with four significant digits. None is a dash."""
    if value is None:
        return "–"
    if math.isnan(value):
        return _("not a number")
    return f"{value:.3f}" if 0.01 <= abs(value) < 10 else f"{value:.4g}"


def metric(name: str) -> str:
    """Return the name of a metric or a setting as a heading in the viewer's language."""
    return _(heading(name))


def heading(name: str) -> str:
    """Return the name of a metric or a setting as an English heading: "Train loss" for train_loss."""
    return name.replace("_", " ").replace("validation.", "validation ").capitalize()


def change(value: float) -> str:
    """Format a difference with its sign: with three decimals below 10, otherwise with four significant digits."""
    if not math.isfinite(value):
        return number(math.nan)

    sign = "−" if value < 0 else "+"
    magnitude = abs(value)
    return f"{sign}{magnitude:.3f}" if magnitude < 10 else f"{sign}{magnitude:.4g}"


def virtual_clients_text(simulation: SimulationView) -> str:
    """Return the number of a simulated run's clients, as in "20 virtual clients"."""
    return many(simulation.clients, "virtual client")
