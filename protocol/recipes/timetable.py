"""How the rounds of a run map to its epochs."""

import math
from typing import NamedTuple

from pydantic import Field

from .base import Section

FEWEST_ROUNDS = 2  # of a divided epoch, however little data there is
SETTLING_ROUNDS = 4  # after which a round's loss no longer falls fast, unless its site drifts


class Place(NamedTuple):
    """Where a round lies. `part` counts the rounds of its epoch from 0."""

    ended_epochs: int
    part: int
    ends_epoch: bool

    @property
    def is_divided(self) -> bool:
        return self.part > 0 or not self.ends_epoch


class Timetable(Section):
    """How `auto` spreads epochs over rounds. Only Murmur writes it."""

    rounds_per_epoch: int = Field(default=1, ge=1, le=1_000_000, description="Rounds into which each epoch is divided")
    is_final: bool = Field(default=True, description="False until the sites have counted; little data may need fewer")
    own_statistics_rounds: int = Field(
        default=0, ge=0, description="The first rounds, in which BatchNorm has each batch's statistics; 0 for all"
    )
    divided_rounds: int = Field(
        default=0, ge=0, description="After so many rounds, each is the next whole epoch; 0 if that never happens"
    )

    @property
    def may_get_fewer_rounds(self) -> bool:
        return not self.is_final and self.rounds_per_epoch > FEWEST_ROUNDS

    @property
    def rounds_per_further_epoch(self) -> int:
        return 1 if self.divided_rounds else self.rounds_per_epoch

    def place(self, round: int) -> Place:
        if 0 < self.divided_rounds < round:
            return Place(self.epochs_in(round - 1), part=0, ends_epoch=True)
        ended_epochs, part = divmod(round - 1, self.rounds_per_epoch)
        return Place(ended_epochs, part, ends_epoch=part + 1 == self.rounds_per_epoch)

    def needs_full_round(self, round: int) -> bool:
        """Return whether a site must train on enough rows, which a script that counts its steps may not do."""
        return self.place(round).is_divided or self.divided_rounds > 0

    def shares_statistics(self, round: int) -> bool:
        """Return whether BatchNorm trains with the shared statistics. Further rounds of a finished run do."""
        return 0 < self.own_statistics_rounds < round

    def checks_drift(self, round: int) -> bool:
        """Return whether the sites say if they drift. Earlier, all losses fall fast; later, the rate may be 0."""
        half = self.own_statistics_rounds
        return half >= SETTLING_ROUNDS and round == half + half // 2

    def epochs_in(self, rounds: int) -> int:
        """Return how many epochs the first `rounds` begin."""
        divided_rounds = min(rounds, self.divided_rounds or rounds)
        return math.ceil(divided_rounds / self.rounds_per_epoch) + rounds - divided_rounds
