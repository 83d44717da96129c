"""How much a site trains in each round of `auto`.

In each epoch, a site takes as many steps as pooled training would. So it passes over its data several times, and the
last pass may be partial. If an epoch has several rounds, they share its batches:

    a site with 40 % of the data    passes  |---------------|---------------|-------|
    and five rounds in an epoch     rounds  |-------|-------|-------|-------|-------|

Every round has all of a site's rows, or at least `LEAST_ROWS` different ones, so that no sum is about a few people.
"""

import math
from bisect import bisect_right
from dataclasses import dataclass, replace
from itertools import accumulate

MAX_PASSES = 20  # in one epoch
LEAST_ROWS = 1000
EXAMPLE_BITS = 4  # significant ones of the pooled examples


@dataclass(frozen=True, kw_only=True, slots=True)
class Loader:
    """A site's training data, as one of its processes reads it.

    Attributes:
        examples: Those of the whole site.
        batches: Those of one pass.
        batch_size: The examples in a batch of all processes together, or 1 if they are unknown.
        accumulated: With more than 1, it counts a trainer's optimizer steps as its batches.
        drops_last: Whether a pass leaves out its last batch if that is not full.
        shuffles: Whether each pass has its own order.
        continues: Whether, without that, an epoch's further passes can begin where those of the one before have ended.
    """

    examples: int
    batches: int
    batch_size: int
    accumulated: int = 1
    drops_last: bool = False
    shuffles: bool = True
    continues: bool = False

    @property
    def least_batches(self) -> int:
        """The fewest batches of one pass that a round may have."""
        if self.has_even_batches:
            size = self.batch_size * self.accumulated
            is_last_full = self.examples % size == 0 or (self.drops_last and self.accumulated == 1)
        else:
            size = max(1, self.examples // self.batches)
            is_last_full = False
        return min(self.batches, math.ceil(LEAST_ROWS / size) + (not is_last_full))  # the last may have a single row

    @property
    def has_even_batches(self) -> bool:
        """Whether its batch size explains the number of its batches."""
        return self._even_batches(self.examples) == self.batches

    def batches_of(self, examples: int) -> int:
        """Return the batches that it would have with so many examples."""
        if self.has_even_batches:
            return self._even_batches(examples)
        return round(self.batches * examples / max(1, self.examples))

    def _even_batches(self, examples: int) -> int:
        batches = examples // self.batch_size if self.drops_last else math.ceil(examples / self.batch_size)
        return math.ceil(batches / self.accumulated)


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
    def length(self) -> int:
        return sum(self.sizes)

    @property
    def start(self) -> int:
        """The batches before the current round."""
        return sum(self.sizes[: self.part])

    @property
    def later_sizes(self) -> tuple[int, ...]:
        return self.sizes[self.part + 1 :]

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

    def pass_at(self, position: int, epoch: int) -> tuple[int, int, int]:
        """Return the pass that follows so many batches of an epoch: its number, and the range of its unread batches."""
        whole = self.loader.batches
        if not self.loader.shuffles:
            if position < whole:
                return 0, position, min(whole, self.length)
            further = self.length - whole
            number, first = divmod(epoch * further % whole + position - whole, whole)
            return 1 + number, first, min(whole, first + self.length - position)

        round_ends = [*accumulate(self.sizes)]
        number = 0
        start = 0
        while True:
            part = bisect_right(round_ends, start)
            length = replace(self, part=part).pass_length(due=round_ends[part] - start)
            if position < start + length:
                return number, position - start, length
            number += 1
            start += length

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


@dataclass(frozen=True, slots=True)
class Pace:
    """What decides the length of a run's epochs at all sites.

    Attributes:
        pooled_examples: 0 if they are unknown.
        is_final: False while `rounds_per_epoch` is only a limit, because no site has reported its script's epochs.
    """

    pooled_examples: int
    rounds_per_epoch: int = 1
    is_final: bool = True

    def with_most_rounds(self, rounds_per_epoch: int | None) -> Pace:
        """Return the pace that a script can expect if it knows how many rounds its epochs will want."""
        if self.is_final or rounds_per_epoch is None:
            return self
        return replace(self, rounds_per_epoch=min(self.rounds_per_epoch, rounds_per_epoch))

    def plan(self, loader: Loader, part: int = 0) -> EpochPlan:
        """Return the plan of each epoch, with the round at this place in it as the current one."""
        rounds = self.rounds_per_epoch
        whole = loader.batches
        fewest = max(whole, rounds * loader.least_batches)
        length = max(fewest, min(loader.batches_of(self.pooled_examples), MAX_PASSES * whole))
        if loader.shuffles or loader.continues:
            return EpochPlan(loader, _with_whole_first_pass(_parts(length, rounds), loader), part)

        # A partial pass would always favor the first rows.
        passes = max(round(length / whole), math.ceil(fewest / whole))
        return EpochPlan(loader, tuple(_parts(passes * whole, rounds)), part)


def rounded_examples(examples: int) -> int:
    """Round down by less than a ninth: 1,000 becomes 960."""
    dropped_bits = max(0, examples.bit_length() - EXAMPLE_BITS)
    return examples >> dropped_bits << dropped_bits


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
