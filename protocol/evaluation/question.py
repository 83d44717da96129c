"""What an evaluation asks of the sites, and which of its answers would reveal a site that stays silent."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Annotated, Any, Protocol

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from ..recipe_sections import Name
from ..run_kinds import RunKind
from ..studies import FEWEST_SITES, newly_exposed

MODELS, FINDINGS = ("model", "against"), "findings"  # tensors of bytes: files in its first version, JSON in its last
Digest = Annotated[str, Field(pattern=r"^([0-9a-f]{64})?$")]


class Request(BaseModel):
    """A model to measure, and where.

    Attributes:
        model: The SHA-256 of the model's file; `against` is that of another model to compare it with, or empty.
        name: The model's version as RUN@N, or the name of its file; `against_name` is the other's.
        task: The task whose test data is used.
        sites: The sites whose test data is pooled.
        external: The sites that are not pooled, and only report by name.
    """

    model_config = ConfigDict(frozen=True)
    model: Digest = Field(min_length=64)
    name: str = Field(default="", max_length=255)
    against: Digest = ""
    against_name: str = Field(default="", max_length=255)
    task: str = Field(default="", max_length=64)
    sites: tuple[Name, ...] | None = None
    external: tuple[Name, ...] | None = None

    @property
    def cohort(self) -> list[str]:
        """All sites that take part."""
        return sorted({*(self.sites or ()), *(self.external or ())})


class Question(Request):
    """groups, named: the sites behind the model's earlier means, and those whose own results are known.

    private: it was trained with local differential privacy.
    """

    groups: tuple[tuple[Name, ...], ...] = ()
    named: tuple[Name, ...] = ()
    private: bool = False

    def pooled(self, clients: Collection[str]) -> list[str]:
        """Those of these clients that add their test data to the sums."""
        return sorted({*clients} - {*(self.external or ())})

    def reveals(self, named: Collection[str] = (), fewest: int = FEWEST_SITES) -> list[str]:
        """The silent sites that the pooled figures and the results of these sites would show in a group of too few."""
        earlier = [*self.groups, *([site] for site in self.named)]
        known = {*self.named, *named}
        return sorted(newly_exposed(earlier, [self.sites or (), *([site] for site in named)], fewest) - known)


class _Algorithm(Protocol):
    @property
    def name(self) -> str: ...
    @property
    def options(self) -> Mapping[str, Any]: ...


def question_of(algorithm: _Algorithm | None) -> Question | None:
    """The question of a recipe's strategy or an assignment's algorithm; None if that is no evaluation.

    The algorithm of an evaluation has one option, `question`, as JSON.
    """
    with suppress(ValidationError):
        if algorithm and RunKind.of(algorithm.name) is RunKind.EVALUATION:
            return Question.model_validate_json(str(algorithm.options.get("question")))
