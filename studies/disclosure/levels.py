"""Which level of a variable is merged or suppressed together with a rare one."""

from typing import NamedTuple

from torch import Tensor

from .cells import Counts

# C = levels


class Levels(NamedTuple):
    """The levels of a variable, as three (C,) masks.

    Attributes:
        has_people: Whether anyone has the level.
        is_rare: Whether it must be merged or suppressed.
        is_common: Whether it has enough people with each outcome, or in each group.
    """

    has_people: Tensor
    is_rare: Tensor
    is_common: Tensor

    @classmethod
    def of(cls, counts: Counts) -> Levels:
        """Return the levels with these (C,) counts, or (C, outcomes). A level is rare if any of its cells is small."""
        level_count = len(counts.total)
        has_people = (counts.people > 0).reshape(level_count, -1)
        is_rare = counts.small().reshape(level_count, -1).any(1)
        return cls(has_people.any(1), is_rare, is_common=has_people.all(1) & ~is_rare)

    def partners(self) -> dict[int, int]:
        """Return the level that each rare level is merged or suppressed with: the next common one, or else the last.

        The rule only depends on the order, so that all results agree. If a table suppressed a level with one partner,
        and a model merged it with another, subtraction would reveal it. Without a common level, any other will do.
        """
        rare = _indices(self.is_rare)
        candidates = _indices(self.is_common & ~self.is_rare) or _indices(self.has_people & ~self.is_rare) or rare[-1:]
        return {
            level: next((other for other in candidates if other > level), candidates[-1])
            for level in rare
            if level not in candidates
        }

    def with_partners(self) -> Tensor:
        """Return a mask of the rare levels and their `partners`."""
        marked = self.is_rare.clone()
        marked[[*self.partners().values()]] = True
        return marked


def _indices(mask: Tensor) -> list[int]:
    return mask.nonzero()[:, 0].tolist()
