"""The families of regression. Everything that differs between them is in their record."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor

from murmur.protocol.errors import OperatorError

from . import likelihood
from .likelihood import Evaluation, Sample


@dataclass(frozen=True, kw_only=True, slots=True)
class Family:
    """title: in a sentence. effect: what an estimate means. method: a sentence for papers.

    likelihood: of a site's rows, the weights (P,), and whether the site has its own intercept. It checks the outcomes.
    binary: the outcome has two categories. timed: it has a time, and a baseline at each site replaces the constant.
    gaussian: the outcome is scaled by its range, its variance is estimated, and effects are differences, not ratios.
    inverse_link, prediction: the expected outcome from the linear predictor, and the name of its column.
    start: the first constant from the mean outcome, where a step from 0 could be far too long.
    robust: the likelihood is not the outcome's, so only robust errors are right.
    """

    name: str
    title: str
    effect: str
    likelihood: Callable[[Sample, Tensor, bool], Evaluation]
    method: str = ""
    binary: bool = False
    timed: bool = False
    gaussian: bool = False
    inverse_link: Callable[[Tensor], Tensor] | None = None
    prediction: str = ""
    start: Callable[[Tensor], Tensor] | None = None
    robust: bool = False


FAMILIES = (
    Family(
        name="linear",
        title="linear",
        effect="coefficient",
        likelihood=likelihood.linear,
        gaussian=True,
        inverse_link=torch.clone,
        prediction="predicted",
    ),
    Family(
        name="logistic",
        title="logistic",
        effect="odds ratio",
        likelihood=likelihood.logistic,
        binary=True,
        inverse_link=torch.sigmoid,
        prediction="risk",
    ),
    Family(
        name="poisson",
        title="Poisson",
        effect="rate ratio",
        likelihood=likelihood.poisson,
        inverse_link=torch.exp,
        prediction="expected",
        start=torch.log,
    ),
    Family(
        name="cox",
        title="Cox",
        effect="hazard ratio",
        likelihood=likelihood.cox,
        method="Each site had its own baseline hazard; ties were handled by Efron's method.",
        binary=True,
        timed=True,
    ),
    Family(
        name="risk-ratio",
        title="modified Poisson",  # Zou 2004, doi:10.1093/aje/kwh090
        effect="risk ratio",
        likelihood=likelihood.poisson,
        binary=True,
        start=torch.log,
        robust=True,
    ),
)
SANDWICHES = ("robust", "clustered", "sites")  # kinds of standard errors


def family_named(name: str) -> Family:
    """Raises OperatorError for an unknown name."""
    for family in FAMILIES:
        if family.name == name:
            return family
    raise OperatorError(f"there is no regression family {name!r}: use {', '.join(f.name for f in FAMILIES)}")


def check_errors(family: Family, errors: str) -> None:
    """Raise OperatorError unless the family has this kind of standard errors."""
    kinds = ["auto", *["model"] * (not family.robust), *SANDWICHES, *["scaled"] * (family.name == "poisson")]
    if errors not in kinds:
        raise OperatorError(f"a {family.title} regression has no errors {errors!r}: use {', '.join(kinds)}")


def usual_family(*, binary: bool, timed: bool) -> Family:
    """The first family for this kind of outcome."""
    return next(family for family in FAMILIES if (family.binary, family.timed) == (binary, binary and timed))
