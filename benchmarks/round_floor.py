"""CPU time of a real round with 25 million parameters and four clients, compared with the least that it needs.

The round is the plain one of `benchmarks.versus_flower`. Its floor is the CPU time of bare Python code that moves,
hashes and stores the same bytes. The clients' steps of SGD are measured apart, in plain PyTorch.
"""

import hashlib
import os
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import torch
from safetensors.numpy import save

from . import report
from .federation import cpu_s_of, descendants, round_times, wait_for_round
from .raw import PIECE_BYTES, RawServer
from .report import Figure, median
from .transfer import raw_upload
from .versus import work
from .versus_flower import CLIENTS, WIDTHS, Weights, first_weights, murmur_run

ROUNDS = 5  # the first one is not measured
REPEATS = 3  # of each part of the floor, before the run and again after it

# How often a round needs each part, for a file of the model's size.
TIMES_PER_ROUND = {
    "transfer": 2 * CLIENTS,  # each download and upload; the receiver hashes the file and writes it to disk
    "store": CLIENTS + 1,  # each update and the new version are hashed and written to disk where they are made
    "read": 2 * CLIENTS + 1,  # each trainer reads the version; the sum reads it too, and each update
}


def main() -> None:
    options = report.options("round_floor", __doc__).parse_args()
    os.environ |= {"BENCH_WIDTHS": WIDTHS["tiny" if options.quick else "25m"], "BENCH_MASKED": "0"}
    torch.set_num_threads(1)
    first = first_weights()

    with tempfile.TemporaryDirectory(dir=options.dir) as name:
        folder = Path(name)
        samples = _measure_parts(folder, first)
        round_s, cpu_s_by_role = _measure_round(folder, first, rounds=2 if options.quick else ROUNDS)
        samples += _measure_parts(folder, first)

    part_s = {part: median([sample[part] for sample in samples]) for part in samples[0]}
    floor_s_by_part = {part: times * part_s[part] for part, times in TIMES_PER_ROUND.items()}
    floor_s = sum(floor_s_by_part.values())
    training_s = CLIENTS * part_s["training"]
    cpu_s = sum(cpu_s_by_role.values())

    figures = [
        Figure(name="round_vs_floor", value=cpu_s / floor_s, unit="x the floor"),
        Figure(name="rest_vs_floor", value=(cpu_s - training_s) / floor_s, unit="x the floor", note="without training"),
        Figure(name="round_cpu", value=cpu_s, unit="s"),
        *(Figure(name=f"{role}_cpu", value=seconds, unit="s") for role, seconds in cpu_s_by_role.items()),
        Figure(name="floor_cpu", value=floor_s, unit="s"),
        *(Figure(name=f"floor_{part}_cpu", value=seconds, unit="s") for part, seconds in floor_s_by_part.items()),
        Figure(name="training_cpu", value=training_s, unit="s"),
        Figure(name="round", value=round_s, unit="s"),
    ]
    report.print_report(report.document(figures, folder=Path(options.dir), quick=options.quick), options.form)


def _measure_round(folder: Path, first: Weights, rounds: int) -> tuple[float, dict[str, float]]:
    """Return the seconds between versions, and the CPU seconds that each kind of process needs in a round."""
    with murmur_run(folder, first, rounds) as (coordinator, run):
        wait_for_round(coordinator, run, 1)
        before = _cpu_s_by_role(coordinator.pid)
        wait_for_round(coordinator, run, rounds)
        after = _cpu_s_by_role(coordinator.pid)
        round_s = median(round_times(coordinator, run))
    return round_s, {role: (after[role] - before[role]) / (rounds - 1) for role in after}


def _cpu_s_by_role(coordinator: int) -> dict[str, float]:
    """Return the CPU seconds so far of the coordinator with this process id, of the agents, and of their children."""
    aggregation = set(descendants(coordinator))
    sites = set(descendants(os.getpid())) - aggregation - {coordinator}
    trainers = {trainer for pid in sites for trainer in descendants(pid)}
    pids_by_role = {
        "trainers": trainers,
        "agents": sites - trainers,
        "coordinator": {coordinator},
        "aggregation": aggregation,
    }
    return {role: sum(map(cpu_s_of, pids)) for role, pids in pids_by_role.items()}


def _measure_parts(folder: Path, first: Weights) -> list[dict[str, float]]:
    """Return the CPU seconds of each part of the floor and of one client's training, several times."""
    content = save(first)
    model = folder / "floor.safetensors"
    model.write_bytes(content)

    with RawServer(folder) as server:
        parts: dict[str, Callable[[], object]] = {
            "transfer": partial(raw_upload, server, model, len(content), hashlib.sha256(content).hexdigest()),
            "store": partial(_store, content, folder),
            "read": partial(_read, model),
            "training": _make_training(),
        }
        return [{name: _cpu_s(part, server) for name, part in parts.items()} for _ in range(REPEATS)]


def _cpu_s(part: Callable[[], object], server: RawServer) -> float:
    began = time.process_time() + cpu_s_of(server.pid)
    part()
    return time.process_time() + cpu_s_of(server.pid) - began


def _store(content: bytes, folder: Path) -> None:
    hashlib.sha256(content)
    with tempfile.NamedTemporaryFile(dir=folder) as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())


def _read(path: Path) -> None:
    piece = bytearray(PIECE_BYTES)
    with path.open("rb", buffering=0) as file:
        while file.readinto(piece):
            pass


def _make_training() -> Callable[[], None]:
    """Return a function that takes a client's steps of SGD, with a model that is already in memory."""
    model = work.net()
    inputs, targets = work.rows(0)

    def train() -> None:
        for _ in range(work.STEPS):
            model.zero_grad()
            work.Task.criterion(model(inputs), targets).backward()
            with torch.no_grad():
                for weight in model.parameters():
                    assert weight.grad is not None
                    weight.sub_(weight.grad, alpha=work.LR)

    return train


if __name__ == "__main__":
    main()
