"""Regression on all rows of a study, from sums alone.

    start            The first step of Newton's method, with a histogram of each number for disclosure control.
    fit              Further steps of Newton's method, with one masked sum each.
    check            One sum at the estimate: robust errors, proportional hazards, performance, the exceptions to
                     relations between terms, and which sites have their own estimates.
    fixed effects    With site effects and enough such sites, one sum over these estimates.
    random effects   One more, for the random-effects estimate.

Each phase has a `_declare_…` for what leaves a site, a `_sum_…` that computes it, and a `_step_…` for the server.
The estimation is in `inference/fits.py`, and what is checked at the estimate in `inference/diagnostics.py`.
`inference/meta_analysis.py` has the sites' own estimates.

A run has one or two *fits*. `MAIN` is the model that was asked for. Next to a pooled model, `ADJUSTED` is the same with
site effects, so that the result can warn if they would change a conclusion. The model has each fit's coefficients
under the fit's name. Between rounds, the server's state has:

    unused        the categories without rows, by variable
    places        the indices of the terms that remain without them, the intercept first; other coefficients stay 0
    facts         the result's numbers of rows, people, sites, empty sites and events
    level_counts  the result's rows and events by level
    selection     the result's fields about the filter
    errors        the kind of standard errors, with "auto" resolved
    informative   the number of sites that have the outcomes for a fit within them
    small_table   whether the information matrix has a sum over too few people
    steps         the number of Newton steps so far
    mean_weight   the mean weight of a row
    checks        the sums of the phase "check"
    fixed         the sums of the phase "fixed effects"
    lacking       for each named site, the terms in whose columns it has no value
    (each fit)    Newton's state, the terms' `spread`, the dispersion as `scale`, and after convergence `information`
"""

from collections.abc import Hashable, Iterator, Mapping
from enum import StrEnum, auto
from functools import lru_cache
from typing import Any

import numpy as np
import torch
from torch import Tensor

from murmur import Sent, Server, Tensors
from murmur.protocol.errors import OperatorError
from murmur.protocol.families import RISK_DIFFERENCE, SANDWICHES
from murmur.protocol.studies import ENOUGH_PEOPLE, MIN_CLUSTERS, MIN_SITES
from murmur.protocol.study_results import Fit
from murmur.studies import precise_sums, report
from murmur.studies.design import Array, Design, parse_design
from murmur.studies.disclosure import by_site
from murmur.studies.disclosure.analysis import Census, limit_of
from murmur.studies.disclosure.causes import Cause, refuse
from murmur.studies.disclosure.cells import Counts, SiteData
from murmur.studies.disclosure.levels import Levels
from murmur.studies.disclosure.named_rows import ROW_COUNT, NamedRows
from murmur.studies.disclosure.rare_levels import Merging
from murmur.studies.families import family_named
from murmur.studies.formulas.expressions import Variable, derived_columns
from murmur.studies.formulas.formula import Formula
from murmur.studies.formulas.merged import mergeable_variables
from murmur.studies.inference import (
    comparisons,
    guards,
    level_counts,
    missing_values,
    own_fit,
    performance,
    relations,
    term_guards,
)
from murmur.studies.inference.covariance import sandwich_meat
from murmur.studies.inference.diagnostics import (
    FOR_SITES,
    USED_TERMS,
    USES_SANDWICH,
    Diagnostics,
    cox_fields,
    cox_sums,
    relations_in,
)
from murmur.studies.inference.fits import (
    ADJUSTED,
    MAIN,
    UNADJUSTED,
    Fits,
    active_fits,
    has_converged,
    likelihood_shapes,
)
from murmur.studies.inference.meta_analysis import MetaAnalysis
from murmur.studies.likelihood import Sample
from murmur.studies.newton import MOST_STEPS
from murmur.studies.result import outcome_fields, read_dictionary
from murmur.studies.unordered_levels import without_unordered_merges

# P = terms

COMPLETE = "complete"  # the row set: selected rows that have all values
OWN = "own"  # the row set of the sites' own fits: the same, except at a named site that lacks a column
CROSS = "cross"  # the decision "cross.<index>": sites count this variable or interaction by outcome

# Empty tensors in the model mark the end of each phase, because `declare` may only depend on names and shapes.
STARTED = "started"
FITTED = "fitted"
CHECKED = "checked"
AVERAGED = "averaged"


class Phase(StrEnum):
    """The phases of a regression, in their order. The module's docstring describes them."""

    START = auto()
    FIT = auto()
    CHECK = auto()
    FIXED_EFFECTS = auto()
    RANDOM_EFFECTS = auto()


def phase_of(model: Mapping[str, Tensor]) -> Phase:
    """Return the phase of the round that starts from this model."""
    if AVERAGED in model:
        return Phase.RANDOM_EFFECTS
    if CHECKED in model:
        return Phase.FIXED_EFFECTS
    if FITTED in model:
        return Phase.CHECK
    if STARTED in model:
        return Phase.FIT
    return Phase.START


class Regression(Merging):
    """A generalized linear model with its usual link, or a Cox model. The options are those of `Analyses.fit`.

    Versions have the (P,) coefficients of the scaled columns as `weights`, the number of `complete_rows`, and
    `missing_rows` for each column, which is -1 if it is suppressed.

    Attributes:
        weights: The variable that weights the rows, or empty.
        most: A bound on a site's sums.
    """

    kind = "regression"
    formula: str = ""
    family: str = "logistic"
    site_effects: bool = False
    by_site: bool = False
    errors: str = "auto"
    weights: str = ""
    most: float = 2.0**46

    @property
    def asked_design(self) -> Design:
        """The design before any level is merged."""
        return _parse_design(self.formula, self.dictionary, self.family, self.weights)

    @property
    def asked_formula(self) -> Formula:
        return self.asked_design.formula

    @property
    def design(self) -> Design:
        """The design with all terms, including those of categories that turn out to have no rows."""
        return self.asked_design.with_merged(self.merged) if self.merged else self.asked_design

    @property
    def variables(self) -> tuple[Variable, ...]:
        return self.design.variables

    @property
    def most_sums(self) -> int:
        return MOST_STEPS + 3

    def missing(self, model: Mapping[str, Tensor]) -> dict[str, int | None]:
        """Return the number of rows in which each column is missing, or a derived variable is not defined.

        A suppressed count is None. Derived variables that are always defined are left out.
        """
        columns = self.design.columns
        derived = [variable.name for variable in self.design.variables if variable.derived]
        counts = zip((*columns, *derived), model["missing_rows"].long().tolist(), strict=True)
        return {name: count if count >= 0 else None for name, count in counts if count or name in columns}

    # Disclosure control, before the first phase

    def rows(self, data: SiteData) -> dict[str, Array]:
        complete_rows = self._complete_rows(data)
        if not self.by_site:
            return {COMPLETE: complete_rows}

        own_rows = own_fit.own_rows(self.design, data, self.selected_rows(data), complete_rows).rows
        may_be_named = data.shares_totals and len(np.unique(data.people[own_rows])) >= ENOUGH_PEOPLE
        return {COMPLETE: complete_rows, OWN: own_rows if may_be_named else complete_rows}

    def after_padding(self, row_sets: dict[str, Array]) -> dict[str, Array]:
        if self.by_site and row_sets[COMPLETE].any():
            row_sets[COMPLETE] = row_sets[OWN] = row_sets[COMPLETE] & row_sets[OWN]
        return row_sets

    def cells(self, data: SiteData) -> dict[Hashable, list[Array]]:
        """Return the cells for invalid values, missing values, the terms' groups and the filter's exclusions."""
        complete_rows = data.rows[COMPLETE]

        # A site with an invalid value counts all its rows, so that the count does not single out the invalid ones.
        sample = self._sample(data)
        invalid = {"weights": sample.row_weight <= 0, "times": sample.time < 0, "entries": sample.entry >= sample.time}
        cells: dict[Hashable, list[Array]] = {key: [complete_rows & bool(mask.any())] for key, mask in invalid.items()}

        cells |= missing_values.cells(self.design, data, self.selected_rows(data), complete_rows)
        cells |= term_guards.cells(self.design, data, complete_rows, self._crossed())
        cells |= comparisons.cells(self.design, data, complete_rows)
        cells |= level_counts.cells(self.design, data, complete_rows, self._crossed())
        cells |= self.exclusion_cells(data, complete_rows, self.design.formula.outcome)
        if self.by_site:
            cells |= by_site.silent_cell(data, complete_rows)
        return cells

    @property
    def names_sites(self) -> bool:
        return self.by_site

    def named_rows(self, data: SiteData) -> list[NamedRows]:
        rows = self._own_rows(data)
        of_columns = [NamedRows(name, COMPLETE, rows & data.known(name)) for name in self.design.columns]
        return [NamedRows(ROW_COUNT, COMPLETE, rows), NamedRows(ROW_COUNT, OWN, rows), *of_columns]

    def decide(self, census: Census) -> list[str]:
        """Merge rare levels as long as a term remains, and count by outcome what has no small category."""
        if COMPLETE not in census.used or guards.outcome_cause(self.design, census):
            return []

        crossings: list[str] = []
        if guards.revealed_outcomes(self.design, self.blank()):
            for index, name in enumerate(self._categorical_groups()):
                if name not in self._crossed() and not census.cells["categories", name].small().any():
                    crossings.append(f"{CROSS}.{index}")

        merges: list[str] = []
        for variable in mergeable_variables(self.design.formula) if self.merge_rare else ():
            merges += self.merge(variable, self._levels(census, variable.name))

        has_terms_left = len(self.with_decisions(merges).design.terms) > 1
        return crossings + merges if has_terms_left else crossings

    def begin(self, server: Server, census: Census) -> None:
        """Refuse the regression if a group is small or a value invalid. Otherwise set up the state and the model."""
        full_design = self.design
        state = server.state

        hint = missing_values.hint(full_design, census, census.rows[COMPLETE])
        remedy = "leave out terms that sites lack"
        if self.where:
            remedy += ", or widen the filter"
        # Refuse if too few people have complete rows, or if using these rows would reveal a site's totals.
        complete = census.require(COMPLETE, "complete rows", remedy)
        self._check_values(census)
        self.record_exclusions(server, census)

        state["unused"] = guards.unused_categories(full_design, census, self.merged)
        design = full_design.without(state["unused"])
        state["places"] = [full_design.terms.index(term) for term in design.terms]
        refuse(self._causes(census, design, state["places"]), hint)

        state["facts"] = {
            "rows": int(complete.rows),
            "people": int(complete.people),
            "sites": int(complete.sites),
            "empty_sites": len(server.asked) - int(complete.sites),
            "events": int(census.cells["events"].rows[0]) if design.binary else None,
        }
        state["errors"] = self._choose_errors(complete)
        state["level_counts"] = level_counts.published(full_design, census)

        varying = census.cells["varying"][state["places"]]  # by term: the sites at which it can be estimated
        state["informative"] = int(varying.sites[0])
        state["small_table"] = guards.has_small_table(census)

        missing_rows = missing_values.published_counts(
            census, has_flow_chart=bool(self.where), unused_rows=state["selection"].get("incomplete")
        )
        server.model |= self._first_model(state, complete, missing_rows)
        if self.by_site and self.site_effects:
            by_site.invite(server, census)

        has_intercept_and_terms = design.formula.has_intercept and design.formula.effects
        can_adjust = has_intercept_and_terms and (varying.sites >= MIN_SITES).all()
        # Adding its coefficients to the model starts the second fit, with site effects.
        if can_adjust and not self._fits.has_site_intercepts(MAIN):
            server.model[ADJUSTED] = torch.zeros_like(server.model[MAIN])

    def _categorical_groups(self) -> list[str]:
        """Return the names of the variables, inner conditions and interactions that have categories."""
        blank = self.blank()
        return [*guards.category_groups(self.design, blank, blank.known())]

    def _crossed(self) -> list[str]:
        """Return those of the `_categorical_groups` that sites count by outcome."""
        decisions = self.decisions.split()
        return [name for index, name in enumerate(self._categorical_groups()) if f"{CROSS}.{index}" in decisions]

    def _levels(self, census: Census, name: str) -> Levels:
        """Return a variable's levels, with those to merge next as the rare ones.

        These are the small ones, or else those with a rare outcome, or else those that too few sites compare. In this
        order, the merged groups agree with those that a table suppresses, and so reveal none of their counts.
        """
        levels = Levels.of(census.cells["categories", name])
        awaits_outcomes = guards.revealed_outcomes(self.design, self.blank()) and name not in self._crossed()
        if levels.is_rare.any() or awaits_outcomes:
            return levels

        levels = guards.levels_by_outcome(self.design, census, name)
        if levels.is_rare.any() or not self._fits.has_site_intercepts(MAIN):
            return levels
        return levels._replace(is_rare=comparisons.levels_compared_at_few_sites(census, name))

    def _causes(self, census: Census, design: Design, places: list[int]) -> Iterator[Cause]:
        """Yield all causes for a refusal that the counts show. `design` has only the terms in `places`."""
        if cause := guards.outcome_cause(self.design, census):  # it explains all others
            yield cause
            return

        within_sites = self._fits.has_site_intercepts(MAIN)
        yield from term_guards.causes(self.design, census, within_sites=within_sites)
        yield from guards.separations(self.design, self.blank(), census)
        if within_sites:
            yield from comparisons.causes(design, places, census)

    def _own_rows(self, data: SiteData) -> Array:
        return data.rows[COMPLETE] | data.rows[OWN] if self.by_site else data.rows[COMPLETE]

    def _complete_rows(self, data: SiteData) -> Array:
        has_value = (~np.isnan(variable.values(data.columns)) for variable in self.design.variables)
        return np.logical_and.reduce([self.selected_rows(data), *has_value])

    def _check_values(self, census: Census) -> None:
        """Raise OperatorError if any site has an invalid weight, time or time of entry."""
        formula = self.design.formula
        time = formula.time and formula.time.name
        entry = formula.entry and formula.entry.name
        messages = {
            "weights": f"weights must be above 0: use --where '{self.weights} > 0'",
            "times": f"{time} has negative times: correct them, or declare them as missing codes",
            "entries": f"a row ends before it is at risk: correct it, or use --where '{time} > {entry}'",
        }
        for key, message in messages.items():
            if census.cells[key].people.any():
                raise OperatorError(message)

    def _choose_errors(self, complete: Counts) -> str:
        """Return the kind of standard errors: the option, or for "auto" the kind that suits the rows and the family."""
        if self.errors != "auto":
            return self.errors
        if int(complete.people) != int(complete.rows):
            return "clustered"
        if self.weights or self.design.family.robust or self.design.has_risk_differences:
            return "robust"
        return "model"

    def _first_model(self, state: Mapping[str, Any], complete: Counts, missing_rows: Tensor) -> Tensors:
        """Return the tensors with which the main fit starts."""
        term_count = len(self.design.terms)
        return Tensors(
            {
                MAIN: torch.zeros(term_count, dtype=torch.float64),
                "complete_rows": complete.rows,
                "missing_rows": missing_rows,
                USED_TERMS: torch.zeros(term_count).index_fill(0, torch.tensor(state["places"]), 1),
                USES_SANDWICH: torch.tensor(float(state["errors"] in SANDWICHES)),
            }
        )

    # Each round goes to the functions of its phase

    def declare(self, model: Tensors) -> dict[str, Sent]:
        match phase_of(model):
            case Phase.START:
                return self._declare_start(model)
            case Phase.FIT:
                return self._declare_fit(model)
            case Phase.CHECK:
                return self._declare_check(model)
            case Phase.FIXED_EFFECTS | Phase.RANDOM_EFFECTS:
                return precise_sums.declare(self._meta_analysis.fit_shapes(model), self.most)

    def compute(self, model: Tensors, data: SiteData) -> Tensors:
        match phase_of(model):
            case Phase.START:
                return self._sum_start(model, data)
            case Phase.FIT:
                return self._sum_fit(model, data)
            case Phase.CHECK:
                return self._sum_check(model, data)
            case Phase.FIXED_EFFECTS | Phase.RANDOM_EFFECTS:
                sums = self._meta_analysis.fit_sums(model, data, self._own_rows(data), data.rows[COMPLETE])
                return precise_sums.whole_and_fraction(**sums)

    def advance(self, server: Server, total: Tensors) -> Fit | None:
        total = precise_sums.join(total)
        design = self.design.without(server.state["unused"])
        match phase_of(server.model):
            case Phase.START:
                return self._step_start(server, total, design)
            case Phase.FIT:
                return self._step_fit(server, total, design)
            case Phase.CHECK:
                return self._step_check(server, total, design)
            case Phase.FIXED_EFFECTS:
                self._meta_analysis.add_variance_between_sites(server, total)
                server.model[AVERAGED] = torch.zeros(0)
                return None
            case Phase.RANDOM_EFFECTS:
                return self._result(server, design, random_sums=total)

    # Phase.START

    def _declare_start(self, model: Tensors) -> dict[str, Sent]:
        blank = self.blank()
        distances = guards.distances(self.design, blank, blank.known())
        counts = {"distances": Sent(tuple(distances.shape), performance.MOST)}
        shapes = {"totals": (2,), **likelihood_shapes(model)}
        return precise_sums.declare(shapes, self.most) | counts

    def _sum_start(self, model: Tensors, data: SiteData) -> Tensors:
        """Return a site's totals, its likelihoods at zero coefficients, and the histograms of its numbers."""
        complete_rows = data.rows[COMPLETE]
        sample = self._sample(data)
        weight_sum = sample.row_weight.sum()
        outcome_sum = sample.row_weight @ sample.y

        counts = Tensors(distances=guards.distances(self.design, data, complete_rows))
        totals = torch.stack([weight_sum, outcome_sum])
        return precise_sums.whole_and_fraction(totals=totals, **self._fits.likelihood_sums(model, sample)) | counts

    def _step_start(self, server: Server, total: Tensors, design: Design) -> None:
        """Apply the guards of this phase, then take the first step of each fit."""
        state = server.state
        refuse(guards.dominated_numbers(self.design, self.blank(), total["distances"], limit_of(server.model)))
        _check_sample_size(design, state["facts"], state["errors"])

        weight_sum, _ = total["totals"]
        state["steps"] = 0
        state["mean_weight"] = float(weight_sum) / state["facts"]["rows"]
        server.model[STARTED] = torch.zeros(0)
        self._step_fit(server, total, design)

    # Phase.FIT

    def _declare_fit(self, model: Tensors) -> dict[str, Sent]:
        return precise_sums.declare(likelihood_shapes(model), self.most)

    def _sum_fit(self, model: Tensors, data: SiteData) -> Tensors:
        return precise_sums.whole_and_fraction(**self._fits.likelihood_sums(model, self._sample(data)))

    def _step_fit(self, server: Server, total: Tensors, design: Design) -> None:
        """Take a Newton step for each fit that has not converged, and end the phase when all have."""
        model = server.model
        state = server.state
        state["steps"] += 1
        for fit in active_fits(model):
            if has_converged(state.setdefault(fit, {})):
                continue
            try:
                self._fits.take_newton_step(server, total, design, fit)
            except OperatorError:
                if fit == MAIN:
                    raise
                model[UNADJUSTED] = torch.zeros(0)  # the result says that there is no comparison

        if all(has_converged(state[fit]) for fit in active_fits(model)):
            model[FITTED] = torch.zeros(0)
            self._diagnostics.prepare_check(server)
            if self.site_effects:
                self._meta_analysis.prepare(server)

    # Phase.CHECK

    def _declare_check(self, model: Tensors) -> dict[str, Sent]:
        """Declare the sums at the estimate. Which ones there are depends on the family and the options."""
        term_count = len(model[MAIN])
        shapes = self._meta_analysis.status_shapes(model) if self.site_effects else {}
        if self.design.family.is_time_to_event:
            shapes |= {"trend": (term_count,), "times": (2,), "pairs": (2,)}
        for fit in active_fits(model):
            shapes[f"{fit}/meat"] = (term_count, term_count)
            shapes[f"{fit}/pearson"] = ()

        declaration = precise_sums.declare(shapes, self.most)
        declaration["exceptions"] = relations.declare(self.design, self.blank())
        for field, field_sums in self._diagnostics.performance_fields(model).items():
            declaration |= {f"{field}/{name}": sent for name, sent in field_sums.items()}
        return declaration

    def _sum_check(self, model: Tensors, data: SiteData) -> Tensors:
        """Return a site's sums at the estimate: for its own fit, the standard errors, and the checks of the model."""
        sample = self._sample(data)
        sums = Tensors()
        if self.site_effects:
            sums |= self._meta_analysis.status_sums(model, data, self._own_rows(data), data.rows[COMPLETE])

        performance_sums = Tensors()
        for fit in active_fits(model):
            evaluation = self._fits.evaluate(model, sample, fit)

            # The meat is the middle of the sandwich estimator. Pearson's chi² gives the dispersion for "scaled" errors.
            # Each of these two is multiplied by 0 unless the standard errors need it, so that it stays at the site.
            meat = sandwich_meat(evaluation.scores, self._diagnostics.clusters(sample))
            pearson_chi2 = evaluation.residuals.square().sum()
            sums[f"{fit}/meat"] = meat * model[USES_SANDWICH]
            sums[f"{fit}/pearson"] = pearson_chi2 * (self.errors == "scaled")

            if self.design.family.is_time_to_event:
                sums |= cox_sums(self.design, sample, evaluation)
            elif fit == MAIN and self._diagnostics.performance_fields(model):
                shares = torch.from_numpy(data.shares(data.rows[COMPLETE]))
                performance_sums = self._diagnostics.performance_sums(model, sample, evaluation, shares)

        exceptions = relations.count_exceptions(self.design, data, data.rows[COMPLETE], relations_in(model))
        # Under the large bound `most`, one masked number would keep too few digits. The performance sums are not split,
        # because they are declared with a much smaller bound, `performance.MOST`, which leaves enough digits.
        return precise_sums.whole_and_fraction(**sums) | performance_sums | Tensors(exceptions=exceptions)

    def _step_check(self, server: Server, total: Tensors, design: Design) -> Fit | None:
        """Return the result, unless there are estimates of single sites to add up."""
        model = server.model
        related_terms = relations.causes(
            self.design,
            relations_in(model),
            self.counts(server, total, "exceptions"),
            rows=server.state["facts"]["rows"],
            within_sites=self._fits.has_site_intercepts(MAIN),
        )
        refuse(related_terms)

        server.state["checks"] = {**total}
        model[CHECKED] = torch.zeros(0)
        if self.site_effects and self._meta_analysis.choose(server, total):
            return None
        return self._result(server, design, random_sums=None)

    # The result

    def _result(self, server: Server, design: Design, random_sums: Tensors | None) -> Fit:
        """Build the result, and overwrite with zeros the tensors in the model that must not be published.

        Args:
            server: The server after the phase "check".
            design: The design without its unused categories.
            random_sums: The sums of the phase "random effects", if the run had it.
        """
        model = server.model
        state = server.state
        fitted = {fit: self._fits.fitted_model(server, design, fit) for fit in active_fits(model)}
        estimates = fitted[MAIN].estimates()

        check_fields: dict[str, Any] = {}
        if ADJUSTED in fitted:
            without_intercept = estimates[1:]
            # The terms whose interval excludes 0 in only one of the two fits, or on different sides.
            check_fields["site_warning"] = report.changed_conclusions(without_intercept, fitted[ADJUSTED].estimates())
        if random_sums is not None:
            check_fields |= self._meta_analysis.result_fields(server, design, estimates, random_sums)
        check_fields |= state.get(by_site.RESULT_FIELDS, {})
        if design.family.is_time_to_event and not self.weights:
            check_fields |= cox_fields(state, estimates)
        check_fields |= self._diagnostics.published_performance(server, design)

        unpublished = [name for name in model if name.startswith((ADJUSTED, FOR_SITES))]
        model |= {name: torch.zeros_like(model[name]) for name in unpublished}

        # With site effects, a site that has only one outcome adds nothing. Risk ratios and differences use it.
        one_outcome_sites = 0
        if self.site_effects and not (design.family.robust or design.has_risk_differences):
            one_outcome_sites = state["facts"]["sites"] - state["informative"]

        result = Fit(
            kind=self.kind,
            study=self.study,
            dictionary=self.parsed_dictionary.values,
            derived=derived_columns(self.asked_design.variables),
            formula=self.formula,
            family=self.family,
            effect=RISK_DIFFERENCE if design.has_risk_differences else design.family.effect,
            method=report.methods_text(design, state["errors"], site_effects=self.site_effects),
            **self._outcome_fields(design),
            **state["facts"],
            **state["selection"],
            **check_fields,
            errors=state["errors"],
            weights=self.weights,
            site_effects=self.site_effects,
            one_outcome_sites=one_outcome_sites,
            time=design.formula.time and design.formula.time.name,
            strata=[variable.name for variable in design.formula.strata],
            references=design.references,
            unused={name: [*codes] for name, codes in design.unused.items()},
            **self.merged_fields,
            level_counts=state["level_counts"],
            missing=self.missing(model),
            deviance=float(state[MAIN]["deviance"]) * design.outcome.width**2,
            estimates=estimates,
            tests=fitted[MAIN].tests(),
        )
        return without_unordered_merges(result, self.asked_formula.variables)

    def _outcome_fields(self, design: Design) -> dict[str, Any]:
        """Return the result's fields about the outcome, which may be a derived variable."""
        study = self.parsed_dictionary
        derived = {variable.name: variable.column for variable in design.variables if variable.derived}
        with_derived = study.model_copy(update={"columns": study.columns | derived})
        return outcome_fields(with_derived, design.formula.outcome.name)

    # Used in several phases

    @property
    def _fits(self) -> Fits:
        return Fits(design=self.design, site_effects=self.site_effects)

    @property
    def _diagnostics(self) -> Diagnostics:
        return Diagnostics(fits=self._fits, errors=self.errors, weights=self.weights)

    @property
    def _meta_analysis(self) -> MetaAnalysis:
        return MetaAnalysis(self._diagnostics)

    def _sample(self, data: SiteData) -> Sample:
        return self.design.sample(data.columns, data.people, data.rows[COMPLETE])


@lru_cache(maxsize=16)
def _parse_design(formula: str, dictionary: str, family: str, weights: str) -> Design:
    return parse_design(formula, read_dictionary(dictionary), family_named(family), weights)


def _check_sample_size(design: Design, facts: Mapping[str, int], errors: str) -> None:
    """Raise OperatorError if there are too few people, events or clusters for the number of terms."""
    term_count = len(design.terms)
    if facts["people"] < 3 * term_count:
        raise OperatorError(f"the complete rows are of too few people for {term_count} terms: leave out terms")
    if design.family.is_time_to_event and facts["events"] < 3 * term_count:
        raise OperatorError(f"there are too few events for {term_count} terms: leave out terms")

    needed_sites = max(MIN_CLUSTERS, 2 * term_count)
    if errors == "sites" and facts["sites"] < needed_sites:
        raise OperatorError(f"errors that are clustered by site need {needed_sites} sites here: use --site-effects")
