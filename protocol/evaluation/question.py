"""What an evaluation asks of the sites, and which of its answers would reveal a site that stays silent."""

from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Annotated, Any, Protocol

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from ..arguments import Arguments, RunOptions
from ..fit_checks import AlertTarget
from ..reason_types import CodedReason
from ..recipes.base import Name
from ..run_kinds import RunKind
from ..site_code import is_same_code

# The names of tensors of bytes in an evaluation's run.
MODELS = ("model", "against")  # in its first version: the models' files
FINDINGS = "findings"  # in its last version: the result as JSON

Digest = Annotated[str, Field(pattern=r"^([0-9a-f]{64})?$")]
Share = Annotated[float, Field(gt=0, lt=1)]
MOST_TARGETS = 20  # of each measure


class Request(BaseModel):
    """A model to measure, and where.

    Attributes:
        model: The SHA-256 of the model's file; `against` is that of another model to compare it with, or empty.
        name: The model's version as RUN@N, or the name of its file; `against_name` is the other's.
        task: The task whose test data is used.
        sites: The sites whose test data is pooled.
        external: The sites that are not pooled, and only report by name.
        alert_rates: Shares of the examples that may raise an alert. The result has a threshold for each.
        specificities: Specificities to reach. The result has a threshold for each.
        any_code: Whether sites may measure with other code than the models were trained with.
    """

    model_config = ConfigDict(frozen=True)
    model: Digest = Field(min_length=64)
    name: str = Field(default="", max_length=255)
    against: Digest = ""
    against_name: str = Field(default="", max_length=255)
    task: str = Field(default="", max_length=64)
    sites: tuple[Name, ...] | None = None
    external: tuple[Name, ...] | None = None
    alert_rates: tuple[Share, ...] = Field(default=(), max_length=MOST_TARGETS)
    specificities: tuple[Share, ...] = Field(default=(), max_length=MOST_TARGETS)
    any_code: bool = False

    @property
    def targets(self) -> list[AlertTarget]:
        """What the request wants thresholds for."""
        targets = [AlertTarget(measure="alert_rate", value=rate) for rate in sorted({*self.alert_rates})]
        for specificity in sorted({*self.specificities}, reverse=True):
            targets.append(AlertTarget(measure="specificity", value=specificity))
        return targets

    @property
    def cohort(self) -> list[str]:
        """All sites that take part."""
        return sorted({*(self.sites or ()), *(self.external or ())})


class TrainingCode(BaseModel):
    """The task's code with which a version was trained: at most sites, and at the others by name.

    Each is "SHA256:Class", or the start of that.
    """

    model_config = ConfigDict(frozen=True)
    usual: str
    by_site: dict[Name, str] = {}

    def at(self, site: str) -> str:
        """Return the code with which a site must measure the version."""
        return self.by_site.get(site, self.usual)


class Training(BaseModel):
    """How a version was trained. A site that has taken part goes by its own record instead.

    Attributes:
        code: None if it is unknown.
        offer: The hash of its run's offered code, if it had any.
    """

    model_config = ConfigDict(frozen=True)
    run: str
    version: int
    code: TrainingCode | None = None
    offer: Digest = ""
    task_options: RunOptions = {}
    args: Arguments = {}


class Question(Request):
    """A request, with what is already known about the model's results at the sites.

    Attributes:
        groups: The sites behind each of the model's earlier means.
        named: The sites whose own results are known.
        private: Whether the model was trained with local differential privacy.
        codes: The code that trained each of the models, as far as it is known.
        other_options: The task's options with which a model is not measured as it was trained.
        trainings: For each model that a run has trained, how it did. Empty if sites measure with their current code.
        runs: For each model, the runs that have trained it and the models that it started from.
        exposed: The sites whose results follow from this evaluation and earlier ones, as they have agreed.
        left_out: The sites that would take part by default and can't, each with the reason.
        first_answers: In a task's first pooled evaluation, the pooled sites' answers about their totals.
    """

    groups: tuple[tuple[Name, ...], ...] = ()
    named: tuple[Name, ...] = ()
    private: bool = False
    codes: tuple[TrainingCode, ...] = ()
    other_options: tuple[str, ...] = ()
    trainings: tuple[Training | None, ...] = Field(default=(), max_length=2)
    runs: tuple[tuple[str, ...], ...] = Field(default=(), max_length=2)
    exposed: tuple[Name, ...] = ()
    left_out: dict[Name, CodedReason] = {}
    first_answers: dict[Name, str] = {}

    def with_other_code(self, code_by_site: Mapping[str, str]) -> list[str]:
        """Return the sites whose code is known, and is not the one that trained the models."""
        return [
            site
            for site, code in sorted(code_by_site.items())
            if code and not all(is_same_code(code, trained.at(site)) for trained in self.codes)
        ]

    def pooled(self, clients: Collection[str]) -> list[str]:
        """Return those of these clients that add their test data to the sums."""
        return sorted(set(clients) - set(self.external or ()))


class _Algorithm(Protocol):
    @property
    def name(self) -> str: ...
    @property
    def options(self) -> Mapping[str, Any]: ...


def compared_offers(algorithm: _Algorithm | None) -> list[str]:
    """Return the hashes of the offers with which an evaluation measures its models. Any other run has none."""
    question = evaluation_question(algorithm)
    return [training.offer for training in question.trainings if training and training.offer] if question else []


def evaluation_question(algorithm: _Algorithm | None) -> Question | None:
    """Return the question of a recipe's strategy or an assignment's algorithm; None if that is not an evaluation.

    The algorithm of an evaluation has one option, `question`, as JSON. An invalid one also gives None.
    """
    with suppress(ValidationError):
        if algorithm and RunKind.of(algorithm.name) is RunKind.EVALUATION:
            return Question.model_validate_json(str(algorithm.options.get("question")))
