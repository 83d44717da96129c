"""What an evaluation finds. Commands, pages and model cards share these types."""

from collections.abc import Collection, Mapping
from datetime import datetime
from typing import Any, Literal

from pydantic import BaseModel, ConfigDict

from ..fit_checks import PrecisionRecall, RiskGroup
from ..metrics import lower_is_better
from ..reason_types import ReasonText
from ..studies import MIN_SITES
from ..study_results import Outdated
from .question import Request

# Sites send a kind as its index, so a new one goes last.
Kind = Literal["binary", "classes", "regression", "segmentation", "tokens", "findings"]
BINARY_KINDS: tuple[Kind, ...] = ("binary", "findings")  # each output is a separate outcome; findings may lack labels
PeopleKnown = Literal["all", "some", "none"]  # the sites that know the person of each example
MOST_CLASSES = 20  # with more, there are no figures for single classes
METRICS_WITH_UNIT = ("rmse", "mae")  # these can be of any magnitude
DECIMALS = 3  # shown of all other metrics


class _Values(BaseModel):
    model_config = ConfigDict(frozen=True)


class Estimate(_Values):
    """A metric with its 95 % interval.

    Attributes:
        name: auc, accuracy, brier, recall, specificity, precision, rmse, mae, r2, dice or loss.
        of: The class or output that it is about; None for the whole model.
        value: The metric, or the difference between two models in it. The interval is from `low` to `high`.
        covers: For an AUC that is the mean over only some findings, their number and that of all findings.
        decimals: How many to show. A share that was rounded to hide its denominator has fewer.
    """

    name: str
    of: int | None = None
    value: float
    low: float
    high: float
    covers: tuple[int, int] | None = None
    decimals: int = DECIMALS

    @property
    def verdict(self) -> Literal["better", "worse", "unclear"]:
        """What a difference shows about the first model."""
        if self.low <= 0 <= self.high:
            return "unclear"
        return "better" if (self.value < 0) == lower_is_better(self.name) else "worse"


class Scores(_Values):
    """The metrics of a model on some test data. Those that are undefined or hidden are left out.

    Attributes:
        examples: The number of test examples, which belong to `people` people. Those without a label don't count.
            Both numbers are 0 if the totals are withheld.
        outputs: The number of classes, binary outputs or findings.
        metrics: The main one comes first.
        against: The other model's metrics on the same examples.
        differences: The model's metrics minus the other's, with paired intervals.
        outcomes: The people without and with the outcome, for a model with one binary output.
        confusion: Examples by true and predicted class; None for a hidden count.
        roc: Points (1 - specificity, recall), for the model and the other one, or else for each class. The curve of
            a finding may be empty.
        calibration: Groups by rising risk; for several classes, by the probability of the predicted one.
        auc_error: The largest possible error of an AUC, because similar predictions count as ties.
        people_known: Where it is not "all", examples count as people. None in results of earlier releases.
    """

    kind: Kind
    examples: int
    people: int
    outputs: int = 1
    metrics: list[Estimate]
    against: list[Estimate] = []
    differences: list[Estimate] = []
    outcomes: list[int] = []
    confusion: list[list[int | None]] = []
    roc: list[list[tuple[float, float]]] = []
    calibration: list[RiskGroup] = []
    auc_error: float = 0.0
    people_known: PeopleKnown | None = None

    @property
    def has_totals(self) -> bool:
        """Whether there are counts and curves, and not only metrics."""
        return self.examples > 0

    def metric(self, name: str, of: int | None = None) -> Estimate | None:
        """Return the metric with this name, for the whole model or for the class `of`, or None if it is left out."""
        return next((estimate for estimate in self.metrics if estimate.name == name and estimate.of == of), None)


class Findings(_Values):
    """What the sites of an evaluation have released.

    Attributes:
        pooled: The metrics of all test examples at the sites that are not external.
        precision_recall: For one binary output, the average precision and alert thresholds on these examples: the
            model's, and then the other model's.
        site_means: The means of these sites' own metrics, weighted by their examples.
        by_site: The main metrics of the sites that share them.
        withheld: The sites that would share theirs, if that did not reveal those of the others.
        hidden: Whether pooled figures were hidden, because they would show fewer than `min_people` people.
        rarely_labelled: The findings that are in no pooled figure, because too few people or sites have their labels.
        min_sites: The fewest sites that the sites' policies allow in a sum.
        totals_withheld_for: The sites whose totals the pooled ones would reveal. If `pooled` has no totals and this is
            empty, they would reveal a small count.
    """

    pooled: Scores | None = None
    precision_recall: list[PrecisionRecall] = []
    site_means: dict[str, float] = {}
    by_site: dict[str, Scores] = {}
    withheld: list[str] = []
    hidden: bool = False
    min_people: int = 1
    rarely_labelled: list[int] = []
    min_sites: int = MIN_SITES
    totals_withheld_for: list[str] = []


class Evaluation(Findings, Request):
    """A measurement of a model at the sites: what was asked, and what was found.

    Attributes:
        run: The id of the run that measures it, which is in the state `state`.
        classes: The names in the recipe's `[model]`, if it has them; without a segmentation's background.
        code: The task's code that most sites ran; empty if it is unknown. `task_options` are those of the recipe.
        other_code: The sites that measured with other code than a model was trained with.
        without_trained: The sites that have left out test examples, because these had trained one of the models.
        may_test_trained: The sites whose data has changed, and that can't tell if they have such examples.
        left_out: As in `Question`, like `first_answers`.
    """

    run: str
    state: str
    created_at: datetime
    classes: list[str] = []
    code: str = ""
    task_options: dict[str, Any] = {}
    other_code: list[str] = []
    without_trained: list[str] = []
    may_test_trained: list[str] = []
    left_out: dict[str, ReasonText] = {}
    first_answers: dict[str, str] = {}


class RunResults(_Values):
    """What a site learns of a run that it took part in: the means by version, or an evaluation's pooled figures.

    Attributes:
        outdated: For a study's analysis, what has changed since, if anything has.
    """

    metrics: dict[int, dict[str, float]] = {}
    pooled: Scores | None = None
    outdated: Outdated | None = None


def people_known_in(parts: Collection[PeopleKnown | None]) -> PeopleKnown | None:
    """Return where people are known in test data that consists of these parts."""
    distinct = set(parts)
    return distinct.pop() if len(distinct) == 1 else "some"


def class_names(task_options: Mapping[str, Any]) -> list[str]:
    """Return the task's option `classes` if it is a list. In a user's task, an option of this name may be a number."""
    classes = task_options.get("classes")
    return [str(name) for name in classes] if isinstance(classes, list) else []
