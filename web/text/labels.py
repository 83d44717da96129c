"""Labels for states, phases, times and sizes."""

import json
import math
from datetime import UTC, datetime

from rich import filesize

from murmur.protocol.recipes.privacy import Dp
from murmur.protocol.run_kinds import RunKind
from murmur.protocol.views import AssignmentView, PrivacyView, RoundView, RunView, SimulationView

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
    ("selecting", "Choosing sites", "Sites chosen"),
    ("collecting", "Training and sending", "Updates received"),
    ("aggregating", "Creating the new version", "New model version"),
)
SECURE = (
    ("selecting", "Choosing sites", "Sites chosen"),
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


def only_measures(run: RunView, round: RoundView | None) -> bool:
    """Return whether a round measures a model instead of training it. All those of an evaluation do."""
    return run.recipe.run_kind is RunKind.EVALUATION or (round is not None and round.kind == "evaluate")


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
    if view.kept_training:
        return _("Late"), "warn"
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


def pace(view: AssignmentView) -> tuple[str, datetime] | None:
    """Return a text such as "GPU, last step {span} ago" and the start of that span; None unless the client trains.

    A page keeps counting the span, because a client that hangs causes no update.
    """
    if view.state != "working" or view.phase != "training" or not view.phases:
        return None
    if view.step_at is None:
        return _("no step counted in {span}", span="{span}"), view.phases[-1].at
    last_step = _("last step {span} ago", span="{span}")
    return f"{view.device.upper()}, {last_step}" if view.device else last_step, view.step_at


def in_round(n: int | str, *, is_final_evaluation: bool) -> str:
    """Return the name of round `n` for use inside a sentence."""
    if str(n) == "0":
        return _("the creation of the first model")
    return _("the final evaluation") if is_final_evaluation else _("round {n}", n=n)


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
    return _("{why}. Sites may finish their current work; nothing new starts.", why=why)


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
    if dp.mode in ("local", "off"):  # then a script adds it
        return _("Each participant adds noise while it trains.")

    if dp.adaptive:
        clipping = _("Each update is clipped to a norm that adapts to the updates.")
    else:
        clipping = _("Each update is clipped to norm {norm:g}.", norm=dp.clip_norm)

    if dp.mode == "central":
        noise = _("The coordinator adds noise of {times:g} times this norm to the sum.", times=dp.noise_multiplier)
    else:
        noise = _(
            "Under the masks, the participants add noise of {times:g} times this norm to the sum.",
            times=dp.noise_multiplier,
        )
    return f"{clipping} {noise}"


def script() -> str:
    """Return the translations of the texts that app.js shows, as JSON."""
    return json.dumps({text: _(text) for text in SCRIPT}, ensure_ascii=False)


def first_sentence(text: str) -> str:
    """Return the first sentence of a reason, translated, for rows and the log. The run's page has all of it."""
    return translate_reason(text).partition(". ")[0].partition("。")[0]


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
    """Return a number of bytes as file managers show it: 512 B, 14.2 kB, 3.1 MB."""
    return f"{count} B" if count < 1000 else filesize.decimal(count)  # its word "bytes" is not translated


def size_unit(count: float) -> tuple[int, str]:
    """Return the largest unit of which `count` bytes are at least one, such as (1000, "kB")."""
    return filesize.pick_unit_and_suffix(int(count), ["B", "kB", "MB", "GB", "TB"], 1000)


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


def participants(count: int, run: RunView) -> str:
    """Return a number of a run's participants: "4 sites", or in a simulation "4 clients"."""
    return many(count, "client") if run.simulation else many(count, "site")


def participants_heading(run: RunView) -> str:
    return _("Clients") if run.simulation else _("Sites")
