"""Records GPU work as CUDA graphs, which avoids waiting for Python between small kernels."""

from __future__ import annotations

from collections.abc import Callable, Generator
from contextlib import contextmanager
from functools import cache

import torch

DEVICES = frozenset({"cuda"})
WARM_UP_CALLS = 2  # number of normal runs before recording, in which libraries and optimizers initialize


def replays(device: torch.device) -> bool:
    """Return whether work on this device is recorded as CUDA graphs and replayed."""
    return device.type in DEVICES


class GraphedWork:
    """Work that is replayed as one CUDA graph from the third call on.

    It has no arguments and no result, and uses the same tensors each time. It must not read tensor values in Python or
    create tensors from Python numbers. If recording fails, the work runs normally each time.
    """

    def __init__(self, work: Callable[[], None]) -> None:
        self._work = work
        self._calls = 0
        self._replay: Callable[[], None] | None = None

    def __call__(self) -> None:
        """Run the work: normally during the warm-up calls, then by replaying its graph."""
        if self._calls == WARM_UP_CALLS:
            try:
                self._replay = record(self._work)
            except RuntimeError:  # CUDA's "operation not permitted when stream is capturing"
                self._replay = self._work
        self._calls += 1

        if self._replay is not None:
            self._replay()
            return
        with _on_recording_stream():
            self._work()


def record(work: Callable[[], None]) -> Callable[[], None]:
    """Record the work as a CUDA graph without running it, and return a function that replays it."""
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph, stream=_recording_stream()):
        work()
    return graph.replay


@contextmanager
def _on_recording_stream() -> Generator[None]:
    """Run the block on the recording stream, so that libraries create their per-stream state there."""
    if not torch.cuda.is_available():
        yield
        return
    caller_stream = torch.cuda.current_stream()
    recording_stream = _recording_stream()
    recording_stream.wait_stream(caller_stream)
    with torch.cuda.stream(recording_stream):
        yield
    caller_stream.wait_stream(recording_stream)


@cache
def _recording_stream() -> torch.cuda.Stream:
    return torch.cuda.Stream()
