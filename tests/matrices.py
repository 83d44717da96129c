"""The marker `matrix`: CI runs a fixed selection of a test's cases, and the others are in the set `release`."""

from collections import Counter
from collections.abc import Generator, Sequence
from itertools import combinations

import pytest


def covering_cases(cases: Sequence[Sequence[str]], at_most: int | None = None) -> set[int]:
    """Return the positions of a few cases that together have each pair of values.

    With two parameters, that would take all cases, so they only have each value. With `at_most`, the selection ends
    early; for a single parameter, it then has the first cases.
    """
    size = 2 if len(cases[0]) > 2 else 1
    covered_by = [list(combinations(enumerate(case), size)) for case in cases]
    uses = Counter({values: 0 for covered in covered_by for values in covered})

    def merit(position: int) -> tuple[int, int]:
        counts = [uses[values] for values in covered_by[position]]
        return counts.count(0), -sum(counts)

    chosen: set[int] = set()
    while not all(uses.values()) and len(chosen) != at_most:
        best = max(range(len(cases)), key=merit)
        chosen.add(best)
        uses.update(covered_by[best])
    return chosen


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem() -> Generator[None, object, object]:
    items = yield
    if isinstance(items, list) and items and (marker := items[0].get_closest_marker("matrix")):
        candidates = [item for item in items if not item.get_closest_marker("release")] or items
        cases = [[repr(value) for value in item.callspec.params.values()] for item in candidates]
        chosen = covering_cases(cases, **marker.kwargs)
        for position, item in enumerate(candidates):
            if position not in chosen:
                item.add_marker("release")
    return items
