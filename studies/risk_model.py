"""What curves, trees and networks share: a first sum for the bins, their own steps, a last sum for the test."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar
from zlib import crc32

import numpy as np
import torch
from torch import Tensor

from murmur import Algorithm, Ask, Sent, Server, Site, Tensors
from murmur.protocol.errors import OperatorError
from murmur.protocol.studies import FEWEST_SITES
from murmur.protocol.study_results import RESULT, RiskFit
from murmur.tables.columns import Column
from murmur.tables.study import Study

from .bins import CELLS, binned, cells_of, edges_of
from .design import Array
from .result import modelled_event, outcome_fields, read_dictionary, written
from .site import ENOUGH_PEOPLE, PEOPLE, has_enough, study_columns

# N = rows, K = columns

SCORES = 1000  # cells of the predicted risk, for the area under the curve
HELD_OUT = 0.2  # share of a site's people
DONE = "done/"  # prefix of empty tensors, one for each sum so far: `sends` may only depend on names and shapes

Shapes = dict[str, tuple[int, ...]]


@dataclass(frozen=True, slots=True)
class Rows:
    """A site's training rows. bins: (N, K). outcomes: (N,) of 0 and 1. seed: the same in every round."""

    bins: Tensor
    outcomes: Tensor
    seed: int

    def derivatives(self, log_odds: Tensor) -> Tensor:
        """(N, 3): gradient and Hessian of each row's logistic loss, and 1 to count the row."""
        risk = log_odds.sigmoid()
        return torch.stack([risk - self.outcomes, risk * (1 - risk), torch.ones_like(risk)], 1)


class RiskModel(Algorithm, ABC):
    """Learn the risk of an outcome with two categories, also from rows with missing values.

    study: SHA-256 of the dictionary that sites must have accepted. dictionary: the model's columns and the outcome, as
    JSON. hold_out: test the model on a fifth of the people. fewest: rows behind any value of the model.
    """

    kind: ClassVar[str]
    study: str = ""
    dictionary: str = ""
    hold_out: bool = True
    fewest: int = 20
    most: float = 1e8
    weighting = "sum"

    @property
    def about(self) -> Study:
        return read_dictionary(self.dictionary)

    @property
    def columns(self) -> dict[str, Column]:
        """The columns that predict."""
        return {name: column for name, column in self.about.columns.items() if name != self.about.outcome}

    @property
    @abstractmethod
    def steps(self) -> int:
        """The number of sums between the first and the last."""

    @abstractmethod
    def initial(self, server: Server) -> Tensors:
        """The tensors that the steps change."""

    @abstractmethod
    def shapes(self, model: Tensors, step: int) -> Shapes:
        """The shapes of `sums`. Steps count from 0."""

    @abstractmethod
    def sums(self, model: Tensors, rows: Rows, step: int) -> Tensors:
        """What a site sends in a step."""

    @abstractmethod
    def improve(self, server: Server, total: Tensors, step: int) -> None:
        """Change `server.model` by the sums of all sites."""

    @abstractmethod
    def log_odds(self, model: Mapping[str, Tensor], bins: Tensor) -> Tensor:
        """(N,) predictions for (N, K) bins."""

    def findings(self, server: Server) -> dict[str, Any]:
        """What this kind of model adds to the result."""
        return {}

    def shares(self, importance: Tensor) -> dict[str, float]:
        """(K,) as each column's share of the total."""
        return dict(zip(self.columns, (importance / importance.sum().clamp(min=1e-12)).tolist(), strict=True))

    def ask(self, server: Server) -> Ask | None:
        server.model = server.model or Tensors(base=torch.zeros((), dtype=torch.float64))
        return None if RESULT in server.model else Ask()

    def sends(self, model: Tensors) -> dict[str, Sent]:
        step, size = _step(model), len(self.columns)
        if step < 0:
            shapes: Shapes = {"cells": (size, CELLS), "sites": (size,), "rows": (), "events": ()}
        else:
            shapes = self.shapes(model, step) if step < self.steps else {"scores": (2, SCORES)}
        return {name: Sent(shape, self.most) for name, shape in shapes.items()}

    def work(self, site: Site) -> Tensors:
        model, step, seed = site.before.to("cpu"), _step(site.before), crc32(site.client.encode())
        values = study_columns(site, [*self.about.columns], self.study)
        known = ~np.isnan(values[self.about.outcome])
        held_out = drawn(len(known), HELD_OUT * self.hold_out, seed)[values[PEOPLE]]
        chosen = known & (~held_out if step < self.steps else held_out)
        event = self.about.columns[self.about.outcome].categories.index(modelled_event(self.about, self.about.outcome))
        outcomes = torch.from_numpy(values[self.about.outcome][chosen] == event).double()
        if step < 0:
            return Tensors(
                cells=torch.stack([cells_of(column, values[name][chosen]) for name, column in self.columns.items()]),
                sites=torch.tensor([has_enough(values, chosen & ~np.isnan(values[name])) for name in self.columns]),
                rows=torch.tensor(len(outcomes)),
                events=outcomes.sum(),
            )
        bins = binned(model, [values[name][chosen] for name in self.columns])
        if step < self.steps:
            return self.sums(model, Rows(bins, outcomes, seed), step)
        cells = (self.log_odds(model, bins).sigmoid() * SCORES).long().clamp(max=SCORES - 1)
        return Tensors(scores=torch.stack([torch.bincount(cells[outcomes == o], minlength=SCORES) for o in (0, 1)]))

    def step(self, server: Server, mean: Tensors) -> None:
        step = _step(server.model)
        if step < 0:
            self._begin(server, mean)
        elif step < self.steps:
            self.improve(server, mean, step)
        else:
            server.model |= written(self._result(server, mean["scores"]))
            server.state.clear()
        server.model[f"{DONE}{step + 1}"] = torch.zeros(0)

    def _begin(self, server: Server, total: Tensors) -> None:
        used, rows, events = total["sites"] >= FEWEST_SITES, int(total["rows"]), int(total["events"])
        if not used.any():
            raise OperatorError(
                f"no column is known, with the outcome, for {ENOUGH_PEOPLE} or more people at {FEWEST_SITES} sites"
            )
        if min(events, rows - events) < self.fewest:
            raise OperatorError(f"the rarer outcome has fewer than {self.fewest} rows, too few for a model")
        server.state |= {"rows": rows, "events": events}
        server.model = Tensors(
            base=torch.tensor(events / rows, dtype=torch.float64).logit(),
            edges=torch.stack([*map(edges_of, self.columns.values(), total["cells"] * used[:, None])]),
            used=used.long(),
        )
        server.model |= self.initial(server)

    def _result(self, server: Server, scores: Tensor) -> RiskFit:
        return RiskFit(
            kind=self.kind,
            study=self.study,
            dictionary=self.about.values,
            sites=len(server.asked),
            rows=server.state["rows"],
            events=server.state["events"],
            auc=area(scores),
            tested=int(scores.sum()),
            left_out=[name for name, used in zip(self.columns, server.model["used"], strict=True) if not used],
            **outcome_fields(self.about, self.about.outcome),
            **self.findings(server),
        )


def drawn(rows: int, share: float, *seed: int) -> Array:
    """(N,): a mask for this share of the rows, the same for the same seed."""
    return np.random.default_rng(seed).random(rows) < share


def area(scores: Tensor) -> float | None:
    """Area under the ROC curve from (2, cells) counts of both outcomes; None if one has no row."""
    well, ill = scores
    pairs = float(well.sum() * ill.sum())
    below = well.cumsum(0) - well
    return float((ill * (below + well / 2)).sum()) / pairs if pairs else None


def _step(model: Tensors) -> int:
    """-1 for the first sum."""
    return sum(name.startswith(DONE) for name in model) - 1
