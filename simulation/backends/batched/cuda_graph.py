"""Records GPU work as CUDA graphs, which avoids waiting for Python between small kernels."""

from __future__ import annotations

from collections.abc import Callable, Generator
from contextlib import contextmanager
from functools import cache

import torch

DEVICES = frozenset({"cuda"})
FIRST = 2  # number of normal runs before recording, in which libraries and optimizers initialize


def replays(device: torch.device) -> bool:
    """Whether recording is useful on this device."""
    return device.type in DEVICES


class GraphedWork:
    """Work that is replayed as one CUDA graph from the third call on.

    It has no arguments and no result, and uses the same tensors each time. It must not read tensor values in Python or
    create tensors from Python numbers. If recording fails, the work runs normally each time.
    """

    def __init__(self, work: Callable[[], None]) -> None:
        self._work = work
        self._times = 0
        self._replay: Callable[[], None] | None = None

    def __call__(self) -> None:
        if self._times == FIRST:
            try:
                self._replay = record(self._work)
            except RuntimeError:  # CUDA's "operation not permitted when stream is capturing"
                self._replay = self._work
        self._times += 1
        if self._replay is not None:
            self._replay()
            return
        with _beside():
            self._work()


def record(work: Callable[[], None]) -> Callable[[], None]:
    """Record the work as a CUDA graph, without running it."""
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph, stream=_stream()):
        work()
    return graph.replay


@contextmanager
def _beside() -> Generator[None]:
    """Use the recording stream, so that libraries create their per-stream state there."""
    if not torch.cuda.is_available():
        yield
        return
    usual = torch.cuda.current_stream()
    own = _stream()
    own.wait_stream(usual)
    with torch.cuda.stream(own):
        yield
    usual.wait_stream(own)


@cache
def _stream() -> torch.cuda.Stream:
    return torch.cuda.Stream()
