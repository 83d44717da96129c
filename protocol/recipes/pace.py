"""How much a site trains in each round of `auto`.

Over a run, each site takes as many steps as pooled training would. So it passes over its data several times in an
epoch, and the last pass may be partial. If an epoch has several rounds, they share its batches:

    a site with 40 % of the data    passes  |---------------|---------------|-------|
    and five rounds in an epoch     rounds  |-------|-------|-------|-------|-------|

Every round has all of a site's rows, or at least `LEAST_ROWS` different ones, so that no sum is about a few people.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from fractions import Fraction
from itertools import accumulate

from .training import Train

MAX_PASSES = 20  # in one epoch
LEAST_ROWS = 1000
EXAMPLE_BITS = 4  # significant ones of the pooled examples
_FULL_ROUNDS = 10  # in a run without `train.has_pace`, later ones have half the passes


@dataclass(frozen=True, kw_only=True, slots=True)
class Loader:
    """A site's training data, as one of its processes reads it.

    Attributes:
        examples: Those of the whole site.
        batches: Those of one pass.
        batch_size: The examples in a batch, or 1 if they are unknown.
        shuffles: Whether each pass has its own order. Otherwise, a partial pass always has the same rows.
    """

    examples: int
    batches: int
    batch_size: int
    shuffles: bool = True

    @property
    def least_batches(self) -> int:
        """The fewest batches of one pass that a round may have."""
        short_batches = 1 if self.examples % self.batches else 0  # the last may have a single row
        full_batches = math.ceil(LEAST_ROWS * (self.batches - short_batches) / max(1, self.examples))
        return min(self.batches, full_batches + short_batches)


@dataclass(frozen=True, slots=True)
class EpochPlan:
    """The batches of each round of an epoch. `part` is the place of the current round among them."""

    loader: Loader
    sizes: tuple[int, ...]
    part: int = 0

    @property
    def size(self) -> int:
        return self.sizes[self.part]

    @property
    def later_sizes(self) -> tuple[int, ...]:
        return self.sizes[self.part + 1 :]

    def own_batch(self, batch: int) -> int:
        """Return the batch of a single pass that is as far in its epoch as this batch of the current round."""
        return (sum(self.sizes[: self.part]) + batch) * self.loader.batches // sum(self.sizes)

    def pass_length(self, due: int) -> int:
        """Return the batches of a further pass that begins with `due` batches left in the current round.

        It ends with a round if the rest would be too short for the next one, or if that is the epoch's last. Without
        shuffling, the next pass continues with other rows, so a round may have the ends of both.
        """
        whole = self.loader.batches
        round_ends = [*accumulate((due, *self.later_sizes))]
        last_end = max((end for end in round_ends if 0 < end <= whole), default=whole)
        has_short_rest = whole - last_end < self.loader.least_batches
        is_cut = last_end == round_ends[-1] or (has_short_rest and self.loader.shuffles)
        return last_end if is_cut else whole

    def skipped_batches(self) -> int:
        """Return where the current round begins in the epoch's passes, of which each counts as a whole one."""
        whole = self.loader.batches
        skipped = 0
        for size in self.sizes[: self.part]:
            skipped += size
            rest_of_pass = -skipped % whole
            if rest_of_pass < self.loader.least_batches:
                skipped += rest_of_pass
        return skipped


@dataclass(frozen=True, kw_only=True, slots=True)
class Pace:
    """A run as one site sees it. `pooled_examples` is 0 in round 1, whose sum first shows that number."""

    train: Train
    rounds: int
    loader: Loader
    pooled_examples: int

    def plan(self, round: int) -> EpochPlan:
        """Return the plan of the round's epoch. If the round has several epochs, each has that plan."""
        per_epoch = self.train.rounds_per_epoch(self.rounds)
        part = (round - 1) % per_epoch
        first_round = round - part
        sizes = [self._batches_in(number) for number in range(first_round, first_round + per_epoch)]
        if not self.pooled_examples and per_epoch > 1:  # little data will lower the rounds, and shorten the schedule
            sizes = sizes[: max(2, part + 1, self.train.first_passes * self.loader.batches // sizes[0])]
        return EpochPlan(self.loader, _with_whole_first_pass(sizes, self.loader), part)

    def _batches_in(self, round: int) -> int:
        loader = self.loader
        if not self.train.has_pace:
            sizes = {"examples": loader.examples, "batch_size": loader.batch_size, "rounds": self.rounds}
            return loader.batches * passes_per_epoch(**sizes, pooled_examples=self.pooled_examples, round=round)

        per_epoch = self.train.rounds_per_epoch(self.rounds)
        least = loader.least_batches if per_epoch > 1 else loader.batches
        first = least if per_epoch > 1 else self.train.first_passes * loader.batches
        if round == 1:
            return first

        pooled_examples = self.pooled_examples or self.train.first_passes * loader.examples
        passes = min(_pooled_passes(loader.examples, pooled_examples, loader.batch_size), Fraction(MAX_PASSES))
        mean = passes * loader.batches / per_epoch
        evening_rounds = per_epoch if per_epoch > 1 else max(self.rounds, round)  # these make up for the first
        if round <= evening_rounds:
            mean = (mean * evening_rounds - first) / (evening_rounds - 1)
        unit = loader.batches if mean >= loader.batches and not loader.shuffles else 1
        return max(least, unit * _share_of_round(mean / unit, round))


def rounded_examples(examples: int) -> int:
    """Round down by less than a ninth: 1,000 becomes 960."""
    dropped_bits = max(0, examples.bit_length() - EXAMPLE_BITS)
    return examples >> dropped_bits << dropped_bits


def passes_per_epoch(*, examples: int, pooled_examples: int, batch_size: int, round: int, rounds: int) -> int:
    """Return a site's passes in each epoch of a run without `train.has_pace`, as release 0.5.0 starts them.

    For example, a site with a quarter of the data has 1, 5 and 6 passes in a run of three rounds.
    """
    if round == 1 or pooled_examples <= examples:
        return 1

    rounds = max(rounds, round)
    mean_passes = (rounds * _pooled_passes(examples, pooled_examples, batch_size) - 1) / (rounds - 1)
    if round > _FULL_ROUNDS:
        mean_passes /= 2
    return max(1, min(_share_of_round(mean_passes, round), MAX_PASSES))


def _pooled_passes(examples: int, pooled_examples: int, batch_size: int) -> Fraction:
    """Return the passes with which a site gets ahead of a pooled epoch neither in examples nor in steps."""
    by_examples = Fraction(pooled_examples, examples)
    by_steps = Fraction(math.ceil(pooled_examples / batch_size), math.ceil(examples / batch_size))
    return min(by_examples, by_steps)


def _share_of_round(mean: Fraction, round: int) -> int:
    """Return whole numbers for the rounds from 2 on, whose sum follows their mean."""
    return math.floor((round - 1) * mean) - math.floor((round - 2) * mean)


def _with_whole_first_pass(sizes: list[int], loader: Loader) -> tuple[int, ...]:
    """Let the first pass end with a round, if its rest would be too short for the next one.

    That pass is never cut: it is the script's own epoch, and has every row.
    """
    least = loader.least_batches
    whole = loader.batches
    if sum(sizes) >= whole and not any(0 < whole - done < least for done in accumulate(sizes)):
        return tuple(sizes)

    first = sizes[0] if len(sizes) > 1 and whole - sizes[0] >= least else whole
    rounds = len(sizes) - 1
    own_batches = whole - first
    further_batches = max(0, sum(sizes) - whole)
    fair_share = round(rounds * own_batches / max(1, own_batches + further_batches))
    own_rounds = min(max(fair_share, rounds - further_batches // least, 1), own_batches // least, rounds)
    further_rounds = rounds - own_rounds
    return (
        first,
        *_parts(own_batches, own_rounds),
        *_parts(max(further_batches, further_rounds * least), further_rounds),
    )


def _parts(batches: int, rounds: int) -> list[int]:
    return [(batches + part) // rounds for part in range(rounds)]
