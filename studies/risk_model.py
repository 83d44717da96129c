"""What curves, trees and networks share: a first sum for the bins, their own steps, a last sum for the test."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Hashable, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from murmur import Sent, Server, Tensors
from murmur.protocol.errors import OperatorError
from murmur.protocol.studies import ENOUGH_PEOPLE, FEWEST_SITES
from murmur.protocol.study_results import RiskFit
from murmur.tables.columns import Column

from .bins import BINS, CELLS, FEWEST_PEOPLE, MISSING, binned, cells_of, edges_of, sizes
from .design import Array
from .disclosure.analysis import Analysis, Census, limit_of
from .disclosure.cells import SiteData
from .inference import performance
from .result import modelled_event, outcome_fields

# N = rows, K = columns

HELD_OUT = 0.2  # share of a site's people
FEWEST = 20  # people behind any value of a model, by default
DONE = "step/"  # prefix of empty tensors, one for each sum so far: `declare` may only depend on names and shapes
TRAINING = "training"
TEST = "test"

Shapes = dict[str, tuple[int, ...]]


@dataclass(frozen=True, slots=True)
class Rows:
    """A site's training rows.

    bins: (N, K). outcomes: (N,) of 0 and 1. shares: (N,), see `SiteData.shares`. seed: the same in every round.
    """

    bins: Tensor
    outcomes: Tensor
    shares: Tensor
    seed: int

    def derivatives(self, log_odds: Tensor) -> Tensor:
        """(N, 3): gradient and Hessian of each row's logistic loss, and its share of a person."""
        risk = log_odds.sigmoid()
        return torch.stack([risk - self.outcomes, risk * (1 - risk), self.shares], 1)


class RiskModel(Analysis):
    """Learn the risk of an outcome with two categories, also from rows with missing values.

    hold_out: test the model on a fifth of the people. fewest: people behind any value of the model, unless the sites'
    limit is higher. In training, small categories and few missing values join a column's most common or middle bin.
    """

    hold_out: bool = True
    fewest: int = FEWEST
    most: float = 1e8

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

    def fewest_people(self, model: Tensors) -> int:
        return max(self.fewest, limit_of(model))

    @property
    def most_sums(self) -> int:
        return self.steps + 2

    def check_options(self, min_people: int) -> None:
        if self.fewest < min(min_people, FEWEST):
            message = f"fewest = {self.fewest} is below this site's limit of {min_people} people: leave out the option"
            raise OperatorError(message).without_data()

    def rows(self, data: SiteData) -> dict[str, Array]:
        known = data.known(self.about.outcome)
        held_out = drawn(len(known), HELD_OUT * self.hold_out, data.seed)[data.people]
        return {TRAINING: known & ~held_out, TEST: known & held_out}

    def cells(self, data: SiteData) -> dict[Hashable, list[Array]]:
        rows = data.rows[TRAINING]
        events = self._events(data)
        cells: dict[Hashable, list[Array]] = {}
        for part in (TRAINING, TEST):
            cells[part] = [data.rows[part] & ~events, data.rows[part] & events]
        for name, column in self.columns.items():
            bins = np.minimum(data.columns[name], MISSING - 1)
            categories = (rows & (bins == at) for at in range(min(len(column.categories), MISSING)))
            cells["bins", name] = [*categories, rows & np.isnan(bins)]
            cells["known", name] = [rows & data.known(name)]
        return cells

    def begin(self, server: Server, census: Census) -> None:
        training = census.require(TRAINING, f"a value of {self.about.outcome}", "use another outcome")
        used = torch.cat([census.cells["known", name].widespread for name in self.columns])
        if not used.any():
            raise OperatorError(
                f"no column is known, with the outcome, for {FEWEST_SITES * ENOUGH_PEOPLE} or more people, counting at "
                f"most {ENOUGH_PEOPLE} at each site"
            )
        outcomes = census.cells[TRAINING]
        test = census.cells[TEST]
        fewest = self.fewest_people(server.model)
        if outcomes.people.min() < fewest:
            raise OperatorError(f"the rarer outcome has fewer than {fewest} people, too few for a model")
        outcomes.require("the rarer outcome", "use another outcome")
        merged = torch.arange(BINS).repeat(len(used), 1)
        for bins, name in zip(merged, self.columns, strict=True):
            counts = census.cells["bins", name]
            small = torch.tensor([*range(len(counts.people) - 1), MISSING])[counts.small()]
            common = (counts.people * ~counts.small())[:-1]
            bins[small] = int(common.argmax()) if len(common) else -1  # the middle of a number, once it has bins
        rows = int(training.rows)
        events = int(outcomes.rows[1])
        server.state |= {"rows": rows, "events": events, "people": int(training.people), "sites": int(training.sites)}
        server.model |= Tensors(
            base=torch.tensor(events / rows, dtype=torch.float64).logit(),
            used=used.long(),
            merged=merged,
            tested=(test.people.min() >= test.limit).long(),
        )

    def declare(self, model: Tensors) -> dict[str, Sent]:
        if (step := _step(model)) < 0:
            shapes: Shapes = {"cells": (len(self.columns), CELLS)}
        elif step < self.steps:
            shapes = self.shapes(model, step)
        else:
            return performance.POOLED
        return {name: Sent(shape, self.most) for name, shape in shapes.items()}

    def compute(self, model: Tensors, data: SiteData) -> Tensors:
        step = _step(model)
        rows = data.rows[TRAINING] if step < self.steps else data.rows[TEST] & bool(model["tested"])
        outcomes = torch.from_numpy(self._events(data)[rows]).double()
        shares = data.shares(rows)
        values = [data.columns[name][rows] for name in self.columns]
        if step < 0:
            cells = [cells_of(column, own, shares) for column, own in zip(self.columns.values(), values, strict=True)]
            return Tensors(cells=torch.stack(cells) * model["used"][:, None])
        bins = binned(model, values)
        if step < self.steps:
            bins = model["merged"].T.gather(0, bins)
            return self.sums(model, Rows(bins, outcomes, torch.from_numpy(shares), data.seed), step)
        return performance.pooled_sums(self.log_odds(model, bins).sigmoid(), outcomes, torch.from_numpy(shares))

    def advance(self, server: Server, total: Tensors) -> RiskFit | None:
        model = server.model
        step = _step(server.model)
        model[f"{DONE}{step + 1}"] = torch.zeros(0)
        if step >= self.steps:
            return self._result(server, total)
        if step >= 0:
            return self.improve(server, total, step)
        fewest = max(FEWEST_PEOPLE, limit_of(model))
        cells = zip(self.columns.values(), total["cells"], strict=True)
        model["edges"] = torch.stack([edges_of(column, own, fewest) for column, own in cells])
        middle = torch.tensor(sizes(model["edges"]))[:, None] // 2
        model["merged"] = torch.where(model["merged"] < 0, middle, model["merged"])
        server.model |= self.initial(server)
        return None

    def _events(self, data: SiteData) -> Array:
        outcome = self.about.outcome
        return data.columns[outcome] == self.about.columns[outcome].categories.index(
            modelled_event(self.about, outcome)
        )

    def _result(self, server: Server, total: Tensors) -> RiskFit:
        tested = round(float(total["totals"][0]))
        test = performance.performance(total, limit_of(server.model)) if tested else None
        return RiskFit(
            kind=self.kind,
            study=self.study,
            dictionary=self.about.values,
            **{name: server.state[name] for name in ("rows", "events", "people", "sites")},
            empty_sites=len(server.asked) - server.state["sites"],
            auc=test and test.auc,
            performance=test,
            tested=tested,
            untested=self.hold_out and not tested,
            left_out=[name for name, used in zip(self.columns, server.model["used"], strict=True) if not used],
            merged=[
                name
                for name, bins, used in zip(self.columns, server.model["merged"], server.model["used"], strict=True)
                if used and not bins.equal(torch.arange(BINS))
            ],
            **outcome_fields(self.about, self.about.outcome),
            **self.findings(server),
        )


def drawn(rows: int, share: float, *seed: int) -> Array:
    """(N,): a mask for this share of the rows, the same for the same seed."""
    return np.random.default_rng(seed).random(rows) < share


def _step(model: Tensors) -> int:
    """-1 for the first sum."""
    return sum(name.startswith(DONE) for name in model) - 1
