"""Labels for states, phases, events, times and sizes."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any

from murmur.protocol.reasons import EXCUSES, Why
from murmur.protocol.recipe_sections import CLIPPED, Dp, clipped_tensors
from murmur.protocol.run_kinds import RunKind
from murmur.protocol.views import AssignmentView, EventView, PrivacyView, RunView, SimulationView

from .form_errors import with_study_labels
from .language import Spoken, _, many
from .reasons import told
from .refusals import in_words

# Each state has a label and a tone, which is a class in app.css: live, ok, warn, bad or mute. Labels are clear without
# colours.
RUN = Spoken(
    {
        "running": ("Running", "live"),
        "paused": ("Paused", "warn"),
        "interrupted": ("Interrupted", "warn"),
        "finished": ("Finished", "ok"),
        "failed": ("Failed", "bad"),
        "stopped": ("Stopped", "warn"),
    }
)
CLIENT = Spoken(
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
EVALUATE = {
    "collecting": ("Measuring and sending", "Measurements received"),
    "aggregating": ("Computing metrics", "Metrics known"),
}

ASSIGNMENT = Spoken(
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
SCRIPT = ("just now", "{} ago", *UNITS, "Live", "Reconnecting", "Copy", "Copied", "Press Ctrl+C")
USUAL_METRICS = (
    "Accuracy",
    "Loss",
    "Train loss",
    "Auc",
    "F1",
    "Recall",
    "Sensitivity",
    "Specificity",
    "Examples",
)  # others keep the task's names
LEVEL = {"client": "client-level", "example": "example-level"}  # whose contribution an epsilon protects
COORDINATOR = "coordinator"  # shown in the log if the coordinator paused a run itself

# Event kinds in the log: what happened according to the data, with a tone and a sentence. `where` is the round at the
# start of a sentence, with the attempt if it is not the first; `round` is the round inside a sentence. Unknown events
# are shown unchanged.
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
OF_ROUND_0 = {"collecting": "creating", "aggregating": "checking", "working": "creating", "uploaded": "created"}


def phase(state: str, *, secure: bool, evaluate: bool) -> tuple[str, str] | None:
    """Labels for a round's state: while it is current, and afterwards. None if the state is no phase."""
    found = next(((now, done) for key, now, done in (SECURE if secure else PLAIN) if key == state), None)
    if found and evaluate:
        found = EVALUATE.get(state, found)
    return (_(found[0]), _(found[1])) if found else None


def round_state(state: str, *, secure: bool, evaluate: bool) -> tuple[str, str]:
    """Label and tone of a round, finished or not."""
    if state == "committed":
        return _("Committed"), "ok"
    if state == "failed":
        return _("Failed"), "bad"
    words = phase(state, secure=secure, evaluate=evaluate)
    return (words[0] if words else state.capitalize()), "live"


def assignment(a: AssignmentView, *, secure: bool, evaluate: bool = False) -> tuple[str, str]:
    """Label and tone of one client's part in a round; evaluate: the round does not train."""
    word, tone = ASSIGNMENT[a.state]
    if a.state == "working":
        word = _(CLIENT_PHASE[a.phase]) if a.phase in CLIENT_PHASE else a.phase.capitalize() or word
        if a.phase == "uploading":
            word = _("Sending its masked update") if secure else _("Sending its update")
        elif a.phase == "training" and evaluate:
            word = _("Measuring")
        elif a.phase == "training" and a.steps:
            word = _("Training, {step:,} of {steps:,}", step=a.step, steps=a.steps)
    elif a.state == "uploaded" and secure:
        word = _("Masked update sent")
    elif a.late:
        word = _("Too late")
        tone = "warn"
    elif a.excused:
        word = _("Not available")
        tone = "warn"
    return word, tone


def event(e: EventView, planned: Mapping[str, int] | None = None) -> tuple[str, str]:
    """Sentence and tone of an event; both are plain text and must be escaped.

    planned: number of training rounds by run id; the next one is its final evaluation.
    """
    data = e.data
    rounds = (planned or {}).get(e.run or "")
    final = "final" in data or (rounds is not None and data.get("round", 0) > rounds)
    tone, sentence = EVENTS.get((e.kind, _happened(e, final=final)), ("mute", ""))
    words = {name: _short(value) for name, value in data.items()}
    if e.kind == "client" and "reason" in data:
        words["reason"] = _short(in_words(e.why, brief=True))
    if e.kind in ("run", "phase") and "reason" in data:
        words["reason"] = _short(first_sentence(e.why) if e.kind == "run" else told(e.why))
    if e.kind == "run" and data.get("by") == COORDINATOR:
        words["by"] = _("the coordinator")
    if isinstance(data.get("cohort"), list):
        words["cohort"] = f"{len(data['cohort']):,}"
    if e.kind == "model" and "clipped" in data:
        words |= {"clipped": f"{data['clipped']:.2%}", "tensor": clipped_tensors(data)}
    if "accountant" in data:
        words["accountant"] = words["accountant"].upper()
    if level := LEVEL.get(str(data.get("unit"))):
        words["level"] = _(level)
    if "round" in data:
        n = words["round"]
        attempt = data.get("attempt", 1)
        words["where"] = _("Final evaluation") if final else _("Round {n}", n=n) if data["round"] else _("First model")
        if attempt != 1:
            words["where"] = _("{where}, attempt {attempt}", where=words["where"], attempt=attempt)
        words["round"] = in_round(n, final=final)
    try:
        said = _(sentence).format_map(words) if sentence else ""
    except KeyError:
        said = ""
    if said:
        return said, tone
    facts = ", ".join(f"{k} {_short(v)}" for k, v in data.items() if k != "reason_data")
    return (f"{e.kind}: {facts}" if facts else e.kind), tone


def is_step(e: EventView) -> bool:
    """Whether an event is a routine step within a round, rather than a milestone or a problem."""
    return e.kind in ("phase", "client", "secure") and "round" in e.data and event(e)[1] not in ("warn", "bad")


def in_round(n: int | str, *, final: bool) -> str:
    """A round's name inside a sentence; round N + 1 is the final evaluation."""
    if str(n) == "0":
        return _("the creation of the first model")
    return _("the final evaluation") if final else _("round {n}", n=n)


def _happened(e: EventView, *, final: bool) -> str:
    """What happened according to an event's data, which distinguish the meanings of some states."""
    data = e.data
    state = data.get("state")
    if (e.kind, state) == ("run", "running") and "name" not in data:
        return "resumed"
    if (e.kind, state) == ("run", "paused") and data.get("by") == COORDINATOR:
        return "held"
    if (e.kind, state) == ("run", "paused") and e.why.code is Why.INTERRUPTED:
        return "interrupted"
    if (e.kind, state) == ("client", "dropped") and e.why.code in EXCUSES:
        return "excused"
    if (e.kind, state) == ("phase", "selecting") and data.get("reason"):
        return "waiting"
    if e.kind == "phase" and "withheld" in data:
        return "withheld"
    if (e.kind, state) == ("phase", "collecting") and final:
        return "measuring"
    if data.get("round") == 0 and state in OF_ROUND_0:
        return OF_ROUND_0[state]
    if e.kind == "model" and "client" in data:
        return "first"
    if e.kind == "model" and "unmoved" in data:
        return "unmoved"
    if e.kind == "model" and data.get("clipped", 0.0) > CLIPPED:
        return "tensor_clipped" if clipped_tensors(data) else "clipped"
    if e.kind == "model" and "capped" in data:
        return "capped"
    return str(state or data.get("said") or data.get("action") or ("online" if data.get("online") else ""))


def reason_of(run: RunView) -> str:
    """Why a run is in its state, with consequences, for a note on its page; empty if there is nothing to explain."""
    why = told(run.why)
    if run.paused_by is None:
        return with_study_labels(why) if run.recipe.run_kind is RunKind.ANALYSIS else why
    if run.paused_by:
        said = why[:1].upper() + why[1:]
        if run.simulation:
            return _("{said}.", said=said)
        return _("{why}. Clients may finish their current work; nothing new starts.", why=said)
    return _("Paused by the coordinator, resumes automatically: {why}.", why=why)


def headline(run: RunView) -> str:
    """Why a run is in its state, in one line: of a failed run the first client that was lost, and why."""
    if run.state == "failed" and run.cause:
        why = in_words(run.cause.why, brief=True)
        return _("{client}: {why}", client=run.cause.client, why=why)
    return first_sentence(run.why)


def privacy(spent: PrivacyView | None) -> str:
    """The privacy that a run has spent, with unit, delta and accountant."""
    if not spent:
        return _("Nothing spent yet.")
    text = privacy_text(spent)
    return _("{said}.", said=text[:1].upper() + text[1:])


def privacy_text(spent: PrivacyView) -> str:
    """`PrivacyView.text` in the viewer's language."""
    found = _(
        "epsilon {value} at delta {delta:g}, {level}, by {accountant}",
        value=_("infinite") if spent.value is None else f"{spent.value:.3g}",
        delta=spent.delta,
        level=_(LEVEL[spent.unit]),
        accountant=spent.accountant.upper(),
    )
    return found + (_(", budget {budget:g}", budget=spent.budget) if spent.budget else "")


def privacy_mode(dp: Dp) -> str:
    """Who adds how much noise."""
    if dp.mode == "local":
        return _("Each client adds noise while it trains.")
    clipped = (
        _("Each update is clipped to a norm that adapts to the updates.")
        if dp.adaptive
        else _("Each update is clipped to norm {norm:g}.", norm=dp.clip_norm)
    )
    if dp.mode == "central":
        noise = _("The coordinator adds noise of {times:g} times this norm to the sum.", times=dp.noise_multiplier)
    else:
        noise = _(
            "Under the masks, the clients add noise of {times:g} times this norm to the sum.", times=dp.noise_multiplier
        )
    return f"{clipped} {noise}"


def script() -> str:
    """Texts for app.js, as JSON."""
    return json.dumps({word: _(word) for word in SCRIPT}, ensure_ascii=False)


def first_sentence(text: str) -> str:
    """The first sentence of a reason, for rows and the log; the run's page has all of it."""
    return told(text).partition(". ")[0].partition("。")[0]


def _short(value: Any) -> str:
    shown = f"{value:.4g}" if isinstance(value, float) else str(value)
    return shown if len(shown) <= 160 else shown[:159] + "…"


def ago(then: datetime | None, now: datetime) -> str:
    """A rounded relative time. app.js updates it in the same format."""
    if then is None:
        return _("never")
    seconds = (now - then).total_seconds()
    return _("just now") if seconds < 5 else _("{span} ago", span=span(seconds))


def span(seconds: float) -> str:
    """A duration in its largest unit: 42 s, 7 min, 3 h, 12 d."""
    seconds = max(0, int(seconds))
    for size, unit in ((86_400, "d"), (3_600, "h"), (60, "min")):
        if seconds >= size:
            return f"{seconds // size} {_(unit)}"
    return f"{seconds} {_('s')}"


def took(seconds: float) -> str:
    """A duration with two units, for tables: 8.4 s, 2 min 5 s, 3 h 20 min."""
    _d, h, m, s = (_(unit) for unit in UNITS)
    if seconds < 60:
        return f"{seconds:.1f} {s}"
    minutes, rest = divmod(int(seconds), 60)
    first, second = (
        (f"{minutes} {m}", f"{rest} {s}") if minutes < 60 else (f"{minutes // 60} {h}", f"{minutes % 60} {m}")
    )
    return first if second.startswith("0 ") else f"{first} {second}"


def clock(at: datetime) -> str:
    return at.astimezone(UTC).strftime("%H:%M:%S")


def date(at: datetime) -> str:
    return at.astimezone(UTC).strftime(_("%d %b %Y, %H:%M"))


def size(count: int) -> str:
    """Bytes in decimal units, as file managers show them: 512 B, 14.2 kB, 3.1 MB."""
    if count < 1000:
        return f"{count} B"
    value = float(count)
    for unit in ("kB", "MB", "GB"):
        value /= 1000
        if value < 999.95:
            return f"{value:.1f} {unit}"
    return f"{value / 1000:.1f} TB"


def number(value: float | None) -> str:
    """A metric with four digits; a dash if missing, and text if it is not finite."""
    if value is None:
        return "–"
    if math.isnan(value):
        return _("not a number")
    return f"{value:.3f}" if 0.01 <= abs(value) < 10 else f"{value:.4g}"


def metric(name: str) -> str:
    """The name of a metric or setting as a heading."""
    return _(heading(name))


def heading(name: str) -> str:
    return name.replace("_", " ").replace("validation.", "validation ").capitalize()


def change(value: float) -> str:
    """A difference with its sign, with up to three decimals."""
    if not math.isfinite(value):
        return number(math.nan)
    return ("−" if value < 0 else "+") + (f"{abs(value):.3f}" if abs(value) < 10 else f"{abs(value):.4g}")


def simulated(simulation: SimulationView) -> str:
    """The clients of a simulated run."""
    return many(simulation.clients, "virtual client")
