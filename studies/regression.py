"""Regression on all rows of a study from sums alone: Newton's method, a masked sum for each step."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor

from murmur import Algorithm, Ask, Sent, Server, Site, Tensors
from murmur.protocol.errors import OperatorError
from murmur.protocol.studies import FEWEST_SITES
from murmur.protocol.study_results import RESULT, Fit
from murmur.studies import precise_sums
from murmur.studies.design import Design, parse
from murmur.studies.estimable import check_terms, spread, unused_categories
from murmur.studies.families import family_named
from murmur.studies.likelihood import Likelihood
from murmur.studies.newton import Newton, Verdict
from murmur.studies.report import estimates
from murmur.studies.result import outcome_fields, read_dictionary, written
from murmur.studies.site import ENOUGH_PEOPLE, count_people, study_columns
from murmur.tables.study import Study

# N = rows, P = terms

MOST_ROUNDS = 40
LEAST_RESIDUALS = 1e-9  # sum of squared residuals of a scaled outcome, for results that are exact to 1e-6

# The constant is never missing, so its place in `missing` carries these counts, one per round. A further sum would
# shut out the agents of earlier releases, which send 0 there.
EMPTY_SITES, REPEATED_ROWS, MISSING_TIMES = "counts/empty_sites", "counts/repeated_rows", "counts/missing_times"


class Regression(Algorithm):
    """Fit a generalized linear model with its usual link.

    formula: as in "ill ~ age + sex". study: SHA-256 of the dictionary that sites must have accepted. dictionary: its
    columns in the formula, as JSON. family: linear, logistic, poisson or cox. most: of a site's sums.
    Versions have `weights` (P,) for scaled columns, `counts/rows` that are complete, and `counts/missing` (P + 1,).
    The last one also has `result`, a `Fit` as JSON.
    """

    kind = "regression"
    formula: str = ""
    study: str = ""
    dictionary: str = ""
    family: str = "logistic"
    most: float = 2.0**46
    weighting = "sum"

    @property
    def about(self) -> Study:
        return read_dictionary(self.dictionary)

    @property
    def design(self) -> Design:
        return parse(self.formula, self.about, family_named(self.family))

    def ask(self, server: Server) -> Ask | None:
        server.model = server.model or Tensors(weights=torch.zeros(len(self.design.terms), dtype=torch.float64))
        return None if RESULT in server.model else Ask()

    def sends(self, model: Tensors) -> dict[str, Sent]:
        size = len(model["weights"])
        parts: dict[str, tuple[int, ...]] = {"deviance": (), "score": (size,), "information": (size, size)}
        counts: dict[str, tuple[int, ...]] = {"extreme": (), "rows": (), "sites": (), "missing": (size + 1,)}
        if not self.design.family.gaussian:
            counts["events"] = ()
        return precise_sums.declare(parts, self.most) | {name: Sent(shape, self.most) for name, shape in counts.items()}

    def work(self, site: Site) -> Tensors:
        design = self.design
        columns = study_columns(site, design.columns, self.study)
        inputs, outcome = map(torch.from_numpy, design.rows(columns))
        unknown = torch.cat([inputs, outcome[:, None]], 1).isnan()
        times = [torch.from_numpy(columns[design.time])] if design.time else []
        no_time = times[0].isnan() if times else torch.zeros(len(outcome), dtype=torch.bool)
        if times and (times[0] < 0).any():
            raise OperatorError(f"{design.time} has negative times: correct them, or declare them as missing codes")
        complete = ~(unknown.any(1) | no_time)
        x, y, people = inputs[complete], outcome[complete], count_people(columns, complete.numpy())
        own = design.family.likelihood(x, y, site.before["weights"], *(time[complete] for time in times))
        counts = {EMPTY_SITES: not people, REPEATED_ROWS: len(y) - people, MISSING_TIMES: int(no_time.sum())}
        missing = unknown.sum(0)
        missing[0] = counts.get(self._next_count(site.before), 0)
        sums = precise_sums.split(deviance=own.deviance, score=own.score, information=own.information)
        sums |= Tensors(extreme=own.extreme, rows=complete.sum(), missing=missing)
        sums["sites"] = torch.tensor(people >= ENOUGH_PEOPLE)
        if not design.family.gaussian:
            sums["events"] = y.sum()
        return sums

    def step(self, server: Server, mean: Tensors) -> None:
        total, whole, model = precise_sums.join(mean), self.design, server.model
        summed = Likelihood(*(total[name] for name in Likelihood._fields))
        if count := self._next_count(model):
            model[count] = total["missing"][0].clone()
        if server.round == 1:
            model |= total.only("rows", "missing").prefixed("counts/")
            server.state["unused"] = unused_categories(whole, self.about, summed.information)
        design = whole.without(server.state.get("unused", {}), self.about)
        places = [whole.terms.index(term) for term in design.terms]  # the other weights stay 0
        summed, weights = summed.of_terms(places), model["weights"].clone()
        if server.round == 1:
            _check_counts(design, total)
            check_terms(design, self.about, summed)
            server.state["spread"] = spread(summed.information)
        if server.round == 1 and design.family.start:
            weights[0] = design.family.start(total["events"] / total["rows"])
            model["weights"] = weights
            return
        newton, dispersion = Newton(server.state), _dispersion(design, summed, int(total["rows"]))
        verdict = newton.step(weights[places], summed, dispersion)
        if verdict is Verdict.INFINITE:
            column = design.terms[1 + int((newton.move * server.state["spread"])[1:].abs().argmax())].column
            raise OperatorError(
                f"{column} separates the outcomes, so there is no estimate: leave it out, or merge categories"
            )
        weights[places] = newton.weights
        model["weights"] = weights
        if verdict is Verdict.CONVERGED and not self._next_count(model):
            covariance = torch.linalg.inv(summed.information) * dispersion
            model |= written(self._fit(server, total, design, newton.weights, covariance))
        elif server.round >= MOST_ROUNDS:
            raise OperatorError(f"the regression has not converged in {MOST_ROUNDS} rounds: use fewer terms")

    def missing(self, counts: Tensor, model: Mapping[str, Tensor]) -> dict[str, int]:
        """The rows in which each column is missing. counts: (P + 1,), of the terms and the outcome."""
        design = self.design
        terms = zip((*design.terms, design.outcome), counts.tolist(), strict=True)
        times = {design.time: int(model[MISSING_TIMES])} if MISSING_TIMES in model else {}
        return {term.column: int(n) for term, n in terms if term.column} | times

    def _next_count(self, model: Tensors) -> str:
        """The count that the round after this version carries; empty if all are known."""
        wanted = (MISSING_TIMES,) * family_named(self.family).timed + (EMPTY_SITES, REPEATED_ROWS)
        return next((name for name in wanted if name not in model), "")

    def _fit(self, server: Server, total: Tensors, design: Design, weights: Tensor, covariance: Tensor) -> Fit:
        study, model, rows = self.about, server.model, int(total["rows"])
        return Fit(
            kind=self.kind,
            study=self.study,
            dictionary=study.values,
            formula=self.formula,
            family=self.family,
            effect=design.family.effect,
            **outcome_fields(study, design.outcome.column),
            events=int(total["events"]) if design.family.binary else None,
            time=design.time or None,
            references=design.references(study),
            unused={name: [*codes] for name, codes in design.unused.items()},
            sites=len(server.asked) - int(model[EMPTY_SITES]),
            empty_sites=int(model[EMPTY_SITES]),
            rows=rows,
            people=rows - int(model[REPEATED_ROWS]),
            missing=self.missing(total["missing"], model),
            deviance=float(total["deviance"]) * design.outcome.width**2,
            estimates=estimates(design, study, weights.numpy(), covariance.numpy(), rows - len(weights)),
        )


def _dispersion(design: Design, summed: Likelihood, rows: int) -> float:
    if not design.family.gaussian:
        return 1.0
    if summed.deviance < LEAST_RESIDUALS:
        raise OperatorError(
            f"{design.outcome.column} follows exactly from the terms, or its values fill too little of its range: "
            "leave out a term, or narrow the range in the study"
        )
    return float(summed.deviance) / (rows - len(design.terms))


def _check_counts(design: Design, total: Tensors) -> None:
    terms, rows = len(design.terms), int(total["rows"])
    if (sites := int(total["sites"])) < FEWEST_SITES:
        raise OperatorError(
            f"only {sites} sites have {ENOUGH_PEOPLE} or more complete rows, and {FEWEST_SITES} are needed: leave "
            "out terms that many sites lack"
        )
    if rows < 3 * terms:
        raise OperatorError(f"only {rows} rows are complete, too few for {terms} terms: leave out terms")
    if design.family.timed and (events := int(total["events"])) < 3 * terms:
        raise OperatorError(f"{events} events are too few for {terms} terms: leave out terms")
