"""The families of regression, as commands, pages, reports and sites name them. `studies.families` adds the math."""

from dataclasses import dataclass

SANDWICHES = ("robust", "clustered", "sites")  # the kinds of standard errors that don't rely on the likelihood
RISK_DIFFERENCE = "risk difference"  # the effect in a linear regression of an outcome with two categories


@dataclass(frozen=True, kw_only=True, slots=True)
class FamilyDescription:
    """Everything about a family of regression that needs no computation.

    Attributes:
        name: Its name in questions and stored results.
        title: Its name in a sentence, before "regression".
        label: Its name in the form. Pages translate it.
        request: The sentence that a site's staff read before they approve. Pages translate it.
        effect: What an estimate means.
        errors: The kinds of standard errors that it has, besides `auto`.
        method: A sentence for the methods of a paper.
        prediction: The name of the column with its predictions, if it can predict.
        binary: The outcome has two categories.
        is_time_to_event: The outcome has a time, and a baseline hazard at each site replaces the intercept.
        gaussian: The outcome is scaled by its range, its variance is estimated, and effects are differences.
        rates: With an offset, it also models the rate of an outcome with two categories.
    """

    name: str
    title: str
    label: str
    request: str
    effect: str
    errors: tuple[str, ...] = ("model", *SANDWICHES)
    method: str = ""
    prediction: str = ""
    binary: bool = False
    is_time_to_event: bool = False
    gaussian: bool = False
    rates: bool = False

    @property
    def robust(self) -> bool:
        """Whether only sandwich standard errors are right, because the likelihood is not the outcome's."""
        return "model" not in self.errors


LINEAR = FamilyDescription(
    name="linear",
    title="linear",
    label="Linear",
    request="Linear regression of {outcome} on {columns}",
    effect="coefficient",
    prediction="predicted",
    gaussian=True,
)
LOGISTIC = FamilyDescription(
    name="logistic",
    title="logistic",
    label="Logistic",
    request="Logistic regression of {outcome} on {columns}",
    effect="odds ratio",
    prediction="risk",
    binary=True,
)
POISSON = FamilyDescription(
    name="poisson",
    title="Poisson",
    label="Poisson",
    request="Poisson regression of {outcome} on {columns}",
    effect="rate ratio",
    errors=("model", *SANDWICHES, "scaled"),
    prediction="expected",
    rates=True,
)
COX = FamilyDescription(
    name="cox",
    title="Cox",
    label="Cox",
    request="Cox regression of {outcome}, with the time {time}, on {columns}",
    effect="hazard ratio",
    method="Each site had its own baseline hazard; ties were handled by Efron's method.",
    binary=True,
    is_time_to_event=True,
)
RISK_RATIO = FamilyDescription(
    name="risk-ratio",
    title="modified Poisson",  # Zou 2004, doi:10.1093/aje/kwh090
    label="Risk ratios",
    request="Risk ratios of {outcome} for {columns}",
    effect="risk ratio",
    errors=SANDWICHES,
    binary=True,
)

FAMILY_DESCRIPTIONS = {family.name: family for family in (LINEAR, LOGISTIC, POISSON, COX, RISK_RATIO)}
