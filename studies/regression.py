"""Regression on all rows of a study from sums alone: Newton's method, a masked sum for each step."""

from __future__ import annotations

import torch
from torch import Tensor

from murmur import Algorithm, Ask, Sent, Server, Site, Tensors
from murmur.protocol.errors import OperatorError
from murmur.protocol.studies import FEWEST_SITES
from murmur.studies.design import Design, parse
from murmur.studies.report import Fitted, report
from murmur.studies.result import read_dictionary, written
from murmur.studies.site import ENOUGH_PEOPLE, has_enough, study_columns
from murmur.studies.survival import partial_likelihood

# N = rows, P = terms

MOST_ROUNDS = 25
CONVERGED = 1e-10  # relative change of the deviance
SEPARATED = 15.0  # a coefficient of a scaled column as large as this has no finite estimate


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
    most: float = 1e7
    weighting = "sum"

    @property
    def design(self) -> Design:
        return parse(self.formula, read_dictionary(self.dictionary), self.family)

    def ask(self, server: Server) -> Ask | None:
        server.model = server.model or Tensors(weights=torch.zeros(len(self.design.terms), dtype=torch.float64))
        return None if "result" in server.model else Ask()

    def sends(self, model: Tensors) -> dict[str, Sent]:
        size = len(model["weights"])
        shapes: dict[str, tuple[int, ...]] = {
            "information": (size, size),
            "score": (size,),
            "deviance": (),
            "rows": (),
            "sites": (),
            "missing": (size + 1,),
        }
        if self.family in ("logistic", "cox"):
            shapes["events"] = ()
        return {name: Sent(shape, self.most) for name, shape in shapes.items()}

    def work(self, site: Site) -> Tensors:
        design = self.design
        columns = study_columns(site, design.columns, self.study)
        inputs, outcome = map(torch.from_numpy, design.rows(columns))
        unknown = torch.cat([inputs, outcome[:, None]], 1).isnan()
        time = torch.from_numpy(columns[design.time]) if design.time else None
        if time is not None:
            unknown[:, -1] |= time.isnan()
        complete = ~unknown.any(1)
        x, y = inputs[complete], outcome[complete]
        enough = torch.tensor(has_enough(columns, complete.numpy()))
        told = {"rows": complete.sum(), "missing": unknown.sum(0), "sites": enough}
        if time is not None:
            found = partial_likelihood(x, time[complete], y, site.before["weights"])
            found.information[0, 0] = len(x)  # the baseline takes the constant's place, which stays 0
            return Tensors(**found._asdict(), events=y.sum(), **told)
        eta = x @ site.before["weights"]
        if self.family == "logistic":
            mean = eta.sigmoid()
            weight, deviance = mean * (1 - mean), 2 * (torch.nn.functional.softplus(eta) - y * eta).sum()
        elif self.family == "poisson":
            mean = weight = eta.exp()
            deviance = 2 * (torch.xlogy(y, y) - y * eta - (y - mean)).sum()
        else:
            mean, weight, deviance = eta, torch.ones_like(eta), (y - eta).square().sum()
        return Tensors(
            information=(x * weight[:, None]).T @ x,
            score=x.T @ (y - mean),
            deviance=deviance,
            **({"events": y.sum()} if self.family == "logistic" else {}),
            **told,
        )

    def step(self, server: Server, mean: Tensors) -> None:
        total, weights = mean, server.model["weights"]
        if server.round == 1:
            self._check(total)
            server.model |= total.only("rows", "missing").prefixed("counts/")
        before, deviance = server.state.get("deviance"), float(total["deviance"])
        server.state["deviance"] = deviance
        if before is not None and abs(deviance - before) <= CONVERGED * (abs(deviance) + 0.1):
            self._check_separation(weights)
            found = {name: total[name] for name in ("deviance", "rows", "missing", "events") if name in total}
            found |= {"weights": weights, "covariance": torch.linalg.inv(total["information"])}
            about = Fitted(self.formula, self.family, sha256=self.study, sites=len(server.asked))
            fit = report(self.design, read_dictionary(self.dictionary), about, found)
            server.model |= written(fit, self.dictionary)
        elif server.round >= MOST_ROUNDS:
            raise OperatorError(f"the regression has not converged in {MOST_ROUNDS} rounds: use fewer terms")
        elif server.round == 1 and self.family == "poisson":  # the first step, from a mean of 1, can be far too long
            start = torch.zeros_like(weights)
            start[0] = (total["score"][0] / total["rows"] + 1).log()
            server.model["weights"] = start
        else:
            move = torch.linalg.solve(total["information"], total["score"])
            server.model["weights"] = weights + move

    @property
    def _names(self) -> list[str]:
        return [term.name for term in self.design.terms]

    def _check(self, total: Tensors) -> None:
        """Check before fitting: enough rows, no term determined by others, none that determines the outcome."""
        names, rows, information = self._names, int(total["rows"]), total["information"]
        if (sites := int(total["sites"])) < FEWEST_SITES:
            raise OperatorError(
                f"only {sites} sites have {ENOUGH_PEOPLE} or more complete rows, and {FEWEST_SITES} are needed: leave "
                "out terms that many sites lack"
            )
        if rows < 3 * len(names):
            raise OperatorError(f"only {rows} rows are complete, too few for {len(names)} terms: leave out terms")
        for at, name in enumerate(names):
            own = information[at, at]
            rest = own
            if at:
                others = information[:at, at]
                rest = own - others @ torch.linalg.solve(information[:at, :at], others)
            if own <= 0 or rest <= 1e-9 * own:
                raise OperatorError(f"{name} follows from the terms before it, or is constant: leave it out")
        if self.family == "logistic":
            self._check_tables(names, rows, total)
        if self.family == "cox" and (events := int(total["events"])) < 3 * len(names):
            raise OperatorError(f"{events} events are too few for {len(names)} terms: leave out terms")

    def _check_tables(self, names: list[str], rows: int, total: Tensors) -> None:
        """An empty cell in the table of category and outcome makes a coefficient infinite.

        All weights are 0 in the first round.
        """
        with_term = 4 * total["information"][0]  # sum of each term
        ill = total["score"] + with_term / 2  # the same where the outcome is 1
        for at, name in enumerate(names):
            if at and ": " not in name:
                continue
            ill_without, without = ill[0] - ill[at], rows - with_term[at]  # where the term is 0: ill, and all
            cells = [ill[at], with_term[at] - ill[at], *([ill_without, without - ill_without] if at else [])]
            if min(map(float, cells)) < 0.5:
                what = f"{name} determines the outcome" if at else "the outcome is the same in all rows"
                raise OperatorError(f"{what}, so there is no estimate: leave it out, or merge categories")

    def _check_separation(self, weights: Tensor) -> None:
        if self.family in ("logistic", "cox") and float(weights[1:].abs().max() if len(weights) > 1 else 0) > SEPARATED:
            name = self._names[int(weights[1:].abs().argmax()) + 1]
            raise OperatorError(f"{name} separates the outcomes, so there is no estimate: leave it out")
