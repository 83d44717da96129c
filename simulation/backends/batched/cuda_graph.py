"""Records GPU work as CUDA graphs, which avoids waiting for Python between small kernels."""

from __future__ import annotations

from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from functools import cache
from weakref import WeakMethod

import torch

WARM_UP_CALLS = 2  # number of normal runs before recording, in which libraries and optimizers initialize


def replays(device: torch.device) -> bool:
    """Return whether work on this device is recorded as CUDA graphs and replayed."""
    return device.type == "cuda"


class GraphedWork:
    """A method that is replayed as one CUDA graph from the third call on.

    It has no arguments and no result, and uses the same tensors each time. It must not read tensor values in Python or
    create tensors from Python numbers. If recording fails, the method runs normally each time.
    """

    def __init__(self, method: Callable[[], None], device: torch.device) -> None:
        # The method's object holds this one. In a cycle, their GPU memory would wait for the garbage collector.
        self._method = WeakMethod(method)
        self._device = device
        self._calls = 0
        self._replay: Callable[[], None] | None = None

    def __call__(self) -> None:
        """Run the work: normally during the warm-up calls, then by replaying its graph."""
        work = self._method()
        assert work is not None, "only the method's object calls this"
        self._calls += 1

        # A graph records only the kernels of the current device, and the caller may have selected another one.
        with torch.cuda.device(self._device):
            if self._calls <= WARM_UP_CALLS:
                with _on_recording_stream():
                    return work()

            if self._calls == WARM_UP_CALLS + 1:
                # CUDA may say "operation not permitted when stream is capturing".
                with _on_recording_stream(), suppress(RuntimeError):
                    self._replay = record(work)
            return self._replay() if self._replay else work()


def record(work: Callable[[], None]) -> Callable[[], None]:
    """Record the work as a CUDA graph on the current stream without running it. Return a function that replays it."""
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph, stream=torch.cuda.current_stream()):
        work()
    return graph.replay


@contextmanager
def _on_recording_stream() -> Generator[None]:
    """Run the block on the recording stream, so that libraries create their per-stream state there."""
    caller_stream = torch.cuda.current_stream()
    recording_stream = _recording_stream(torch.cuda.current_device())
    recording_stream.wait_stream(caller_stream)
    with torch.cuda.stream(recording_stream):
        yield
    caller_stream.wait_stream(recording_stream)


@cache
def _recording_stream(device_index: int) -> torch.cuda.Stream:
    return torch.cuda.Stream(torch.device("cuda", device_index))
