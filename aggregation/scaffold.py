"""SCAFFOLD at the server: the model takes the step of FedAvg, and the shared control variate c follows the sites' own.

c is part of the version (`control_variates.py`), so the server's step adds the mean of its changes like any other.
Under masks, sites don't send theirs, and the server derives that mean (`engine/local/scaffold_one_sum.py`).

Source: Karimireddy et al. 2020, "SCAFFOLD: Stochastic Controlled Averaging for Federated Learning", algorithm 1,
arXiv:1910.06378.
"""

from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np

from murmur.protocol.controls import CONTROL, controls
from murmur.protocol.messages import INVERSE_STEPS, LOCAL_STEPS
from murmur.protocol.metrics import Totals
from murmur.protocol.recipes.rounds import Strategy
from murmur.protocol.tensors import Layout

from .piece_files import PieceReader
from .pieces import Piece

Array = np.ndarray[Any, Any]


def steps_of_round(metrics: Totals) -> float:
    """Return by how many steps to multiply the mean of updates that were sent per step.

    That is the sites' mean, up to a limit. A site of 2 steps among others of 100 would count as if it had gone on in
    the same direction, far beyond its optimum. At twice the harmonic mean, the model moves twice as far as some mean
    of the sites' real updates, which is the most that can't diverge on a quadratic loss.
    """
    weighted_steps, weight = metrics.get(LOCAL_STEPS, (0.0, 0.0))
    weight_per_step, _ = metrics.get(INVERSE_STEPS, (0.0, 0.0))
    if weight <= 0 or weight_per_step <= 0:
        return 0.0
    return min(weighted_steps / weight, 2 * weight / weight_per_step)


def share_of_population(strategy: Strategy, *, summed: int, weight: float) -> float:
    """Return the share of all clients that a round has summed, |S| / N in the paper.

    If the total weight of all clients is known, it is the share of that, so c stays the weighted mean of all c_i.

    Args:
        strategy: Its `population` is N; 0 means that all clients take part.
        summed: |S|, the number of updates in the mean.
        weight: The sum of their weights.
    """
    if not strategy.population:
        return 1.0
    share = weight / strategy.population_weight if strategy.population_weight else summed / strategy.population
    return min(1.0, share)


def with_derived_controls(
    mean: Iterator[Piece], version: Path, layout: Layout, *, distance: float, share: float
) -> Iterator[Piece]:
    """Yield the changes of the model and of the control variates that follow from the sites' one sum.

    Args:
        mean: The pieces of that sum. For a parameter, it is the mean of update / (steps * learning rate).
        version: The file of the version that the round started from.
        layout: Its layout.
        distance: `steps_of_round` times the learning rate.
        share: The round's `share_of_population`.
    """
    names = {spec.name for spec in controls(layout)}
    with ExitStack() as files:
        old = PieceReader(files, version, layout)
        for piece in mean:
            name = CONTROL + piece.name
            if name not in names:
                yield piece
                continue

            shared = old.read(name, piece.first, len(piece.values)).reshape(-1)
            yield Piece(name, piece.first, share * (-piece.values - shared))
            yield Piece(piece.name, piece.first, distance * piece.values)


def scale_controls(mean: Mapping[str, Array], layout: Layout, share: float) -> None:
    """Multiply the mean change of the control variates by the round's share, in place. `mean` may have pieces."""
    for name, values in mean.items():
        if name.startswith(CONTROL) and name in layout.buffers:
            values[...] *= share
