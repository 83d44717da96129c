"""When a run ends early."""

import pytest

from murmur.rounds.early_stop import why_stop


@pytest.mark.parametrize(
    ("metric", "patience", "values", "ends"),
    [
        ("loss", 2, [3, 2, 2.5, 2.1], True),
        ("loss", 2, [3, 2, 2.5, 1.9], False),
        ("loss", 3, [3, 2, 2.5, 2.1], False),
        ("auc", 2, [0.5, 0.8, 0.7, 0.8], True),  # equal is no improvement
        ("auc", 2, [0.5, 0.6, 0.7, 0.8], False),
        ("loss", 0, [1, 2, 3, 4], False),
        ("loss", 1, [], False),
    ],
)
def test_it_ends_after_rounds_without_improvement(metric: str, patience: int, values: list[float], ends: bool) -> None:
    assert bool(why_stop(metric, patience, [*enumerate(values)])) is ends
