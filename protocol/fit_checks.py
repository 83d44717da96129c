"""What a regression reports besides its estimates: tests, differences between sites, and how well it predicts."""

from typing import Literal

from pydantic import BaseModel, ConfigDict


class _Values(BaseModel):
    model_config = ConfigDict(frozen=True)


class JointTest(_Values):
    """A test that coefficients are 0, or that their hazard ratios don't change with time.

    Attributes:
        term: What is tested.
        chi2: The statistic, with `df` degrees of freedom.
        p: Its p-value. A linear regression with model-based standard errors uses the F test of `chi2 / df`.
    """

    term: str
    chi2: float
    df: int
    p: float


class Heterogeneity(_Values):
    """How a coefficient differs between the sites' own fits, by DerSimonian and Laird's method.

    Source: DerSimonian and Laird 1986, "Meta-analysis in clinical trials".

    Attributes:
        term: The estimate's `term`.
        sites: The number of sites whose own estimates of this term count.
        q: Cochran's Q, with its `p`-value.
        i2: The share of the variation that is not due to chance, from 0 to 1.
        tau2: The variance of the coefficient between sites.
        fixed: The mean coefficient with inverse variances as weights, with its standard error `fixed_error`.
        random: The random-effects estimate, with `random_error` and the 95 % interval from `low` to `high`.
    """

    term: str
    sites: int
    q: float
    p: float
    i2: float
    tau2: float
    fixed: float
    fixed_error: float
    random: float
    random_error: float
    low: float
    high: float


class SiteEstimate(_Values):
    """A site's own estimate of a term.

    Attributes:
        term: The pooled estimate's `term`.
        coefficient: The estimate, with its standard `error` and the normal 95 % interval from `low` to `high`.
        fixed_weight: Its share of the fixed-effect estimate, from 0 to 1.
        random_weight: Its share of the random-effects estimate.
    """

    term: str
    coefficient: float
    error: float
    low: float
    high: float
    fixed_weight: float
    random_weight: float


class SiteFit(_Values):
    """The regression of one site that shares its totals, fitted to its own rows.

    Attributes:
        site: The site's name.
        rows: Its complete rows, and `events` those with the event; None if they are suppressed.
        lacking: The variables in which it has no value. It has fitted the others, and is not in the pooled estimates.
        estimates: The terms that it can estimate, as far as they are not suppressed.
    """

    site: str
    rows: int | None
    events: int | None
    lacking: list[str] = []
    estimates: list[SiteEstimate]


class RiskGroup(_Values):
    """A point of a calibration plot.

    Attributes:
        rows: The number of rows with similar predictions.
        expected: Their mean predicted risk.
        observed: The share of them with the event.
    """

    rows: int
    expected: float
    observed: float


class AlertTarget(_Values):
    """What a threshold is chosen for: an alert rate of at most `value`, or a specificity of at least `value`."""

    measure: Literal["alert_rate", "specificity"]
    value: float


class OperatingPoint(_Values):
    """What happens if each row with a risk at or above a threshold raises an alert. The shares are of rounded counts.

    Attributes:
        target: What the threshold was chosen for.
        threshold: The lowest risk that raises an alert.
        alert_rate: The share of all rows that raise one.
        recall: The share of the events that raise one, also called sensitivity.
        precision: The share of the alerts that are events.
        specificity: The share of the non-events that raise none.
    """

    target: AlertTarget
    threshold: float
    alert_rate: float
    recall: float
    precision: float
    specificity: float


class PrecisionRecall(_Values):
    """How well the highest risks find the events. For a rare outcome, this says more than the area under the ROC curve.

    Attributes:
        average_precision: The area under the steps of the precision-recall curve, to three significant digits.
        event_share: The share of rows with the event, which is the average precision of guessing.
        step: The counts behind `curve` and `points` are rounded to multiples of this many rows.
        curve: Points (recall, precision), by rising recall.
        points: A threshold for each target that one meets.
        unreached: The other targets. They allow too few alerts, or too many rows have the same highest risk.
    """

    average_precision: float
    event_share: float
    step: int
    curve: list[tuple[float, float]]
    points: list[OperatingPoint]
    unreached: list[AlertTarget]

    @property
    def texts(self) -> dict[str, str]:
        """The average precision and the share of events, rounded."""
        return {"precision": f"{self.average_precision:#.3g}", "share": f"{self.event_share:#.3g}"}


class Performance(_Values):
    """How well a model predicts an outcome with two categories.

    Attributes:
        auc: The area under the ROC curve, with DeLong's 95 % interval from `auc_low` to `auc_high`.
        auc_error: How far `auc` can be from the area of the unrounded risks.
        brier: The mean squared difference between outcome and risk.
        observed_to_expected: The number of events, divided by the sum of the risks.
        calibration: Up to ten groups by rising risk; fewer if a group would show too few people. With site effects,
            a group has the same tenth of each site.
        precision_recall: The average precision and alert thresholds; None if the area is within sites.
    """

    auc: float
    auc_low: float
    auc_high: float
    auc_error: float = 0.0
    brier: float
    observed_to_expected: float
    calibration: list[RiskGroup] = []
    precision_recall: PrecisionRecall | None = None

    @property
    def auc_texts(self) -> dict[str, str]:
        """The area and the ends of its interval, rounded."""
        return {"auc": f"{self.auc:.3f}", "low": f"{self.auc_low:.3f}", "high": f"{self.auc_high:.3f}"}
