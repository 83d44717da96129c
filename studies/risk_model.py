"""What curves, trees and networks share: the bins of their columns, the held-out people, and the test.

    bins       One sum: a fine histogram of each number, from which the server chooses its bins.
    training   One sum for each of the model's own steps.
    test       One sum: the model's performance on the held-out people.

Each phase has a `_declare_…` for what leaves a site, a `_sum_…` that computes it, and a `_step_…` for the server.
Besides a subclass's own tensors, the model has:

    base     the log-odds of the event among the training rows
    used     (K,) 1 for each column that is known for enough people
    merged   (K, B) the bin that replaces each bin in training
    tested   1 if enough held-out people have each outcome
    edges    (K, B - 2) where each bin after the first starts
"""

from abc import abstractmethod
from collections.abc import Hashable, Mapping
from dataclasses import dataclass, replace
from enum import StrEnum, auto
from typing import Any

import numpy as np
import torch
from torch import Tensor

from murmur import Sent, Server, Tensors
from murmur.protocol.errors import OperatorError
from murmur.protocol.study_results import RiskFit
from murmur.tables.columns import Column

from .bins import (
    CATEGORY_BINS,
    CELLS,
    MIN_PEOPLE_PER_BIN,
    USUAL_BINS,
    assign_bins,
    cells_of,
    count_bins,
    edges_of,
    slots_for,
)
from .design import Array
from .disclosure.analysis import Analysis, Census, limit_of
from .disclosure.causes import refuse
from .disclosure.cells import WIDESPREAD_RULE, Counts, SiteData
from .inference import performance
from .result import modelled_event, outcome_fields

# N = rows, K = columns, B = slots of a column

HELD_OUT = 0.2  # share of a site's people
DEFAULT_MIN_PEOPLE = 20  # people behind any value of a model, by default
DONE = "step/"  # prefix of empty tensors, one for each sum so far: `declare` may only depend on names and shapes
MIDDLE_BIN = -1  # in `merged`, stands for a number's middle bin until its bins are chosen

# The row sets.
TRAINING = "training"
TEST = "test"

Shapes = dict[str, tuple[int, ...]]


class Phase(StrEnum):
    """The phases of a risk model, in their order. The module's docstring describes them."""

    BINS = auto()
    TRAINING = auto()
    TEST = auto()


def phase_of(model: Mapping[str, Tensor], training_steps: int) -> Phase:
    """Return the phase of the round that starts from this model, if the training has this number of steps."""
    sums_done = _sums_done(model)
    if sums_done == 0:
        return Phase.BINS
    if sums_done <= training_steps:
        return Phase.TRAINING
    return Phase.TEST


@dataclass(frozen=True, slots=True)
class Rows:
    """A site's training or test rows.

    Attributes:
        bins: (N, K) the bin of each value.
        outcomes: (N,) 1 for the event, otherwise 0.
        shares: (N,) each row's share of its person. A person's shares add up to 1.
        seed: The site's seed, which is the same in every round.
    """

    bins: Tensor
    outcomes: Tensor
    shares: Tensor
    seed: int

    def derivatives(self, log_odds: Tensor) -> Tensor:
        """Return (N, 3): the gradient and the Hessian of each row's logistic loss, and its share of a person."""
        risk = log_odds.sigmoid()
        return torch.stack([risk - self.outcomes, risk * (1 - risk), self.shares], 1)


class RiskModel(Analysis):
    """A model of the risk of an outcome with two categories, which also learns from rows with missing values.

    In training, small categories and few missing values join a column's most common or middle bin.

    Attributes:
        hold_out: Whether the model is tested on a fifth of the people.
        fewest: The fewest people behind any value of the model, unless the sites' minimum cell size is higher.
        most: A bound on a site's sums.
    """

    hold_out: bool = True
    fewest: int = DEFAULT_MIN_PEOPLE
    most: float = 1e8

    @property
    def columns(self) -> dict[str, Column]:
        """The columns that predict."""
        return {
            name: column
            for name, column in self.parsed_dictionary.columns.items()
            if name != self.parsed_dictionary.outcome
        }

    @property
    @abstractmethod
    def steps(self) -> int:
        """The number of sums in the phase "training"."""

    @abstractmethod
    def initial(self, server: Server) -> Tensors:
        """Return the tensors that the training steps change."""

    @abstractmethod
    def shapes(self, model: Tensors, step: int) -> Shapes:
        """Return the shapes of `sums`. Steps count from 0."""

    @abstractmethod
    def sums(self, model: Tensors, rows: Rows, step: int) -> Tensors:
        """Return what a site sends in a training step."""

    @abstractmethod
    def improve(self, server: Server, total: Tensors, step: int) -> None:
        """Change `server.model` by the sums of all sites."""

    @abstractmethod
    def log_odds(self, model: Mapping[str, Tensor], bins: Tensor) -> Tensor:
        """Return the (N,) predictions for (N, K) bins."""

    def bin_count(self, people: int) -> int:
        """Return into how many bins a number is divided at most, if the model learns from this many people."""
        return USUAL_BINS

    def findings(self, server: Server) -> dict[str, Any]:
        """Return the fields that this kind of model adds to the result."""
        return {}

    def shares(self, importance: Tensor) -> dict[str, float]:
        """Return each column's share of a (K,) measure of importance."""
        shares = importance / importance.sum().clamp(min=1e-12)
        return dict(zip(self.columns, shares.tolist(), strict=True))

    def min_people_per_value(self, model: Tensors) -> int:
        """Return the fewest people behind any value of the model."""
        return max(self.fewest, limit_of(model))

    @property
    def most_sums(self) -> int:
        return self.steps + 2

    # Disclosure control, before the first phase

    def check_options(self, min_people: int) -> None:
        if self.fewest < min(min_people, DEFAULT_MIN_PEOPLE):
            message = f"fewest = {self.fewest} is below this site's limit of {min_people} people: leave out the option"
            raise OperatorError(message).without_data()

    def rows(self, data: SiteData) -> dict[str, Array]:
        known = data.known(self.parsed_dictionary.outcome)
        person_is_held_out = random_mask(len(known), HELD_OUT if self.hold_out else 0.0, data.seed)
        held_out = person_is_held_out[data.people]
        return {TRAINING: known & ~held_out, TEST: known & held_out}

    def cells(self, data: SiteData) -> dict[Hashable, list[Array]]:
        """Return both outcomes of each row set, and each column's categories, missing and known values in training."""
        training_rows = data.rows[TRAINING]
        events = self._event_mask(data)
        cells: dict[Hashable, list[Array]] = {}
        for row_set in (TRAINING, TEST):
            cells[row_set] = [data.rows[row_set] & ~events, data.rows[row_set] & events]

        for name, column in self.columns.items():
            bins = np.minimum(data.columns[name], CATEGORY_BINS - 1)  # further categories share the last bin
            bin_count = min(len(column.categories), CATEGORY_BINS)
            categories = [training_rows & (bins == index) for index in range(bin_count)]
            cells["bins", name] = [*categories, training_rows & np.isnan(bins)]
            cells["known", name] = [training_rows & data.known(name)]
        return cells

    def begin(self, server: Server, census: Census) -> None:
        """Refuse a rare outcome. Otherwise decide which columns are used, which bins merge, and whether to test."""
        training = census.require(TRAINING, f"a value of {self.parsed_dictionary.outcome}", "use another outcome")
        # A column is used if it is known for enough people, even without those of any two sites.
        used_K = torch.cat([census.cells["known", name].has_enough_people_for_sum for name in self.columns])
        if not used_K.any():
            raise OperatorError(f"too few sites know any column together with the outcome ({WIDESPREAD_RULE})")

        training_outcomes = census.cells[TRAINING]
        test_outcomes = census.cells[TEST]
        min_people = self.min_people_per_value(server.model)
        if training_outcomes.people.min() < min_people:
            raise OperatorError(f"the rarer outcome has fewer than {min_people} people, too few for a model")
        # This also refuses an outcome that only one site has.
        refuse(training_outcomes.cause_if_small("the outcome", "the rarer outcome", "use another outcome"))

        rows = int(training.rows)
        events = int(training_outcomes.rows[1])
        server.state |= {"rows": rows, "events": events, "people": int(training.people), "sites": int(training.sites)}
        slots = slots_for(self.bin_count(int(training.people)))
        server.model |= Tensors(
            base=torch.tensor(events / rows, dtype=torch.float64).logit(),
            used=used_K.long(),
            merged=torch.stack([_merge_small_bins(census.cells["bins", name], slots) for name in self.columns]),
            tested=(test_outcomes.people.min() >= test_outcomes.limit).long(),
        )

    # Each round goes to the functions of its phase

    def declare(self, model: Tensors) -> dict[str, Sent]:
        match phase_of(model, self.steps):
            case Phase.BINS:
                return self._declare_bins()
            case Phase.TRAINING:
                return self._declare_training(model)
            case Phase.TEST:
                return self._declare_test()

    def compute(self, model: Tensors, data: SiteData) -> Tensors:
        match phase_of(model, self.steps):
            case Phase.BINS:
                return self._sum_bins(model, data)
            case Phase.TRAINING:
                return self._sum_training(model, data)
            case Phase.TEST:
                return self._sum_test(model, data)

    def advance(self, server: Server, total: Tensors) -> RiskFit | None:
        match phase_of(server.model, self.steps):
            case Phase.BINS:
                return self._step_bins(server, total)
            case Phase.TRAINING:
                return self._step_training(server, total)
            case Phase.TEST:
                return self._step_test(server, total)

    # Phase.BINS

    def _declare_bins(self) -> dict[str, Sent]:
        return {"cells": Sent((len(self.columns), CELLS), self.most)}

    def _sum_bins(self, model: Tensors, data: SiteData) -> Tensors:
        """Return a site's people in the fine cells of each number. A column that is not used has zeros."""
        rows = data.rows[TRAINING]
        shares = data.shares(rows)
        histograms = [cells_of(column, data.columns[name][rows], shares) for name, column in self.columns.items()]
        return Tensors(cells=torch.stack(histograms) * model["used"][:, None])

    def _step_bins(self, server: Server, total: Tensors) -> None:
        """Choose the edges of each column's bins, and add the subclass's initial tensors to the model."""
        model = server.model
        _mark_sum_done(model)

        min_people = max(MIN_PEOPLE_PER_BIN, limit_of(model))
        bins = self.bin_count(server.state["people"])
        histograms = zip(self.columns.values(), total["cells"], strict=True)
        model["edges"] = torch.stack(
            [edges_of(column, histogram, min_people, bins) for column, histogram in histograms]
        )

        middle_bins = torch.tensor(count_bins(model["edges"]))[:, None] // 2
        model["merged"] = torch.where(model["merged"] == MIDDLE_BIN, middle_bins, model["merged"])
        server.model |= self.initial(server)

    # Phase.TRAINING

    def _declare_training(self, model: Tensors) -> dict[str, Sent]:
        shapes = self.shapes(model, _training_step(model))
        return {name: Sent(shape, self.most) for name, shape in shapes.items()}

    def _sum_training(self, model: Tensors, data: SiteData) -> Tensors:
        rows = self._binned_rows(model, data, data.rows[TRAINING])
        rows = replace(rows, bins=model["merged"].T.gather(0, rows.bins))
        return self.sums(model, rows, _training_step(model))

    def _step_training(self, server: Server, total: Tensors) -> None:
        step = _training_step(server.model)
        _mark_sum_done(server.model)
        self.improve(server, total, step)

    # Phase.TEST

    def _declare_test(self) -> dict[str, Sent]:
        return performance.POOLED

    def _sum_test(self, model: Tensors, data: SiteData) -> Tensors:
        """Return a site's sums for the performance, over no rows if the held-out people are too few."""
        rows = self._binned_rows(model, data, data.rows[TEST] & bool(model["tested"]))
        risks = self.log_odds(model, rows.bins).sigmoid()
        return performance.pooled_sums(risks, rows.outcomes, rows.shares)

    def _step_test(self, server: Server, total: Tensors) -> RiskFit:
        """Return the result, with the performance on the held-out people if the sites have measured it."""
        model = server.model
        _mark_sum_done(model)

        # The first of the totals is the number of tested rows. It is 0 if too few people were held out, or none.
        row_total, *_ = total["totals"].tolist()
        tested_rows = round(row_total)
        test = performance.performance(total, limit_of(model)) if tested_rows else None

        left_out: list[str] = []
        merged: list[str] = []
        for name, used, bins in zip(self.columns, model["used"], model["merged"], strict=True):
            if not used:
                left_out.append(name)
            elif not bins.equal(torch.arange(len(bins))):
                merged.append(name)

        return RiskFit(
            kind=self.kind,
            study=self.study,
            dictionary=self.parsed_dictionary.values,
            **{name: server.state[name] for name in ("rows", "events", "people", "sites")},
            empty_sites=len(server.asked) - server.state["sites"],
            auc=test and test.auc,
            performance=test,
            tested=tested_rows,
            untested=self.hold_out and not tested_rows,
            left_out=left_out,
            merged=merged,
            **outcome_fields(self.parsed_dictionary, self.parsed_dictionary.outcome),
            **self.findings(server),
        )

    # Used in several phases

    def _event_mask(self, data: SiteData) -> Array:
        outcome = self.parsed_dictionary.outcome
        event = modelled_event(self.parsed_dictionary, outcome)
        return data.columns[outcome] == self.parsed_dictionary.columns[outcome].categories.index(event)

    def _binned_rows(self, model: Tensors, data: SiteData, mask: Array) -> Rows:
        return Rows(
            bins=assign_bins(model, [data.columns[name][mask] for name in self.columns]),
            outcomes=torch.from_numpy(self._event_mask(data)[mask]).double(),
            shares=torch.from_numpy(data.shares(mask)),
            seed=data.seed,
        )


def random_mask(size: int, share: float, *seed: int) -> Array:
    """Return a mask in which each entry is true with the probability `share`, the same for the same seed."""
    return np.random.default_rng(seed).random(size) < share


def _merge_small_bins(counts: Counts, slots: int) -> Tensor:
    """Return the (B,) bin that replaces each of a column's bins in training.

    `counts` has the column's categories, if any, and then its missing values. Those that are small join the most common
    category that is not small, or a number's middle bin. All other bins stay as they are.
    """
    category_count = len(counts.people) - 1
    small = counts.small()
    small_bins = torch.tensor([*range(category_count), slots - 1])[small]

    merged = torch.arange(slots)
    if category_count:
        people_by_category = counts.people.masked_fill(small, 0)[:-1]
        merged[small_bins] = int(people_by_category.argmax())
    else:
        merged[small_bins] = MIDDLE_BIN
    return merged


def _sums_done(model: Mapping[str, Tensor]) -> int:
    return sum(name.startswith(DONE) for name in model)


def _mark_sum_done(model: Tensors) -> None:
    model[f"{DONE}{_sums_done(model)}"] = torch.zeros(0)


def _training_step(model: Tensors) -> int:
    """Return the number of the current training step, from 0. The sum for the bins came before it."""
    return _sums_done(model) - 1
