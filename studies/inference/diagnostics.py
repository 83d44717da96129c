"""What a regression checks at its estimate: performance and proportional hazards.

`studies/regression.py` describes the phases and the server's state.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from murmur import Sent, Server, Tensors
from murmur.protocol.study_results import Estimate
from murmur.studies import report
from murmur.studies.design import Design
from murmur.studies.disclosure.analysis import limit_of
from murmur.studies.inference import concordance, performance, relations
from murmur.studies.inference.fits import ADJUSTED, MAIN, Fits, active_fits
from murmur.studies.likelihood import Evaluation, Likelihood, Sample

# N = rows, P = terms

# What sites need during the run. The last version has zeros instead.
FOR_SITES = "for_sites/"
USED_TERMS = FOR_SITES + "terms"  # (P,) 1 for each term in the state's `places`
USES_SANDWICH = FOR_SITES + "sandwich"  # 1 if the standard errors are robust or clustered
INFORMATION = FOR_SITES + "information"  # (P, P) of the main fit, only if sites validate it
RELATIONS = FOR_SITES + "relations"  # (P, P) the result of `relations.propose`


@dataclass(frozen=True, kw_only=True, slots=True)
class Diagnostics:
    """The sums and results that depend on a regression's options. `errors` and `weights` are those of `Regression`."""

    fits: Fits
    errors: str
    weights: str

    def prepare_check(self, server: Server) -> None:
        """Put into the model what sites need to know about the converged main fit in the next phase.

        A pooled model of a binary outcome is validated with its information matrix, unless that has a sum over too few
        people: from the matrix, each site approximates the other sites' estimate, and tests that on its own rows.
        """
        model = server.model
        state = server.state
        terms = self.fits.estimated_terms(state, MAIN)
        information = state[MAIN]["information"]
        model[RELATIONS] = relations.propose(self.fits.design, terms, information)

        can_validate = ADJUSTED in active_fits(model) and self.fits.design.family.binary and not self.weights
        if can_validate and not state["small_table"]:
            term_count = len(model[MAIN])
            model[INFORMATION] = information.new_zeros(term_count, term_count)
            model[INFORMATION][np.ix_(terms, terms)] = information

    def clusters(self, sample: Sample) -> Tensor:
        """Return the (N,) number of each row's cluster: the row itself, the whole site, or by default its person."""
        if self.errors == "robust":
            return torch.arange(len(sample.y))
        if self.errors == "sites":
            return torch.zeros_like(sample.people)
        return sample.people

    def performance_fields(self, model: Tensors) -> dict[str, dict[str, Sent]]:
        """Return which of the fields `performance` and `validation` the result has, with the sums that each needs."""
        family = self.fits.design.family
        if not family.binary or family.is_time_to_event or self.weights:
            return {}
        fields = {"performance": performance.CALIBRATED if self.fits.site_effects else performance.POOLED}
        if INFORMATION in model:
            fields["validation"] = performance.WITHIN
        return fields

    def performance_sums(self, model: Tensors, sample: Sample, evaluation: Evaluation, shares: Tensor) -> Tensors:
        """Return a site's sums for `performance_fields`. `shares` has each row's share of its person."""
        if self.fits.site_effects:
            return performance.calibrated_sums(evaluation.means, sample.y, shares).prefixed("performance/")

        sums = performance.pooled_sums(evaluation.means, sample.y, shares).prefixed("performance/")
        if INFORMATION in model:
            coefficients = _coefficients_of_other_sites(model, evaluation.likelihood)
            risks = self.fits.design.family.likelihood(
                sample, coefficients, False
            ).means  # False: no intercept per site
            sums |= performance.within_sums(risks, sample.y).prefixed("validation/")
        return sums

    def published_performance(self, server: Server, design: Design) -> dict[str, Any]:
        """Return the result's fields `performance` and `validation`, or the field that says they are suppressed."""
        sums = Tensors(server.state["checks"])
        limit = limit_of(server.model)
        histogram = sums.get("performance/cells")
        if histogram is not None and performance.reveals_small_cell(histogram, design, limit):
            return {"performance_suppressed": True}
        fields = self.performance_fields(server.model)
        return {field: performance.performance(sums.under(f"{field}/"), limit) for field in fields}


def relations_in(model: Tensors) -> Tensor:
    """Return the relations between the terms. A fit that converged under an earlier release has none."""
    term_count = len(model[MAIN])
    return model.get(RELATIONS, model[MAIN].new_zeros(term_count, term_count))


def cox_sums(design: Design, sample: Sample, evaluation: Evaluation) -> dict[str, Tensor]:
    """Return a site's sums for the test of proportional hazards and for the concordance."""
    event_times = sample.time[sample.y > 0] / _time_unit(design)
    schoenfeld_residuals = evaluation.residuals
    return {
        "trend": event_times @ schoenfeld_residuals,
        "times": torch.stack([event_times.sum(), event_times @ event_times]),
        "pairs": concordance.pairs(sample, evaluation.means),
    }


def cox_fields(state: Mapping[str, Any], estimates: list[Estimate]) -> dict[str, Any]:
    """Return the result's tests of proportional hazards and its concordance, from the total of `cox_sums`."""
    checks = state["checks"]
    trend = checks["trend"][state["places"][1:]]
    events = state["facts"]["events"]
    tests = report.hazard_tests(estimates, state[MAIN]["information"], trend, checks["times"], events)
    concordant, comparable = checks["pairs"].tolist()
    return {"proportional_hazards": tests, "concordance": concordant / comparable if comparable else None}


def _coefficients_of_other_sites(model: Tensors, site_likelihood: Likelihood) -> Tensor:
    """Approximate the coefficients that the other sites would estimate without this one.

    At the pooled estimate, the other sites' score is minus this site's, and their information is the total minus this
    site's. One Newton step from there leads to nearly their estimate.
    """
    terms = model[INFORMATION].diagonal().nonzero()[:, 0].tolist()
    likelihood = site_likelihood.of_terms(terms)
    other_information = model[INFORMATION][terms][:, terms] - likelihood.information

    coefficients = model[MAIN].clone()
    coefficients[terms] -= torch.linalg.solve(other_information, likelihood.score)
    return coefficients


def _time_unit(design: Design) -> float:
    """Return a unit for times that keeps the sum of their squares small: the longest time in their range."""
    time = design.formula.time
    if time and time.column.range:
        return max(abs(end) for end in time.column.range)
    return 1000.0
