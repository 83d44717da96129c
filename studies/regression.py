"""Regression on all rows of a study from sums alone.

fit      Newton's method, a masked sum for each step; beside a pooled model, the same with site effects
check    one sum at the estimate: robust errors, proportional hazards, performance, the sites' own fits
random   with site effects, one more sum for the random-effects estimate
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from functools import lru_cache
from typing import Any

import numpy as np
import torch
from torch import Tensor

from murmur import Sent, Server, Tensors
from murmur.protocol.errors import OperatorError
from murmur.protocol.families import SANDWICHES
from murmur.protocol.studies import FEWEST_SITES
from murmur.protocol.study_results import Fit
from murmur.studies import precise_sums, report
from murmur.studies.design import Array, Design, parse
from murmur.studies.disclosure.analysis import Census, limit_of
from murmur.studies.disclosure.cells import Counts, SiteData
from murmur.studies.estimable import check_terms, spread
from murmur.studies.families import family_named
from murmur.studies.formulas.expressions import derived_columns
from murmur.studies.formulas.selection import Filtered
from murmur.studies.inference import concordance, guards, performance, sites
from murmur.studies.likelihood import Evaluation, Likelihood, Sample
from murmur.studies.newton import MOST_STEPS, Newton, Verdict
from murmur.studies.result import outcome_fields, read_dictionary

# N = rows, P = terms

LEAST_RESIDUALS = 1e-9  # sum of squared residuals of a scaled outcome, for results that are exact to 1e-6
LEAST_VARIANCE = 1e-12  # of a sandwich estimate, relative to the model's own
FEWEST_CLUSTERS = 10  # sites, if errors are clustered by them
COMPLETE = "complete"
MAIN, ADJUSTED = "weights", "adjusted"  # the model's weights, and those that it would have with site effects
STARTED, FITTED, CHECKED, UNADJUSTED = "started", "fitted", "checked", "unadjusted"  # empty tensors
FOR_SITES = "for_sites/"  # prefix of what sites need during the run; the last version has zeros
INFORMATION = FOR_SITES + "information"
POOLED = FOR_SITES + "pooled"


class Regression(Filtered):
    """Fit a generalized linear model with its usual link, or a Cox model. The options are those of `Analyses.fit`.

    most: of a site's sums. Versions have `weights` (P,) for scaled columns, `complete_rows`, and `missing_rows` for
    each column, -1 if hidden.
    """

    kind = "regression"
    formula: str = ""
    family: str = "logistic"
    site_effects: bool = False
    errors: str = "auto"
    weights: str = ""
    most: float = 2.0**46

    @property
    def design(self) -> Design:
        return _design(self.formula, self.dictionary, self.family, self.weights)

    @property
    def most_sums(self) -> int:
        return MOST_STEPS + 2

    def rows(self, data: SiteData) -> dict[str, Array]:
        return {COMPLETE: self._complete(data)}

    def cells(self, data: SiteData) -> dict[Hashable, list[Array]]:
        design = self.design
        rows = data.rows[COMPLETE]
        lost = self.selected(data) & ~self._complete(data)
        missing = [lost & ~data.known(name) for name in design.columns]
        derived = (one for one in design.variables if one.derived)
        missing += [lost & data.known(*one.columns) & np.isnan(one.values(data.columns)) for one in derived]
        sample = design.sample(data.columns, data.people, rows)
        invalid = {"weights": sample.share <= 0, "times": sample.time < 0, "entries": sample.entry >= sample.time}
        cells: dict[Hashable, list[Array]] = {key: [rows & bool(mask.any())] for key, mask in invalid.items()}
        return cells | {"missing": missing} | guards.cells(design, data, rows) | self.exclusion_cells(data, rows)

    def begin(self, server: Server, census: Census) -> None:
        whole = self.design
        state = server.state
        remedy = "leave out terms that sites lack"
        complete = census.require(COMPLETE, "complete rows", remedy + ", or widen the filter" * bool(self.where))
        self._check_values(census)
        self.record_exclusions(server, census)
        state["unused"] = guards.check_cells(whole, census)
        design = whole.without(state["unused"])
        rows = int(complete.rows)
        missing = census.cells["missing"]
        state["places"] = [whole.terms.index(term) for term in design.terms]  # the other weights stay 0
        state["facts"] = facts = {
            "rows": rows,
            "people": int(complete.people),
            "sites": int(complete.sites),
            "empty_sites": len(server.asked) - int(complete.sites),
            "events": int(census.cells["events"].rows[0]) if design.binary else None,
        }
        robust = "robust" if self.weights or design.family.robust else "model"
        state["errors"] = self.errors if self.errors != "auto" else "clustered" if facts["people"] != rows else robust
        varying = census.cells["varying"][state["places"]]
        state |= {"informative": int(varying.sites[0]), "small_table": guards.has_small_table(census)}
        for at, term in enumerate(design.terms if self.site_effects else ()):
            if varying[at].small(FEWEST_SITES):
                name = term.name if at else "the outcome"
                raise OperatorError(f"{name} varies within fewer than {FEWEST_SITES} sites: omit --site-effects")
        zeros = torch.zeros(len(whole.terms), dtype=torch.float64)
        used = torch.zeros(len(whole.terms))
        server.model |= Tensors(
            weights=zeros,
            complete_rows=complete.rows,
            missing_rows=missing.rows.masked_fill(missing.small(), -1),
        )
        server.model[FOR_SITES + "terms"] = used.index_fill(0, torch.tensor(state["places"]), 1)
        server.model[FOR_SITES + "sandwich"] = torch.tensor(float(state["errors"] in SANDWICHES))
        comparable = design.formula.constant and design.formula.effects and (varying.sites >= FEWEST_SITES).all()
        if comparable and not self._within(MAIN):
            server.model[ADJUSTED] = zeros.clone()

    def declare(self, model: Tensors) -> dict[str, Sent]:
        size = len(model[MAIN])
        design = self.design
        blank = self.blank()
        own: dict[str, tuple[int, ...]] = {"deviance": (), "score": (size,), "information": (size, size), "extreme": ()}
        shapes = dict[str, tuple[int, ...]]()
        plain = dict[str, Sent]()
        if STARTED not in model:
            shapes["totals"] = (2,)
            plain["crossed"] = Counts.sent(len(guards.crossed(design, blank, blank.known())))
            plain["distances"] = Sent(tuple(guards.distances(design, blank, blank.known()).shape), performance.MOST)
        if FITTED in model:
            own = {"meat": (size, size), "pearson": ()}
            shapes = {"fits": (5, size)} if self.site_effects else {}
        if CHECKED in model:
            return precise_sums.declare(shapes, self.most)
        if FITTED in model and design.family.timed:
            shapes |= {"trend": (size,), "times": (2,), "pairs": (2,)}
        for name, sends in self._assessments(model).items():
            plain |= {f"{name}/{key}": sent for key, sent in sends.items()}
        shapes |= {f"{fit}/{name}": shape for fit in _fits(model) for name, shape in own.items()}
        return precise_sums.declare(shapes, self.most) | plain

    def compute(self, model: Tensors, data: SiteData) -> Tensors:
        design = self.design
        rows = data.rows[COMPLETE]
        sample = design.sample(data.columns, data.people, rows)
        sums = dict[str, Tensor]()
        plain = Tensors()
        clusters = {"robust": torch.arange(len(sample.y)), "sites": sample.people * 0}.get(self.errors, sample.people)
        if FITTED in model and self.site_effects:
            places = model[FOR_SITES + "terms"].nonzero()[1:, 0].tolist()
            own_clusters = sample.people if self.errors == "sites" else clusters
            sandwich = own_clusters if model[FOR_SITES + "sandwich"] else None
            sums["fits"] = sites.own_sums(design.family, sample, places, sandwich, model[POOLED])
        if STARTED not in model:
            sums["totals"] = torch.stack([sample.share.sum(), sample.share @ sample.y])
            plain["crossed"] = data.count(cell for *_, cell in guards.crossed(design, data, rows))
            plain["distances"] = guards.distances(design, data, rows)
        for fit in _fits(model) if CHECKED not in model else ():
            own = design.family.likelihood(sample, model[fit], self._within(fit))
            if FITTED not in model:
                sums |= {f"{fit}/{name}": value.double() for name, value in own.likelihood._asdict().items()}
                continue
            sums[f"{fit}/meat"] = sites.meat(own.scores, clusters) * model[FOR_SITES + "sandwich"]
            sums[f"{fit}/pearson"] = own.residuals.square().sum() * (self.errors == "scaled")
            if design.family.timed:
                times = sample.time[sample.y > 0] / _longest(design)
                sums |= {"trend": times @ own.residuals, "times": torch.stack([times.sum(), times @ times])}
                sums["pairs"] = concordance.pairs(sample, own.means)
            elif fit == MAIN:
                plain |= self._assessed(model, sample, own, torch.from_numpy(data.shares(rows)))
        return precise_sums.split(**sums) | plain

    def advance(self, server: Server, total: Tensors) -> Fit | None:
        total = precise_sums.join(total)
        model = server.model
        state = server.state
        design = self.design.without(state["unused"])
        if FITTED not in model:
            return self._step(server, total, design)
        if CHECKED in model:
            return self._fit(server, design, total["fits"])
        state["checks"], model[CHECKED] = {**total}, torch.zeros(0)
        if not self.site_effects or total["fits"][0].max() < sites.FEWEST_FITS:
            return self._fit(server, design, None)
        model[POOLED] = torch.cat([model[POOLED][:2], sites.between_sites(total["fits"])[1][None]])
        return None

    def missing(self, model: Mapping[str, Tensor]) -> dict[str, int | None]:
        """The rows in which each column is missing, or a derived variable is not defined; None for a hidden count."""
        columns = self.design.columns
        derived = [one.name for one in self.design.variables if one.derived]
        counts = zip((*columns, *derived), model["missing_rows"].long().tolist(), strict=True)
        return {name: n if n >= 0 else None for name, n in counts if n or name in columns}

    def _complete(self, data: SiteData) -> Array:
        known = (~np.isnan(one.values(data.columns)) for one in self.design.variables)
        return np.logical_and.reduce([self.selected(data), *known])

    def _within(self, fit: str) -> bool:
        return self.site_effects or self.design.family.timed or fit == ADJUSTED

    def _check_values(self, census: Census) -> None:
        time, entry = (one and one.name for one in (self.design.formula.time, self.design.formula.entry))
        mistakes = {
            "weights": f"weights must be above 0: use --where '{self.weights} > 0'",
            "times": f"{time} has negative times: correct them, or declare them as missing codes",
            "entries": f"a row ends before it is at risk: correct it, or use --where '{time} > {entry}'",
        }
        for key, message in mistakes.items():
            if census.cells[key].people.any():
                raise OperatorError(message)

    def _assessments(self, model: Tensors) -> dict[str, dict[str, Sent]]:
        """The declarations for the result's fields `performance` and `validation`."""
        family = self.design.family
        if FITTED not in model or not family.binary or family.timed or self.weights:
            return {}
        own = {"performance": performance.CALIBRATED if self.site_effects else performance.POOLED}
        return own | ({"validation": performance.WITHIN} if INFORMATION in model else {})

    def _assessed(self, model: Tensors, sample: Sample, own: Evaluation, shares: Tensor) -> Tensors:
        if not self._assessments(model):
            return Tensors()
        if self.site_effects:
            return performance.calibrated_sums(own.means, sample.y, shares).prefixed("performance/")
        sums = performance.pooled_sums(own.means, sample.y, shares).prefixed("performance/")
        if INFORMATION in model:  # one Newton step from the estimate leads to nearly that of the other sites
            places = model[INFORMATION].diagonal().nonzero()[:, 0].tolist()
            mine = own.likelihood.of_terms(places)
            weights = model[MAIN].clone()
            weights[places] -= torch.linalg.solve(model[INFORMATION][places][:, places] - mine.information, mine.score)
            risks = self.design.family.likelihood(sample, weights, False).means
            sums |= performance.within_sums(risks, sample.y).prefixed("validation/")
        return sums

    def _step(self, server: Server, total: Tensors, design: Design) -> None:
        model = server.model
        state = server.state
        is_first = STARTED not in server.model
        if is_first:
            guards.check_crossed(design, self.blank(), self.counts(server, total, "crossed"))
            guards.check_distances(design, self.blank(), total["distances"], limit_of(model))
            _check_counts(design, state["facts"], state["errors"])
            state |= {"steps": 0, "mean_weight": float(total["totals"][0]) / state["facts"]["rows"]}
            model[STARTED] = torch.zeros(0)
        state["steps"] += 1
        for fit in _fits(model):
            own = state.setdefault(fit, {})
            try:
                if "information" not in own:
                    self._improve(server, total, design, fit)
            except OperatorError:
                if fit == MAIN:
                    raise
                model[UNADJUSTED] = torch.zeros(0)  # the result says that there is no comparison
        if any("information" not in state[fit] for fit in _fits(model)):
            return
        model[FITTED], places = torch.zeros(0), self._places(state, MAIN)
        if self.site_effects:
            errors = torch.ones_like(model[MAIN])
            errors[places] = (torch.linalg.inv(state[MAIN]["information"]).diagonal() * state[MAIN]["scale"]).sqrt()
            model[POOLED] = torch.stack([model[MAIN], errors, torch.zeros_like(errors)])
        elif ADJUSTED in _fits(model) and design.family.binary and not state["small_table"] and not self.weights:
            model[INFORMATION] = torch.zeros_like(total[f"{MAIN}/information"])
            model[INFORMATION][np.ix_(places, places)] = state[MAIN]["information"]

    def _improve(self, server: Server, total: Tensors, design: Design, fit: str) -> None:
        """Take a step for one of the two fits. Its state has `information` once it has converged."""
        state = server.state
        places = self._places(server.state, fit)
        within = self._within(fit)
        own = state[fit]
        whole = Likelihood(*(total[f"{fit}/{name}"] for name in Likelihood._fields))
        server.model[fit] = weights = server.model[fit].clone()
        if "spread" not in own:
            check_terms(design, whole.of_terms(state["places"]).information, within=within)
            own["spread"] = spread(whole.information)
            if design.family.start and design.formula.constant and not within:
                weights[0] = design.family.start(total["totals"][1] / whole.information[0, 0])
                return
        summed = whole.of_terms(places)
        newton = Newton(own)
        gaussian = design.family.gaussian
        own["scale"] = _dispersion(design, summed, self._freedom(state, fit)) if gaussian else torch.ones(())
        verdict = newton.step(weights[places], summed, float(own["scale"]) if gaussian else state["mean_weight"])
        if verdict is Verdict.INFINITE:
            worst = self.design.terms[places[int((newton.move * own["spread"][places]).abs().argmax())]]
            raise OperatorError(
                f"{worst.column or 'the offset'} separates the outcomes, so there is no estimate: leave it out, or "
                "merge categories"
            )
        weights[places] = newton.weights
        if verdict is Verdict.CONVERGED:
            own["information"] = summed.information
        elif state["steps"] >= MOST_STEPS:
            raise OperatorError(f"the regression has not converged in {MOST_STEPS} rounds: use fewer terms")

    def _places(self, state: Mapping[str, Any], fit: str) -> list[int]:
        """Of the terms that have an estimate."""
        return state["places"][self._within(fit) or not self.design.formula.constant :]

    def _freedom(self, state: Mapping[str, Any], fit: str) -> int:
        return state["facts"]["rows"] - len(self._places(state, fit)) - self._within(fit) * state["facts"]["sites"]

    def _covariance(self, server: Server, fit: str) -> Tensor:
        """(P, P) for the used terms, with zeros for a constant that has no estimate."""
        state = server.state
        own = server.state[fit]
        places = self._places(server.state, fit)
        inverse = torch.linalg.inv(own["information"])
        errors = state["errors"]
        facts = state["facts"]
        scale = state["checks"][f"{fit}/pearson"] / self._freedom(state, fit) if errors == "scaled" else own["scale"]
        covariance = inverse * scale
        if errors in SANDWICHES:
            covariance = inverse @ state["checks"][f"{fit}/meat"][places][:, places] @ inverse
            if (covariance.diagonal() <= LEAST_VARIANCE * own["scale"] * inverse.diagonal()).any():
                raise OperatorError(
                    "a term has no standard error, because its residuals cancel within each person or site: "
                    "check whether the outcome is repeated in a person's rows, or leave out the term"
                )
            if self.design.family.gaussian:  # HC1, and its counterpart for clusters
                clusters = facts[{"robust": "rows", "clustered": "people", "sites": "sites"}[errors]]
                covariance *= clusters / (clusters - 1) * (facts["rows"] - 1) / self._freedom(state, fit)
        lacking = len(state["places"]) - len(places)
        return torch.nn.functional.pad(covariance, (lacking, 0, lacking, 0))

    def _fit(self, server: Server, design: Design, random: Tensor | None) -> Fit:
        study = self.about
        model = server.model
        state = server.state
        formula = design.formula
        checks = Tensors(state["checks"])
        places = state["places"]
        fields = dict[str, Any]()
        exact = design.family.gaussian and state["errors"] == "model"
        fitted = {
            fit: report.Fitted(
                design,
                model[fit][places].numpy(),
                self._covariance(server, fit).numpy(),
                exact * self._freedom(state, fit),
            )
            for fit in _fits(model)
        }
        estimates = fitted[MAIN].estimates()
        if ADJUSTED in fitted:
            fields["site_warning"] = report.changed_conclusions(estimates[1:], fitted[ADJUSTED].estimates())
        if random is not None:
            widths = torch.tensor([term.width for term in design.terms[1:]], dtype=torch.float64)
            units = model[POOLED][1, places[1:]] * design.outcome.width / widths
            both = (sums[:, places[1:]] for sums in (checks["fits"], random))
            fields["heterogeneity"] = sites.heterogeneity(estimates, units.tolist(), *both)
        if design.family.timed and not self.weights:
            sums = checks["trend"][places[1:]], checks["times"], state["facts"]["events"]
            fields["proportional_hazards"] = report.hazard_tests(estimates, state[MAIN]["information"], *sums)
            right, pairs = checks["pairs"].tolist()
            fields["concordance"] = right / pairs if pairs else None
        for name in self._assessments(model):
            fields[name] = performance.performance(checks.under(f"{name}/"), limit_of(model))
        model |= {name: torch.zeros_like(one) for name, one in model.items() if name.startswith((ADJUSTED, FOR_SITES))}
        drops_sites = self.site_effects and not design.family.robust  # risk ratios use sites with only events
        derived = {one.name: one.column for one in design.variables if one.derived}
        return Fit(
            kind=self.kind,
            study=self.study,
            dictionary=study.values,
            derived=derived_columns(design.variables),
            formula=self.formula,
            family=self.family,
            effect=design.family.effect,
            method=report.method(design, state["errors"], site_effects=self.site_effects),
            **outcome_fields(study.model_copy(update={"columns": study.columns | derived}), formula.outcome.name),
            **state["facts"],
            **state["selection"],
            **fields,
            errors=state["errors"],
            weights=self.weights,
            site_effects=self.site_effects,
            one_outcome_sites=(state["facts"]["sites"] - state["informative"]) * drops_sites,
            time=formula.time and formula.time.name,
            references=design.references,
            unused={name: [*codes] for name, codes in design.unused.items()},
            missing=self.missing(model),
            deviance=float(state[MAIN]["deviance"]) * design.outcome.width**2,
            estimates=estimates,
            tests=fitted[MAIN].tests(),
        )


@lru_cache(maxsize=16)
def _design(formula: str, dictionary: str, family: str, weights: str) -> Design:
    return parse(formula, read_dictionary(dictionary), family_named(family), weights)


def _fits(model: Tensors) -> list[str]:
    return [MAIN, ADJUSTED] if ADJUSTED in model and UNADJUSTED not in model else [MAIN]


def _longest(design: Design) -> float:
    """A unit for times that keeps the sum of their squares small."""
    time = design.formula.time
    return max(map(abs, (time and time.column.range) or (1000.0,)))


def _dispersion(design: Design, summed: Likelihood, freedom: int) -> Tensor:
    if summed.deviance < LEAST_RESIDUALS or freedom < 1:
        raise OperatorError(
            f"{design.outcome.column} follows exactly from the terms, or its values fill too little of its range: "
            "leave out a term, or narrow the range in the study"
        )
    return summed.deviance / freedom


def _check_counts(design: Design, facts: Mapping[str, int], errors: str) -> None:
    terms = len(design.terms)
    if facts["people"] < 3 * terms:
        raise OperatorError(f"the complete rows are of too few people for {terms} terms: leave out terms")
    if design.family.timed and facts["events"] < 3 * terms:
        raise OperatorError(f"there are too few events for {terms} terms: leave out terms")
    if errors == "sites" and facts["sites"] < (needed := max(FEWEST_CLUSTERS, 2 * terms)):
        raise OperatorError(f"errors that are clustered by site need {needed} sites here: use --site-effects")
