"""Regression on all rows of a study from sums alone: Newton's method, a masked sum for each step."""

from __future__ import annotations

import torch
from torch import Tensor

from murmur import Algorithm, Ask, Sent, Server, Site, Tensors
from murmur.protocol.errors import OperatorError
from murmur.protocol.studies import FEWEST_SITES
from murmur.studies import precise_sums
from murmur.studies.design import Design, Term, parse
from murmur.studies.likelihood import Likelihood, likelihood, partial_likelihood
from murmur.studies.newton import Newton, Verdict
from murmur.studies.report import Fit, Fitted, report
from murmur.studies.result import read_dictionary, written
from murmur.studies.site import ENOUGH_PEOPLE, has_enough, study_columns

# N = rows, P = terms

MOST_ROUNDS = 40
DISTINCT = 1e-9  # share of a term's sum of squares that other terms must leave, for results that are exact to 1e-6
LEAST_RESIDUALS = 1e-9  # the same for the sum of squared residuals of a scaled outcome


class Regression(Algorithm):
    """Fit a generalized linear model with its usual link.

    formula: as in "ill ~ age + sex". study: SHA-256 of the dictionary that sites must have accepted. dictionary: its
    columns in the formula, as JSON. family: linear, logistic, poisson or cox. most: of a site's sums.
    Versions have `weights` (P,) for scaled columns, `counts/rows` that are complete, and `counts/missing` (P + 1,).
    The last one also has `result`, a `report.Fit` as JSON.
    """

    kind = "regression"
    formula: str = ""
    study: str = ""
    dictionary: str = ""
    family: str = "logistic"
    most: float = 2.0**46
    weighting = "sum"

    @property
    def design(self) -> Design:
        return parse(self.formula, read_dictionary(self.dictionary), self.family)

    def ask(self, server: Server) -> Ask | None:
        server.model = server.model or Tensors(weights=torch.zeros(len(self.design.terms), dtype=torch.float64))
        return None if "result" in server.model else Ask()

    def sends(self, model: Tensors) -> dict[str, Sent]:
        size = len(model["weights"])
        parts: dict[str, tuple[int, ...]] = {"deviance": (), "score": (size,), "information": (size, size)}
        counts: dict[str, tuple[int, ...]] = {"extreme": (), "rows": (), "sites": (), "missing": (size + 1,)}
        if self.family != "linear":
            counts["events"] = ()
        return precise_sums.declare(parts, self.most) | {name: Sent(shape, self.most) for name, shape in counts.items()}

    def work(self, site: Site) -> Tensors:
        design = self.design
        columns = study_columns(site, design.columns, self.study)
        inputs, outcome = map(torch.from_numpy, design.rows(columns))
        unknown = torch.cat([inputs, outcome[:, None]], 1).isnan()
        time = torch.from_numpy(columns[design.time]) if design.time else None
        if time is not None:
            unknown[:, -1] |= time.isnan()
        complete = ~unknown.any(1)
        x, y, weights = inputs[complete], outcome[complete], site.before["weights"]
        if time is None:
            found = likelihood(self.family, x, y, weights)
        else:
            found = partial_likelihood(x, time[complete], y, weights)
        enough = torch.tensor(has_enough(columns, complete.numpy()))
        sums = precise_sums.split(deviance=found.deviance, score=found.score, information=found.information)
        sums |= Tensors(extreme=found.extreme, rows=complete.sum(), missing=unknown.sum(0), sites=enough)
        if self.family != "linear":
            sums["events"] = y.sum()
        return sums

    def step(self, server: Server, mean: Tensors) -> None:
        total, weights = precise_sums.join(mean), server.model["weights"]
        found = Likelihood(*(total[name] for name in Likelihood._fields))
        if server.round == 1:
            self._check(total, found)
            server.model |= total.only("rows", "missing").prefixed("counts/")
            server.state["spread"] = _variation(found.information).sqrt()
        if server.round == 1 and self.family == "poisson":  # a step from a mean of 1 can be far too long
            server.model["weights"] = torch.cat([(total["events"] / total["rows"]).log()[None], weights[1:]])
            return
        newton = Newton(server.state)
        verdict = newton.step(weights, found, self._dispersion(total, found))
        if verdict is Verdict.INFINITE:
            column = self.design.terms[1 + int((newton.move * server.state["spread"])[1:].abs().argmax())].column
            raise OperatorError(
                f"{column} separates the outcomes, so there is no estimate: leave it out, or merge categories"
            )
        server.model["weights"] = newton.weights
        if verdict is Verdict.CONVERGED:
            server.model |= written(self._fit(server, total, found), self.dictionary)
        elif server.round >= MOST_ROUNDS:
            raise OperatorError(f"the regression has not converged in {MOST_ROUNDS} rounds: use fewer terms")

    def _fit(self, server: Server, total: Tensors, found: Likelihood) -> Fit:
        model = {name: total[name] for name in ("rows", "missing")}
        model |= {"events": total["events"]} if self.design.binary else {}
        model |= {"weights": server.model["weights"], "deviance": found.deviance}
        model |= {"covariance": torch.linalg.inv(found.information)}
        about = Fitted(self.formula, self.family, sha256=self.study, sites=len(server.asked))
        return report(self.design, read_dictionary(self.dictionary), about, model)

    def _dispersion(self, total: Tensors, found: Likelihood) -> float:
        if self.family != "linear":
            return 1.0
        if found.deviance < LEAST_RESIDUALS:
            raise OperatorError(
                f"{self.design.outcome.column} follows exactly from the terms, or its values fill too little of its "
                "range: leave out a term, or narrow the range in the study"
            )
        return float(found.deviance) / (int(total["rows"]) - len(found.score))

    def _check(self, total: Tensors, found: Likelihood) -> None:
        """Check before fitting: enough rows, no term determined by others, none that determines the outcome."""
        terms, rows = self.design.terms, int(total["rows"])
        if (sites := int(total["sites"])) < FEWEST_SITES:
            raise OperatorError(
                f"only {sites} sites have {ENOUGH_PEOPLE} or more complete rows, and {FEWEST_SITES} are needed: leave "
                "out terms that many sites lack"
            )
        if rows < 3 * len(terms):
            raise OperatorError(f"only {rows} rows are complete, too few for {len(terms)} terms: leave out terms")
        if self.family == "cox" and (events := int(total["events"])) < 3 * len(terms):
            raise OperatorError(f"{events} events are too few for {len(terms)} terms: leave out terms")
        _check_independence(terms, found.information)
        if self.family in ("logistic", "poisson"):
            self._check_categories(found)

    def _check_categories(self, found: Likelihood) -> None:
        """A category without events, or with only events, has an infinite coefficient.

        All weights are 0 in the first round, so each row has the mean 1 / 2, or 1 in a Poisson regression.
        """
        logistic, terms = self.family == "logistic", self.design.terms
        rows_P = found.information[0] * (4 if logistic else 1)
        counts_P2 = torch.stack([rows_P, found.score + rows_P / (2 if logistic else 1)], 1)  # rows and events
        groups = {"the outcome is the same in all rows": counts_P2[0]}
        for name, column in read_dictionary(self.dictionary).columns.items():
            if places := [at for at, term in enumerate(terms) if term.column == name and term.category]:
                groups |= {f"{terms[at].name} determines the outcome": counts_P2[at] for at in places}
                reference = counts_P2[0] - counts_P2[places].sum(0)
                groups[f"{name}: {column.categories[0]} determines the outcome"] = reference
        for what, (rows, events) in groups.items():
            if events < 1e-6 or (logistic and rows - events < 1e-6):
                raise OperatorError(f"{what}, so there is no estimate: leave it out, or merge categories")


def _variation(information: Tensor) -> Tensor:
    """(P,): each term's sum of squares around its mean."""
    return (information.diagonal() - information[0].square() / information[0, 0]).clamp(min=0)


def _check_independence(terms: tuple[Term, ...], information: Tensor) -> None:
    variation = _variation(information)
    for at, term in enumerate(terms[1:], 1):
        own, others = information[at, at], information[:at, at]
        if variation[at] <= DISTINCT * own.clamp(min=1):
            if term.category:
                raise OperatorError(f"{term.name} is in all rows or in none: leave it out, or merge categories")
            raise OperatorError(
                f"{term.name} is constant, or its values fill too little of its range: leave it out, or narrow the "
                "range in the study"
            )
        if own - others @ torch.linalg.solve(information[:at, :at], others) <= DISTINCT * own:
            raise OperatorError(f"{term.name} follows from the terms before it: leave it out")
