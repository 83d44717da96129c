"""What a regression reports besides its estimates: tests, differences between sites, and how well it predicts."""

from __future__ import annotations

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
        sites: The number of sites that can fit the model alone.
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


class Performance(_Values):
    """How well a model predicts an outcome with two categories.

    Attributes:
        auc: The area under the ROC curve, with DeLong's 95 % interval from `auc_low` to `auc_high`.
        auc_error: How far `auc` can be from the area of the unrounded risks.
        brier: The mean squared difference between outcome and risk.
        observed_to_expected: The number of events, divided by the sum of the risks.
        calibration: Up to ten groups by rising risk; fewer if a group would show too few people. With site effects,
            a group has the same tenth of each site.
    """

    auc: float
    auc_low: float
    auc_high: float
    auc_error: float = 0.0
    brier: float
    observed_to_expected: float
    calibration: list[RiskGroup] = []

    @property
    def auc_texts(self) -> dict[str, str]:
        """The area and the ends of its interval, rounded."""
        return {"auc": f"{self.auc:.3f}", "low": f"{self.auc_low:.3f}", "high": f"{self.auc_high:.3f}"}
