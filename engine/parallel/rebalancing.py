"""Rebalances pipeline stages between rounds, based on measured times.

Initially, a chain of layers is divided by weights and operations (`splitting`), which is inaccurate for layers with
loops or limited by memory speed. After a round, the actual times are known.
"""

import itertools
from collections import defaultdict
from collections.abc import Generator, Mapping, Sequence
from contextlib import contextmanager
from statistics import median
from time import perf_counter
from typing import Any

import torch
from torch import nn

from .splitting import balanced_cuts

UNBALANCED = 1.25  # a stage that takes this many times the mean delays the others
# New cuts must reduce the longest stage's time to this share, because the model must be distributed again.
REQUIRED_SHARE = 0.9
NOISE_FLOOR_S = 1e-3  # if the longest stage takes less per micro-batch, differences are noise
MAX_MEASUREMENTS = 256  # per median


def find_better_cuts(costs: Sequence[float], cuts: Sequence[int]) -> list[int] | None:
    """Return better cuts for a chain of layers, or None if it is balanced or can't be improved much.

    Args:
        costs: The seconds that each layer takes.
        cuts: The index of each stage's first layer, followed by the number of layers.
    """
    stage_seconds = _stage_seconds(costs, cuts)
    longest_s = max(stage_seconds)
    if longest_s < NOISE_FLOOR_S or longest_s * len(stage_seconds) <= UNBALANCED * sum(stage_seconds):
        return None

    new_cuts = balanced_cuts(costs, len(stage_seconds))
    new_longest_s = max(_stage_seconds(costs, new_cuts))
    return new_cuts if new_longest_s <= REQUIRED_SHARE * longest_s else None


def _stage_seconds(costs: Sequence[float], cuts: Sequence[int]) -> list[float]:
    return [sum(costs[start:end]) for start, end in itertools.pairwise(cuts)]


class Stopwatch:
    """Measures passes by name on their device. Only reading the times waits for the device."""

    def __init__(self, device: torch.device) -> None:
        self._on_gpu = device.type == "cuda"
        self._spans: defaultdict[object, list[tuple[Any, Any]]] = defaultdict(list)

    @contextmanager
    def span(self, name: object) -> Generator[None]:
        """Measure the enclosed block under a name."""
        start = self._now()
        yield
        self._add(name, start)

    def watch(self, name: object, layer: nn.Module) -> None:
        """Measure all of a layer's forward passes that will be differentiated."""
        starts: list[Any] = []  # the start of the pass in progress, if it is measured

        def start_pass(*_: Any) -> None:
            starts[:] = [self._now()] if torch.is_grad_enabled() else []

        def end_pass(*_: Any) -> None:
            if starts:
                self._add(name, starts.pop())

        layer.register_forward_pre_hook(start_pass)
        layer.register_forward_hook(end_pass)

    def forget(self) -> None:
        self._spans.clear()

    def medians(self) -> dict[object, float]:
        """Return the median seconds by name. Medians are insensitive to a slow first pass."""
        if self._on_gpu:
            torch.cuda.synchronize()
        return {name: median(self._seconds_between(*span) for span in spans) for name, spans in self._spans.items()}

    def _add(self, name: object, start: Any) -> None:
        if len(self._spans[name]) < MAX_MEASUREMENTS:
            self._spans[name].append((start, self._now()))

    def _now(self) -> Any:
        """Return the clock's time on a CPU, or a recorded event on a GPU."""
        if not self._on_gpu:
            return perf_counter()
        event = torch.cuda.Event(enable_timing=True)
        event.record()
        return event

    def _seconds_between(self, start: Any, end: Any) -> float:
        return start.elapsed_time(end) / 1000 if self._on_gpu else end - start


def layer_costs(medians: Mapping[object, float], cuts: Sequence[int]) -> list[float]:
    """Return the seconds of each layer's forward and backward passes, with 0 for layers on other processes.

    A stage's total time is divided among its layers in proportion to their forward passes, because backward passes
    within a chain can't be measured separately.

    Args:
        medians: Measured seconds, under ("layer", index) for a layer's forward pass and under (kind of pass, stage)
            for the passes of a whole stage.
        cuts: The index of each stage's first layer, followed by the number of layers.
    """
    costs = [0.0] * cuts[-1]
    for stage, (start, end) in enumerate(itertools.pairwise(cuts)):
        forward_seconds = [medians.get(("layer", layer), 0.0) for layer in range(start, end)]
        stage_s = sum(medians.get((kind, stage), 0.0) for kind in ("forward", "backward", "weights"))
        stage_forward_s = sum(forward_seconds)
        for layer, forward_s in enumerate(forward_seconds, start):
            costs[layer] = stage_s * forward_s / stage_forward_s if stage_forward_s else 0.0
    return costs
