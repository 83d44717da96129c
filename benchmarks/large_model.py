"""Memory of the aggregation worker and disk per round: three real agents, masks, FedAdam, and a large model."""

import resource
import sqlite3
import tempfile
import time
from contextlib import closing, suppress
from pathlib import Path

import numpy as np

from murmur.protocol.recipe import parse_recipe
from murmur.protocol.tensors import Layout, TensorSpec, map_file

from .federation import CHANGE, PATIENCE_S, descendants, federation, round_times, wait_for_round, write_constant
from .process import Coordinator
from .report import Figure
from .runs import Scale

ROUNDS = 2  # the second one reads the optimizer's state
LR = 0.01
EPS = 1e-3
CLEANUP_S = 25.0  # the coordinator deletes replaced states within this time


def measure(scale: Scale) -> list[Figure]:
    millions = 1 if scale.quick else scale.millions
    layout = Layout(tuple(TensorSpec(f"half{i}", "F32", (millions * 500, 1000)) for i in range(2)))
    strategy = {"server": "Adam", "server_lr": LR, "server_options": {"beta2": 0.99, "eps": EPS}}
    recipe = {"name": "large", "task": "bench", "rounds": ROUNDS, "metrics": [], "strategy": strategy}
    recipe |= {"secure": {"on": True}, "cohort": {"min": 3, "patience_s": PATIENCE_S, "attempts": 1}}
    with tempfile.TemporaryDirectory(dir=scale.folder) as name, federation(Path(name), 3) as coordinator:
        (worker,) = (pid for pid in descendants(coordinator.pid) if b"spawn_main" in _proc(pid, "cmdline"))
        if scale.limit_mb:
            resource.prlimit(worker, resource.RLIMIT_DATA, (scale.limit_mb * 10**6, scale.limit_mb * 10**6))
        write_constant(model := Path(name) / "model.safetensors", layout, 0.0)
        with coordinator.admin() as admin:
            run = admin.start_run(parse_recipe(recipe), model)
        model.unlink()
        wait_for_round(coordinator, run, ROUNDS)
        peak_mb = int(_proc(worker, "status").split(b"VmHWM:")[1].split()[0]) * 1024 / 1e6
        _check(coordinator, layout)
        first_round = 4  # two versions and both moments
        per_round = (_models_on_disk(coordinator, layout) - first_round) / (ROUNDS - 1)
        note = f"{millions} million parameters" + (f", limited to {scale.limit_mb} MB" if scale.limit_mb else "")
        return [
            Figure(name="worker_peak_rss", value=peak_mb, unit="MB", below=500, note=note),
            Figure(name="disk_per_round", value=round(per_round, 1), unit="models"),
            Figure(name="large_model_round", value=round_times(coordinator, run)[0], unit="s"),
            Figure(name="large_model_serving_rss", value=coordinator.memory()["peak"], unit="MB"),
        ]


def _check(coordinator: Coordinator, layout: Layout) -> None:
    """With a constant gradient, each step of Adam is the same."""
    sha256 = coordinator.ask_database("SELECT sha256 FROM version WHERE n = ?", ROUNDS)
    for values in map_file(coordinator.data / "blobs/sha256" / sha256[:2] / sha256, layout).values():
        ends = [values.min(), values.max()]
        if not np.allclose(ends, ROUNDS * LR * CHANGE / (CHANGE + EPS), rtol=1e-3):
            raise RuntimeError(f"the model is wrong: its weights are within {ends}")


def _models_on_disk(coordinator: Coordinator, layout: Layout) -> float:
    """The size of all blobs as it is an hour later."""
    with closing(sqlite3.connect(coordinator.data / "murmur.db", timeout=30)) as database, database:
        database.execute("UPDATE version SET created_at = created_at - 3600")
    deadline_s = time.monotonic() + CLEANUP_S
    while True:
        with suppress(FileNotFoundError):  # deleted while counting
            models = sum(path.stat().st_size for path in coordinator.data.glob("blobs/sha256/*/*")) / layout.nbytes
            if models < 1 + ROUNDS + 2.5 or time.monotonic() > deadline_s:
                return models
        time.sleep(0.2)


def _proc(pid: int, name: str) -> bytes:
    return Path(f"/proc/{pid}/{name}").read_bytes()
