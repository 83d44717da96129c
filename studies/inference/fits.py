"""The one or two fits of a regression: their likelihoods, Newton's steps, and the covariance of their estimates.

`studies/regression.py` describes the fits and the server's state.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from murmur import Server, Tensors
from murmur.protocol.errors import OperatorError
from murmur.protocol.families import SANDWICHES
from murmur.studies import report
from murmur.studies.design import Design
from murmur.studies.estimable import check_terms, spread
from murmur.studies.inference.covariance import sandwich_covariance, small_sample_factor
from murmur.studies.likelihood import Evaluation, Likelihood, Sample
from murmur.studies.newton import MOST_STEPS, Newton, Verdict

# P = terms

LEAST_RESIDUALS = 1e-9  # sum of squared residuals of a scaled outcome, for results that are exact to 1e-6
CLUSTERS_OF = {"robust": "rows", "clustered": "people", "sites": "sites"}  # by the kind of standard errors

# The two fits, and the names of their (P,) coefficients in the model.
MAIN = "weights"
ADJUSTED = "adjusted"
UNADJUSTED = "unadjusted"  # an empty tensor, present if the adjusted fit has failed

Shapes = dict[str, tuple[int, ...]]


@dataclass(frozen=True, kw_only=True, slots=True)
class Fits:
    """Estimates the coefficients of `MAIN` and `ADJUSTED`.

    Attributes:
        design: The design with all terms, including those of categories that turn out to have no rows.
        site_effects: Whether the main fit has site effects.
    """

    design: Design
    site_effects: bool

    def has_site_intercepts(self, fit: str) -> bool:
        """Return whether each site has its own intercept or baseline hazard in this fit."""
        return self.site_effects or self.design.family.is_time_to_event or fit == ADJUSTED

    def estimated_terms(self, state: Mapping[str, Any], fit: str) -> list[int]:
        """Return the indices of the terms that have an estimate in this fit."""
        has_common_intercept = self.design.formula.has_intercept and not self.has_site_intercepts(fit)
        return state["places"] if has_common_intercept else state["places"][1:]

    def evaluate(self, model: Tensors, sample: Sample, fit: str) -> Evaluation:
        return self.design.family.likelihood(sample, model[fit], self.has_site_intercepts(fit))

    def likelihood_sums(self, model: Tensors, sample: Sample) -> dict[str, Tensor]:
        """Return the fields of a site's `Likelihood` for each fit, at the fit's current coefficients."""
        sums: dict[str, Tensor] = {}
        for fit in active_fits(model):
            likelihood = self.evaluate(model, sample, fit).likelihood
            sums |= {f"{fit}/{name}": tensor.double() for name, tensor in likelihood._asdict().items()}
        return sums

    def take_newton_step(self, server: Server, total: Tensors, design: Design, fit: str) -> None:
        """Update one fit's coefficients in the model. When it converges, store its information matrix in its state.

        Raises:
            OperatorError: A term has no finite estimate, or the fit has not converged in `MOST_STEPS` rounds.
        """
        state = server.state
        fit_state = state[fit]
        site_intercepts = self.has_site_intercepts(fit)
        full_likelihood = Likelihood(*(total[f"{fit}/{name}"] for name in Likelihood._fields))
        coefficients = server.model[fit].clone()
        server.model[fit] = coefficients

        is_first_step = "spread" not in fit_state
        if is_first_step:
            # Refuse constant and collinear terms. The spread later serves to name the term that diverges.
            check_terms(design, full_likelihood.of_terms(state["places"]).information, site_intercepts=site_intercepts)
            fit_state["spread"] = spread(full_likelihood.information)
            if design.family.start and design.formula.has_intercept and not site_intercepts:
                # With a log link, a step from 0 could be far too long. Start from the mean outcome instead.
                _, outcome_sum = total["totals"]
                coefficients[0] = design.family.start(outcome_sum / full_likelihood.information[0, 0])
                return

        terms = self.estimated_terms(state, fit)
        likelihood = full_likelihood.of_terms(terms)
        if design.family.gaussian:
            fit_state["scale"] = _residual_variance(design, likelihood, self._residual_freedom(state, fit))
            dispersion = float(fit_state["scale"])
        else:
            fit_state["scale"] = torch.ones(())
            dispersion = state["mean_weight"]

        newton = Newton(fit_state)
        verdict = newton.step(coefficients[terms], likelihood, dispersion)
        if verdict is Verdict.INFINITE:
            standardized_move = (newton.move * fit_state["spread"][terms]).abs()
            diverging_term = self.design.terms[terms[int(standardized_move.argmax())]]
            raise OperatorError(
                f"{diverging_term.column or 'the offset'} separates the outcomes, so there is no estimate: leave it out"
            )

        coefficients[terms] = newton.coefficients
        if verdict is Verdict.CONVERGED:
            fit_state["information"] = likelihood.information
        elif state["steps"] >= MOST_STEPS:
            raise OperatorError(f"the regression has not converged in {MOST_STEPS} rounds: use fewer terms")

    def fitted_model(self, server: Server, design: Design, fit: str) -> report.Fitted:
        """Return a fit's coefficients and covariance. Only a linear model with its own errors gets t and F tests."""
        state = server.state
        coefficients = server.model[fit][state["places"]]
        covariance = self._covariance(state, fit)
        has_exact_tests = design.family.gaussian and state["errors"] == "model"
        freedom = self._residual_freedom(state, fit) if has_exact_tests else 0
        return report.Fitted(design, coefficients.numpy(), covariance.numpy(), freedom)

    def _covariance(self, state: Mapping[str, Any], fit: str) -> Tensor:
        """Return a fit's covariance for the terms in `places`, with zeros for an intercept that has no estimate."""
        errors = state["errors"]
        facts = state["facts"]
        terms = self.estimated_terms(state, fit)
        freedom = self._residual_freedom(state, fit)
        dispersion = state[fit]["scale"]
        inverse_information = torch.linalg.inv(state[fit]["information"])

        if errors in SANDWICHES:  # robust, or clustered by person or by site
            meat = state["checks"][f"{fit}/meat"][terms][:, terms]
            covariance = sandwich_covariance(inverse_information, meat, dispersion)
            if self.design.family.gaussian:
                clusters = facts[CLUSTERS_OF[errors]]
                covariance *= small_sample_factor(clusters=clusters, rows=facts["rows"], residual_freedom=freedom)
        elif errors == "scaled":  # quasi-Poisson: Pearson's chi² estimates the dispersion
            covariance = inverse_information * (state["checks"][f"{fit}/pearson"] / freedom)
        else:
            covariance = inverse_information * dispersion

        unestimated = len(state["places"]) - len(terms)  # 1 for such an intercept, otherwise 0
        return torch.nn.functional.pad(covariance, (unestimated, 0, unestimated, 0))

    def _residual_freedom(self, state: Mapping[str, Any], fit: str) -> int:
        """Return the residual degrees of freedom: the rows minus all parameters, including the sites' intercepts."""
        parameter_count = len(self.estimated_terms(state, fit))
        if self.has_site_intercepts(fit):
            parameter_count += state["facts"]["sites"]
        return state["facts"]["rows"] - parameter_count


def active_fits(model: Tensors) -> list[str]:
    """Return the main fit, and the adjusted one if the run has it and it has not failed."""
    if ADJUSTED in model and UNADJUSTED not in model:
        return [MAIN, ADJUSTED]
    return [MAIN]


def has_converged(fit_state: Mapping[str, Tensor]) -> bool:
    return "information" in fit_state


def likelihood_shapes(model: Tensors) -> Shapes:
    """Return the shapes of the fields of `Likelihood` for each fit."""
    term_count = len(model[MAIN])
    shapes: Shapes = {}
    for fit in active_fits(model):
        shapes[f"{fit}/deviance"] = ()
        shapes[f"{fit}/score"] = (term_count,)
        shapes[f"{fit}/information"] = (term_count, term_count)
        shapes[f"{fit}/extreme"] = ()
    return shapes


def _residual_variance(design: Design, likelihood: Likelihood, freedom: int) -> Tensor:
    """Return the variance of a linear regression's residuals, or raise OperatorError if the fit is exact."""
    if likelihood.deviance < LEAST_RESIDUALS or freedom < 1:
        raise OperatorError(
            f"{design.outcome.column} follows exactly from the terms, or its values fill too little of its range: "
            "leave out a term, or narrow the range in the study"
        )
    return likelihood.deviance / freedom
