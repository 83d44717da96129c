"""What a run waits for, and which changes could help one that has failed or learned nothing."""

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from urllib.parse import quote, urlencode

from murmur.protocol.arguments import ARGUMENTS
from murmur.protocol.metrics import finds_almost_nothing, is_no_better_than_majority
from murmur.protocol.reasons import Why
from murmur.protocol.recipe import Recipe
from murmur.protocol.usual_arguments import is_learning_rate
from murmur.protocol.views import AssignmentView, RoundView, RunView

from ..text import refusals
from ..text.language import _
from ..text.reasons import translate_reason
from . import summary

# These reasons begin with the state of their run.
REASONS_NAMING_STATE = (
    Why.PAUSED_BY,
    Why.STOPPED_BY,
    Why.INTERRUPTED,
    Why.COMPARISON_INTERRUPTED,
)
HIGHEST_RETRY_RATE = 0.01  # a tenth of an absurd rate would fail again
QUIET_SHARE = 1 / 3  # a client counts as silent after this share of the time that would get it dropped


@dataclass(frozen=True, kw_only=True, slots=True)
class Wait:
    """The parts of a sentence about whom a round waits for.

    Attributes:
        who: The names of the clients.
        then: A sentence about what happens next, or about the other clients.
        since: The last contact with the client that has been silent longest; None if no client is silent.
        until: When that client will be dropped.
    """

    who: str
    then: str
    since: datetime | None = None
    until: datetime | None = None


def waiting(run: RunView, round: RoundView | None, now: datetime) -> Wait | None:
    """Return whom the open round of a running, real run waits for.

    Silent clients come first. If there are none, the unfinished clients are named once they are fewer than half of
    those that remain in the round.

    Returns:
        None if there is no such round, or no client stands out.
    """
    if run.state != "running" or run.simulation or round is None or round.closed_at:
        return None

    # A client that has answered the current step of secure aggregation is not waited for.
    unfinished = [
        assignment
        for assignment in round.assignments
        if assignment.state in ("offered", "working") and not assignment.answered
    ]
    if not unfinished:
        return None

    def last_contact(assignment: AssignmentView) -> datetime:
        times = (assignment.heard_at, assignment.updated_at, assignment.started_at)
        return max((time for time in times if time), default=round.opened_at)

    # A client that owes an answer is dropped after `patience_s` without contact.
    patience_s = run.recipe.cohort.patience_s
    quiet_s = patience_s * QUIET_SHARE
    silent = [assignment for assignment in unfinished if (now - last_contact(assignment)).total_seconds() > quiet_s]
    if silent:
        silent.sort(key=last_contact)
        silent_since = last_contact(silent[0])
        who = refusals.names([assignment.client for assignment in silent])
        then = _describe_consequence(round, len(silent))
        if round.n and round.state == "collecting":
            when = _("It is dropped only once the others have finished.")
            return Wait(who=who, then=f"{when} {then}", since=silent_since)
        return Wait(who=who, then=then, since=silent_since, until=silent_since + timedelta(seconds=patience_s))

    remaining = [assignment for assignment in round.assignments if not assignment.lost]
    if 2 * len(unfinished) < len(remaining):
        stragglers = refusals.names([assignment.client for assignment in unfinished])
        return Wait(who=stragglers, then=_("All others have finished their part."))
    return None


def _describe_consequence(round: RoundView, silent_count: int) -> str:
    """Say what happens if the silent clients do not come back, and what to do."""
    if round.n == 0 and len(round.assignments) == 1:
        return _("Another site is then asked for the first model.")

    count = summary.cohort(round)
    left = count.left - silent_count
    if count.needed and left < count.needed:
        return _(
            "Ask the site to check its agent: {left} sites would be left, {needed} are needed.",
            left=left,
            needed=count.needed,
        )
    return _("The round then continues without it. If this happens often, ask the site to check its agent.")


@dataclass(frozen=True, kw_only=True, slots=True)
class Retry:
    """A change of settings that could help a failed run.

    Attributes:
        description: The change as text, such as "train.lr = 0.001".
        address: The address of the form that starts a run, filled in with the change.
    """

    description: str
    address: str


def retry(run: RunView) -> Retry | None:
    """Suggest the change of settings that fits the cause of a run's failure.

    Returns:
        The first remedy that applies. None if the run has not failed, or no setting would help.
    """
    if run.state != "failed":
        return None

    client_reasons = run.cause.why.with_nested() if run.cause else ()
    codes: set[object] = set()
    for reason in (*client_reasons, *run.why.with_nested()):
        codes.update((reason.code, reason.values.get("error"), reason.values.get("refusal")))

    for causes, remedy in _REMEDIES:
        if not codes & causes:
            continue
        changes = remedy(run)
        if changes:
            description = ", ".join(f"{key} = {value}" for key, value in changes.items())
            return Retry(
                description=description, address=f"/runs/new?source={quote(run.id, safe='')}&{urlencode(changes)}"
            )
    return None


def _halve_micro_batch(run: RunView) -> Mapping[str, str]:
    """Halve the micro-batch, so that a step needs less memory for the same result. A script has none."""
    train = run.recipe.train
    size = train.batch_size if train.micro_batch in (0, "auto") else int(train.micro_batch)
    return {"train.micro_batch": str(size // 2)} if size > 1 and not run.is_script else {}


def _lower_learning_rate(run: RunView) -> Mapping[str, str]:
    """Divide the rate by ten. A script's is among its arguments, if a run may set it."""
    if not run.is_script:
        return {"train.lr": _lower(run.recipe.train.lr)}
    arguments = {**run.arguments, **run.recipe.args}
    rates = {name: value for name, value in arguments.items() if is_learning_rate(name)}
    return {ARGUMENTS + name: _lower(rate) for name, rate in rates.items() if isinstance(rate, int | float)}


def _lower(rate: float) -> str:
    return f"{min(rate / 10, HIGHEST_RETRY_RATE):g}"


def _double_patience(run: RunView) -> Mapping[str, str]:
    return {"cohort.patience_s": f"{2 * run.recipe.cohort.patience_s:g}"}


def _enable_masking(run: RunView) -> Mapping[str, str]:
    return {} if run.recipe.secure.on else {"secure.on": "true"}


_DIVERGED = (Why.DIVERGED, Why.LOCAL_PART_DIVERGED, Why.ALGORITHM_DIVERGED, Why.UPDATE_NOT_FINITE, Why.STEP_DIVERGED)
# Each remedy follows the codes that call for it: those of a reason, of a site's error or of its refusal.
_REMEDIES = (
    ({"out_of_memory"}, _halve_micro_batch),
    ({*_DIVERGED, Why.RANGE_OUTGROWN}, _lower_learning_rate),
    ({"policy_plain"}, _enable_masking),
    ({Why.NO_CONTACT, Why.NO_PROGRESS}, _double_patience),
)


def majority_warning(final_metrics: Mapping[str, float]) -> str:
    """Return the warning for a model that is no better than the most common class; otherwise "".

    In a segmentation, that class is the background.
    """
    if finds_almost_nothing(final_metrics):
        return _(
            "The model's Dice score is close to 0, so it has not learned to find the structures. Check the masks. "
            "Train more rounds, or raise train.epochs if the sites have few scans."
        )
    if not is_no_better_than_majority(final_metrics):
        return ""
    return _(
        "The model is no more accurate than always predicting each site's most common class. Check the labels. "
        "More rounds help only if the test loss still falls. If a class is rare, judge the model by the AUC of "
        "murmur model evaluate."
    )


def overfitting_warning(recipe: Recipe, metric: str, last: float, best: float, best_version: str) -> str:
    """Return the warning for a run of `auto` whose last model is clearly worse than an earlier one; otherwise ""."""
    if not recipe.overfits(metric, last=last, best=best):
        return ""
    return _(
        "The last model is clearly worse than {version}: its {metric} is {last}, and was {best}. The training probably "
        "overfits. Use that version, train fewer epochs, or stop early with the recipe's [stop].",
        version=best_version,
        metric=metric,
        last=f"{last:.4g}",
        best=f"{best:.4g}",
    )


def describe_run_state(run: RunView) -> str:
    """Return the state of a run with its reason, or only the reason if that already names the state."""
    if not run.reason or run.why.code in REASONS_NAMING_STATE:
        return translate_reason(run.why) or run.word
    return f"{run.word}: {translate_reason(run.why)}"


def describe_failure(run: RunView) -> str:
    """Return a sentence with the first cause of a run's failure and its site; empty if no client was lost."""
    if run.cause is None or not (run.state == "failed" or run.has_failed_extension):
        return ""

    why = refusals.client_reason_text(run.cause.why)
    return _("First failure at {client}: {why}.", client=run.cause.client, why=why.rstrip("."))


def further_failures(run: RunView, round: RoundView) -> list[str]:
    """Return lines about the sites that a failed run has lost in its last round, without repeating the first cause."""
    lost = [(assignment.client, assignment.why) for assignment in round.assignments if assignment.lost]
    if run.cause is None:
        return refusals.absence_lines(lost)

    lines = refusals.absence_lines((client, why) for client, why in lost if why != run.cause.why)
    if alike := [client for client, why in lost if why == run.cause.why and client != run.cause.client]:
        lines.insert(0, _("The same happened at {clients}.", clients=refusals.names(alike)))
    return lines
