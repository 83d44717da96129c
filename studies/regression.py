"""Regression on all rows of a study from sums alone: Newton's method, a masked sum for each step."""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from itertools import combinations, product

import torch
from torch import Tensor

from murmur import Sent, Server, Tensors
from murmur.protocol.errors import OperatorError
from murmur.protocol.study_results import Fit
from murmur.studies import precise_sums
from murmur.studies.design import Array, Design, parse
from murmur.studies.disclosure.analysis import Analysis, Census
from murmur.studies.disclosure.cells import Counts, SiteData
from murmur.studies.estimable import check_terms, spread, unused_categories
from murmur.studies.families import family_named
from murmur.studies.likelihood import Likelihood
from murmur.studies.newton import Newton, Verdict
from murmur.studies.report import estimates
from murmur.studies.result import outcome_fields

# N = rows, P = terms

MOST_ROUNDS = 40
LEAST_RESIDUALS = 1e-9  # sum of squared residuals of a scaled outcome, for results that are exact to 1e-6
COMPLETE, STARTED = "complete", "started"


class Regression(Analysis):
    """Fit a generalized linear model with its usual link.

    formula: as in "ill ~ age + sex". family: linear, logistic, poisson or cox. most: of a site's sums.
    Versions have `weights` (P,) for scaled columns, `complete_rows`, and `missing_rows` for each column, -1 if hidden.
    """

    kind = "regression"
    formula: str = ""
    family: str = "logistic"
    most: float = 2.0**46

    @property
    def design(self) -> Design:
        return parse(self.formula, self.about, family_named(self.family))

    @property
    def most_sums(self) -> int:
        return MOST_ROUNDS

    def rows(self, data: SiteData) -> dict[str, Array]:
        return {COMPLETE: data.known(*self.design.columns)}

    def cells(self, data: SiteData) -> dict[Hashable, list[Array]]:
        design, rows, categories = self.design, data.rows[COMPLETE], self._categories(data)
        cells: dict[Hashable, list[Array]] = {"missing": [~data.known(name) for name in design.columns]}
        for name in design.columns:
            cells["values", name] = categories.get(name) or [data.unusual(name, rows)]
        cells["events"] = [rows & outcome for outcome in self._outcomes(data)]
        for (first, some), (second, others) in combinations(categories.items(), 2):
            if design.outcome.column not in (first, second):  # two terms that agree on all but one person describe them
                differing = [one ^ other for one, other in product(some, others)]
                cells["pair", first, second] = differing + [rows & ~cell for cell in differing]
        return cells

    def begin(self, server: Server, census: Census) -> None:
        design, columns = self.design, self.about.columns
        complete = census.require(COMPLETE, "complete rows", "leave out terms that sites lack")
        for name in design.columns:
            counts, remedy = census.cells["values", name], f"leave out {name}, or merge categories in the dictionary"
            for at, category in enumerate(columns[name].categories):
                counts[at].require(f"{name}: {category}", remedy)
            if not columns[name].categories and name != design.time and (counts.small() | (counts.people == 0)).all():
                raise counts.refusal(f"{name} is nearly constant. The group with other values", "use another column")
        census.cells["events"].require("the outcome", "use a more common one")
        for key, counts in census.cells.items():
            match key:
                case ("pair", first, second):
                    counts.require(f"the difference between {first} and {second}", "leave out one of them", 1)
                case _:
                    pass
        rows, terms, missing = int(complete.rows), len(design.terms), census.cells["missing"]
        server.state["facts"] = {
            "rows": rows,
            "people": int(complete.people),
            "sites": int(complete.sites),
            "empty_sites": len(server.asked) - int(complete.sites),
            "events": int(census.cells["events"].rows[0]) if design.family.binary else None,
        }
        server.model |= Tensors(
            weights=torch.zeros(terms, dtype=torch.float64),
            complete_rows=complete.rows,
            missing_rows=missing.rows.masked_fill(missing.small(), -1),
        )

    def declare(self, model: Tensors) -> dict[str, Sent]:
        size = len(model["weights"])
        parts: dict[str, tuple[int, ...]] = {"deviance": (), "score": (size,), "information": (size, size)}
        sends = precise_sums.declare(parts, self.most) | {"extreme": Sent((), self.most)}
        if STARTED in model:
            return sends
        return sends | {"outcomes": Sent((), self.most), "crossed": Counts.sent(len(self._crossed(self.blank())))}

    def compute(self, model: Tensors, data: SiteData) -> Tensors:
        design, rows = self.design, data.rows[COMPLETE]
        x, y = (torch.from_numpy(values[rows]) for values in design.rows(data.columns))
        times = [torch.from_numpy(data.columns[design.time][rows])] if design.time else []
        if design.time and (data.columns[design.time] < 0).any():
            raise OperatorError(f"{design.time} has negative times: correct them, or declare them as missing codes")
        own = design.family.likelihood(x, y, model["weights"], *times)
        sums = precise_sums.split(deviance=own.deviance, score=own.score, information=own.information)
        if STARTED not in model:
            sums |= Tensors(outcomes=y.sum(), crossed=data.count(cell for _, cell in self._crossed(data)))
        return sums | Tensors(extreme=own.extreme)

    def advance(self, server: Server, total: Tensors) -> Fit | None:
        total, whole, model, state = precise_sums.join(total), self.design, server.model, server.state
        summed, rows = Likelihood(*(total[name] for name in Likelihood._fields)), state["facts"]["rows"]
        if is_first := STARTED not in model:
            for at, (name, _) in enumerate(self._crossed(self.blank())):
                remedy = f"leave out {name}, or merge categories in the dictionary"
                self.counts(server, total, "crossed")[at].require(f"an outcome in a category of {name}", remedy, 1)
            state["unused"] = unused_categories(whole, self.about, summed.information)
            model[STARTED] = torch.zeros(0)
        state["steps"] = state.get("steps", 0) + 1
        design = whole.without(state["unused"], self.about)
        places = [whole.terms.index(term) for term in design.terms]  # the other weights stay 0
        summed, weights = summed.of_terms(places), model["weights"].clone()
        model["weights"] = weights
        if is_first:
            _check_counts(design, state["facts"])
            check_terms(design, self.about, summed)
            state["spread"] = spread(summed.information)
        if is_first and design.family.start:
            weights[0] = design.family.start(total["outcomes"] / rows)
            return None
        newton, dispersion = Newton(state), _dispersion(design, summed, rows)
        verdict = newton.step(weights[places], summed, dispersion)
        if verdict is Verdict.INFINITE:
            column = design.terms[1 + int((newton.move * state["spread"])[1:].abs().argmax())].column
            raise OperatorError(
                f"{column} separates the outcomes, so there is no estimate: leave it out, or merge categories"
            )
        weights[places] = newton.weights
        if verdict is Verdict.CONVERGED:
            covariance = torch.linalg.inv(summed.information) * dispersion
            return self._fit(server, total, design, newton.weights, covariance)
        if state["steps"] >= MOST_ROUNDS:
            raise OperatorError(f"the regression has not converged in {MOST_ROUNDS} rounds: use fewer terms")
        return None

    def missing(self, model: Mapping[str, Tensor]) -> dict[str, int | None]:
        """The rows in which each column is missing; None for a hidden count."""
        counts = zip(self.design.columns, model["missing_rows"].long().tolist(), strict=True)
        return {name: n if n >= 0 else None for name, n in counts}

    def _categories(self, data: SiteData) -> dict[str, list[Array]]:
        """The complete rows in each category of each column that has some."""
        sizes = {name: len(self.about.columns[name].categories) for name in self.design.columns}
        rows = data.rows[COMPLETE]
        return {name: [rows & (data.columns[name] == n) for n in range(size)] for name, size in sizes.items() if size}

    def _outcomes(self, data: SiteData) -> list[Array]:
        """The rows with an event, and for two categories those without."""
        design = self.design
        events = design.rows(data.columns)[1] > 0
        return [] if design.family.gaussian else [events, ~events] if design.family.binary else [events]

    def _crossed(self, data: SiteData) -> list[tuple[str, Array]]:
        """Each category by outcome, which an estimate and its error reveal. It is counted if no category is small."""
        terms = {name: cells for name, cells in self._categories(data).items() if name != self.design.outcome.column}
        outcomes = self._outcomes(data)[: 1 if self.design.time else None]
        return [(name, cell & one) for name, cells in terms.items() for cell, one in product(cells, outcomes)]

    def _fit(self, server: Server, total: Tensors, design: Design, weights: Tensor, covariance: Tensor) -> Fit:
        study, facts = self.about, server.state["facts"]
        return Fit(
            kind=self.kind,
            study=self.study,
            dictionary=study.values,
            formula=self.formula,
            family=self.family,
            effect=design.family.effect,
            **outcome_fields(study, design.outcome.column),
            **facts,
            time=design.time or None,
            references=design.references(study),
            unused={name: [*codes] for name, codes in design.unused.items()},
            missing=self.missing(server.model),
            deviance=float(total["deviance"]) * design.outcome.width**2,
            estimates=estimates(design, study, weights.numpy(), covariance.numpy(), facts["rows"] - len(weights)),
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


def _check_counts(design: Design, facts: Mapping[str, int]) -> None:
    terms = len(design.terms)
    if facts["people"] < 3 * terms:
        raise OperatorError(f"the complete rows are of too few people for {terms} terms: leave out terms")
    if design.family.timed and facts["events"] < 3 * terms:
        raise OperatorError(f"there are too few events for {terms} terms: leave out terms")
