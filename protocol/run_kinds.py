"""The kinds of run, and what follows from each. The kind is derived from the algorithm's name, and is not stored."""

from dataclasses import dataclass
from enum import Enum, StrEnum, auto

ANALYSIS = "study."  # prefix of the names of a study's algorithms
EVALUATION = "model.evaluation"  # the algorithm of `murmur model evaluate`
SCANS = "model.scans"  # the algorithm of `murmur images describe`
SHARED = "model.shared"  # the algorithm of `murmur.shared`


class RunKind(StrEnum):
    """What a run is for."""

    TRAINING = "training"
    ANALYSIS = "analysis"
    EVALUATION = "evaluation"
    SCANS = "scans"
    SHARED = "shared"

    @classmethod
    def of(cls, algorithm: str) -> RunKind:
        """Return the kind of a run whose algorithm has this name."""
        if algorithm.startswith(ANALYSIS):
            return cls.ANALYSIS
        if algorithm == EVALUATION:
            return cls.EVALUATION
        if algorithm == SCANS:
            return cls.SCANS
        if algorithm == SHARED:
            return cls.SHARED
        return cls.TRAINING

    @property
    def algorithm_pattern(self) -> str:
        """The pattern of this kind's algorithms, for SQL's LIKE. Trainings are the rest, and have none."""
        patterns = {
            RunKind.ANALYSIS: f"{ANALYSIS}%",
            RunKind.EVALUATION: EVALUATION,
            RunKind.SCANS: SCANS,
            RunKind.SHARED: SHARED,
        }
        return patterns[self]

    @property
    def rules(self) -> Rules:
        """How coordinator, sites and pages treat a run of this kind."""
        return _RULES[self]


class DeletedVersions(Enum):
    """The versions that are deleted when a run ends, because they contain sums that its result suppresses."""

    NONE = auto()
    INTERMEDIATE = auto()  # all but the first one and the result
    ALL = auto()  # the result is in the database


@dataclass(frozen=True, kw_only=True, slots=True)
class Rules:
    """What follows from a run's kind.

    Attributes:
        rounds_are_limit: The run ends when it has a result, so its number of rounds is shown only as a limit.
        deleted_versions: The versions that are deleted when the run ends.
        approved_once: One approval by a site covers the different sums of all rounds, because the algorithm and its
            options decide all of them.
        begins_in_worker: The aggregation worker plans the first round if it is idle, which saves importing torch.
        produces_model: The run's versions are models. The dashboard lists and counts no others as models.
    """

    rounds_are_limit: bool
    deleted_versions: DeletedVersions
    approved_once: bool
    begins_in_worker: bool
    produces_model: bool


_RULES = {
    RunKind.TRAINING: Rules(
        rounds_are_limit=False,
        deleted_versions=DeletedVersions.NONE,
        approved_once=False,
        begins_in_worker=False,
        produces_model=True,
    ),
    RunKind.ANALYSIS: Rules(
        rounds_are_limit=True,
        deleted_versions=DeletedVersions.INTERMEDIATE,
        approved_once=True,
        begins_in_worker=True,
        produces_model=False,
    ),
    RunKind.EVALUATION: Rules(
        rounds_are_limit=True,
        deleted_versions=DeletedVersions.ALL,
        approved_once=True,
        begins_in_worker=True,
        produces_model=False,
    ),
    RunKind.SHARED: Rules(
        rounds_are_limit=True,
        deleted_versions=DeletedVersions.INTERMEDIATE,
        approved_once=True,
        begins_in_worker=True,
        produces_model=False,
    ),
    RunKind.SCANS: Rules(
        rounds_are_limit=False,
        deleted_versions=DeletedVersions.NONE,
        approved_once=False,
        begins_in_worker=False,
        produces_model=False,
    ),
}
