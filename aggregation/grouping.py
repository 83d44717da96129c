"""Groups of clients that are summed separately, so that robust rules can compare sums of masked updates.

A client's group is drawn once and never changes: otherwise, differences between sums could reveal individual updates.
"""

import random
from collections import Counter
from collections.abc import Iterable, Mapping

from murmur.protocol.recipe import Recipe

from .selection import select


def assign_groups(ids: Iterable[str], known: Mapping[str, int], groups: int, seed: int) -> dict[str, int]:
    """Return the group of each available client, numbered from 1. A client without one joins the smallest group.

    The smallest group is the one with the fewest available clients, so that new clients replace those that left. The
    same arguments give the same result on any machine.

    Args:
        ids: The available clients.
        known: The groups of all clients that already have one.
        groups: The number of groups.
        seed: Determines the order of the new clients, and breaks ties between groups.
    """
    available = sorted(set(ids))
    placed = {name: known[name] for name in available if name in known}
    sizes = Counter(placed.values())
    group_numbers = range(1, groups + 1)

    newcomers = [name for name in available if name not in known]
    rng = random.Random(f"{seed}/groups")
    rng.shuffle(newcomers)
    for name in newcomers:
        smallest_size = min(sizes[group] for group in group_numbers)
        placed[name] = rng.choice([group for group in group_numbers if sizes[group] == smallest_size])
        sizes[placed[name]] += 1
    return placed


def draw_cohort(placed: Mapping[str, int], recipe: Recipe, *, round: int, attempt: int) -> dict[str, int]:
    """Select `cohort.size` clients, or all if it is 0, spread as evenly as possible; return each with its group.

    `placed` has the group of each available client. A group with fewer members than one sum needs
    skips the attempt. Within a group, the draw is uniform and depends only on the seed, round and attempt.
    """
    sizes = {group: size for group, size in Counter(placed.values()).items() if size >= recipe.min_updates_per_sum}
    available = sum(sizes.values())

    # Give each seat to the group with the fewest seats that still has members left; ties go to the lowest number.
    seats = Counter[int]()
    for _ in range(min(recipe.cohort.size or available, available)):
        open_groups = [group for group in sizes if seats[group] < sizes[group]]
        seats[min(open_groups, key=lambda group: (seats[group], group))] += 1

    cohort: dict[str, int] = {}
    for group, count in seats.items():
        members = [name for name in placed if placed[name] == group]
        selected = select(members, count, seed=recipe.seed, round=round, attempt=attempt)
        cohort |= dict.fromkeys(selected, group)
    return dict(sorted(cohort.items()))
