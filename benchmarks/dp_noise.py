"""DP-SGD's noise for one step of ResNet-50, compared in the same run with drawing it by NumPy and torch on the host."""

import math
import os
import time
from collections.abc import Callable
from functools import partial

import torch
from torch import Tensor

from murmur.engine.compute.randomness import SecureRandom
from murmur.engine.training.noise import GPU_CHUNK, GaussianNoise

from .report import Figure, median

PARAMETERS = 25_600_000
BASELINE_CHUNK = 1 << 18  # elements
RUNS = 5

Work = Callable[[], object]


def measure(*, quick: bool) -> list[Figure]:
    """CPU time of the noise on a CPU, and of the host's part of it for a GPU. With a GPU, also the whole time there."""
    parameters, runs = (GPU_CHUNK, 1) if quick else (PARAMETERS, RUNS)
    gradient_D = torch.zeros(parameters)
    baseline = partial(_add_baseline_noise, gradient_D)
    on_cpu = partial(GaussianNoise(std=1.0).add_to, gradient_D)
    host_part = partial(_fill_buffer, parameters, bytearray(8 * GPU_CHUNK))
    baseline_s, cpu_s, host_s = _median_times([baseline, on_cpu, host_part], time.process_time, runs)

    host_note = "only the keystream; without kernel launches, copies and the GPU's own time"
    figures = [
        Figure(name="noise_host", value=baseline_s / host_s, unit="x faster", at_least=4, note=host_note),
        Figure(name="noise_cpu", value=baseline_s / cpu_s, unit="x faster"),
        Figure(name="noise_baseline_ms", value=1000 * baseline_s, unit="ms"),
        Figure(name="noise_host_ms", value=1000 * host_s, unit="ms"),
        Figure(name="noise_cpu_ms", value=1000 * cpu_s, unit="ms"),
    ]
    if torch.cuda.is_available():
        figures.append(_measure_gpu(gradient_D.cuda(), runs))
    return figures


def _measure_gpu(gradient_D: Tensor, runs: int) -> Figure:
    def clock() -> float:
        torch.cuda.synchronize()
        return time.monotonic()

    baseline = partial(_add_baseline_noise, gradient_D)
    on_gpu = partial(GaussianNoise(std=1.0).add_to, gradient_D)
    baseline_s, gpu_s = _median_times([baseline, on_gpu], clock, runs)
    note = f"wall time on {torch.cuda.get_device_name()}, without overlap with a step"
    return Figure(name="noise_gpu", value=baseline_s / gpu_s, unit="x faster", at_least=4, note=note)


def _add_baseline_noise(gradient_D: Tensor) -> None:
    """Compute the same distribution from the same generator, all on the host, and copy it to the gradient's device."""
    random = SecureRandom(os.urandom(32))
    for chunk in gradient_D.split(BASELINE_CHUNK):
        pairs = (len(chunk) + 1) // 2
        uniform = torch.from_numpy((random.words(2 * pairs) + 0.5) * 2.0**-64)
        radius = uniform[:pairs].log_().mul_(-2).sqrt_()
        angle = uniform[pairs:].mul_(2 * math.pi)
        noise = torch.cat([radius * angle.cos(), radius * angle.sin()])[: len(chunk)]
        chunk.copy_(chunk.double() + noise.to(chunk.device))


def _fill_buffer(parameters: int, buffer: bytearray) -> None:
    """Make a step's keystream as for a GPU. The buffer is reused, as torch reuses pinned memory."""
    random = SecureRandom(os.urandom(32))
    for start in range(0, parameters, GPU_CHUNK):
        words = min(GPU_CHUNK, parameters - start)
        random.fill(memoryview(buffer)[: 8 * words])


def _median_times(candidates: list[Work], clock: Callable[[], float], runs: int) -> list[float]:
    """Return the median seconds of each work. They take turns, after one run each to warm up."""
    seconds: list[list[float]] = [[] for _ in candidates]
    for _ in range(1 + runs):
        for work, own_seconds in zip(candidates, seconds, strict=True):
            start_s = clock()
            work()
            own_seconds.append(clock() - start_s)
    return [median(own_seconds[1:]) for own_seconds in seconds]
