"""The mathematics of each family of regression. `protocol.families` has everything else about them."""

from collections.abc import Callable
from dataclasses import asdict, dataclass

import torch
from torch import Tensor

from murmur.protocol.errors import OperatorError
from murmur.protocol.families import COX, LINEAR, LOGISTIC, POISSON, RISK_RATIO, FamilyDescription

from . import likelihood
from .likelihood import Evaluation, Sample


@dataclass(frozen=True, kw_only=True, slots=True)
class Family(FamilyDescription):
    """A family of regression with its likelihood and link.

    Attributes:
        likelihood: Takes a site's rows, the coefficients, and whether the site has its own intercept. It also checks
            the outcomes.
        inverse_link: Turns the linear predictor into the expected outcome. None if the family can't predict.
        start: Turns the mean outcome into the first intercept, where a Newton step from 0 could be far too long.
    """

    likelihood: Callable[[Sample, Tensor, bool], Evaluation]
    inverse_link: Callable[[Tensor], Tensor] | None = None
    start: Callable[[Tensor], Tensor] | None = None


FAMILIES = (
    Family(**asdict(LINEAR), likelihood=likelihood.linear, inverse_link=torch.clone),
    Family(**asdict(LOGISTIC), likelihood=likelihood.logistic, inverse_link=torch.sigmoid),
    Family(**asdict(POISSON), likelihood=likelihood.poisson, inverse_link=torch.exp, start=torch.log),
    Family(**asdict(COX), likelihood=likelihood.cox),
    Family(**asdict(RISK_RATIO), likelihood=likelihood.poisson, start=torch.log),
)


def family_named(name: str) -> Family:
    """Return the family with this name, or raise OperatorError."""
    for family in FAMILIES:
        if family.name == name:
            return family
    names = ", ".join(family.name for family in FAMILIES)
    raise OperatorError(f"there is no regression family {name!r}: use {names}")


def check_errors(family: Family, errors: str) -> None:
    """Raise OperatorError unless the family has this kind of standard errors."""
    kinds = ("auto", *family.errors)
    if errors not in kinds:
        raise OperatorError(f"a {family.title} regression has no errors {errors!r}: use {', '.join(kinds)}")


def usual_family(*, binary: bool, has_time: bool) -> Family:
    """Return the family that `auto` stands for: linear for a number, otherwise Cox with a time and logistic without."""
    if not binary:
        return family_named(LINEAR.name)
    return family_named(COX.name if has_time else LOGISTIC.name)
