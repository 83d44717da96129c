"""The terms that a site agrees to when it approves a run, as a digest.

Sites have these digests stored, so none may change: their runs would ask for approval again, or lose a denial.
"""

from enum import Flag, auto
from typing import Any

from murmur.protocol.encoding import canonical_json, sha256_hex
from murmur.protocol.messages import Assignment, Kind
from murmur.protocol.recipes.counted_settings import Purpose, counted
from murmur.protocol.recipes.rounds import MAX_WEIGHT, NARROW_MAX_WEIGHT


class Pending(Flag):
    """The settings that a run may still take from its code, and that an early request therefore leaves open."""

    NOTHING = 0
    OPTIMIZER = auto()  # with the method's variant, which follows from it; until the run has its first model
    SCRIPT = auto()  # the metrics and the epochs per round; while the run is prepared
    BOTH = OPTIMIZER | SCRIPT


def terms_of(assignment: Assignment) -> str:
    """Return the digest under which a decision about this assignment is stored."""
    return _digest(_terms(assignment, _pending_in(assignment)))


def covers(stored_terms: str, assignment: Assignment, *, is_decided: bool) -> bool:
    """Return whether a run's earlier request, with the digest `stored_terms`, also holds for this assignment.

    It does if the two agree in everything that the earlier one didn't leave open. But a request from the run's
    preparation mentions shared values, so as long as it is not decided, a later assignment gets its own question.
    """
    if stored_terms in (terms_of(assignment), _terms_in_release_0_3(assignment)):
        return True

    earlier_requests = [Pending.NOTHING, Pending.OPTIMIZER]
    if is_decided:
        earlier_requests += [Pending.SCRIPT, Pending.BOTH]
    return any(stored_terms == _digest(_terms(assignment, pending)) for pending in earlier_requests)


def _pending_in(assignment: Assignment) -> Pending:
    sets_optimizer = assignment.train.sets("optimizer")
    if assignment.preparation and assignment.preparation.has_model:
        return Pending.NOTHING
    if assignment.preparation:
        return Pending.SCRIPT if sets_optimizer else Pending.BOTH
    if assignment.kind is Kind.CREATE and not sets_optimizer:
        return Pending.OPTIMIZER
    return Pending.NOTHING


def _terms(assignment: Assignment, pending: Pending) -> dict[str, Any]:
    """Return a run's settings and whether its updates are masked, without what may change during the run."""
    terms = {"task": assignment.task, "masked": assignment.secure is not None}
    if assignment.custom and assignment.run_kind.rules.approved_once:
        # The rounds of a study's analysis send different sums, but its file and its options decide all of them.
        question = assignment.custom.model_dump(mode="json", include={"name", "sha256", "options"})
        return question | terms | {"dp": assignment.dp.mode}

    settings = counted(assignment.settings(), Purpose.APPROVAL)
    if assignment.dp.adaptive:  # it then changes during the run
        settings["dp"].pop("clip_norm")

    # An upgrade may change a task's SCAFFOLD from two sums to one, and the cohort decides between the default caps.
    method = assignment.method
    if method.has_controls_in_version:
        settings["algorithm"] = method.name
    settings["max_weight"] = NARROW_MAX_WEIGHT if assignment.max_weight == MAX_WEIGHT else assignment.max_weight

    if Pending.OPTIMIZER in pending:
        for name in ("optimizer", "precision", "overrides", "total_epochs", "first_passes"):
            settings["train"].pop(name, None)
        if method.has_controls:
            settings["algorithm"] = method.name
    if Pending.SCRIPT in pending:
        settings.pop("metrics")
        settings["train"].pop("epochs")
        settings["task_sha256"] = assignment.task_sha256
    return settings | terms


def _terms_in_release_0_3(assignment: Assignment) -> str:
    """Return the digest of release 0.3.0 and earlier ones, which included the learning rate."""
    terms = _terms(assignment, Pending.NOTHING)
    if "train" in terms:
        terms["train"]["lr"] = assignment.settings()["train"]["lr"]
    return _digest(terms)


def _digest(terms: dict[str, Any]) -> str:
    return sha256_hex(canonical_json(terms))
