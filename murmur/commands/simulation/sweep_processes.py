"""Runs the simulations of `murmur sweep` and `murmur compare` in processes, as many as cores and memory allow."""

import os
import time
from collections.abc import Callable, Generator, Sequence
from pathlib import Path
from subprocess import Popen

from murmur.protocol.system.children import Children
from murmur.protocol.system.memory import available_bytes, peak_bytes_of
from murmur.simulation.search.points import Point, parse_output
from murmur.simulation.search.sweep import SweepResult

ASSUMED_PEAK_BYTES = 1 << 30  # memory of a simulation, until one has been measured
MEMORY_MARGIN = 1.2  # another simulation starts only if this multiple of the largest one's memory is free
POLL_INTERVAL_S = 0.2


def run_in_processes[P: Point](
    points: Sequence[P],
    *,
    command_of: Callable[[P], Sequence[str]],
    logs: Path,
    jobs: int,
    extra_path: Sequence[Path] = (),
) -> Generator[tuple[P, SweepResult]]:
    """Simulate each point in its own process, and yield it with its result when that process ends.

    At most `jobs` simulations run at a time and share the cores. One always runs; another starts only if there is
    enough free memory for the largest one so far.

    Args:
        points: What to simulate.
        command_of: Returns the arguments after `python -m` that simulate a point and print its history as JSON.
        logs: The folder for the output of the processes.
        jobs: The most simulations at a time; 0 for one per core.
        extra_path: Folders in which a simulation looks for modules that are not installed.
    """
    jobs = jobs or os.cpu_count() or 1
    waiting = list(points)
    running = dict[str, tuple[P, Popen[bytes]]]()
    largest_peak_bytes = ASSUMED_PEAK_BYTES
    parallel_jobs = min(jobs, max(1, len(points)))
    threads_per_job = max(1, (os.cpu_count() or 1) // parallel_jobs)

    with Children(logs) as children:
        while waiting or running:
            measured_bytes = [peak_bytes_of(child.pid) for _, child in running.values()]
            if largest_peak_bytes == ASSUMED_PEAK_BYTES and any(measured_bytes):
                largest_peak_bytes = 0  # the first measurement replaces the assumption
            largest_peak_bytes = max([largest_peak_bytes, *measured_bytes])

            can_start = waiting and len(running) < jobs
            if can_start and (not running or available_bytes() > MEMORY_MARGIN * largest_peak_bytes):
                point = waiting.pop(0)
                environment = {"OMP_NUM_THREADS": str(threads_per_job)}
                child = children.start(point.key, *command_of(point), environment=environment, extra_path=extra_path)
                running[point.key] = point, child
                continue

            for key, (point, child) in list(running.items()):
                if child.poll() is not None:
                    del running[key]
                    output = (logs / f"{key}.log").read_text(errors="replace")
                    yield point, parse_output(point, output)
            time.sleep(POLL_INTERVAL_S)
