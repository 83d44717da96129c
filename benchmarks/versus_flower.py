"""Seconds per round in Murmur, in Flower's deployment runtime and in NVIDIA FLARE's POC mode, on loopback.

Four clients train the same network from the same weights: two steps of SGD on 64 rows each, then FedAvg. The first
round is left out, and the last weights must match the same computation in plain PyTorch. FLARE is measured if
MURMUR_PEER_NVFLARE names a Python that has nvflare and torch; it has no masks. CPU time is that of all of a system's
processes. With `--mbit`, each site has a line of that speed. `murmur32` is Murmur with `secure.auto_bits = false`.
"""

import itertools
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

import numpy as np
import torch
from safetensors.numpy import load_file, save_file

from murmur.protocol.recipe import parse_recipe

from . import report
from .federation import cpu_s_of, descendants, end, federation, round_times, wait_for_round
from .line import Line
from .process import Coordinator, free_port
from .versus import work

CLIENTS = 4
WIDTHS = {"tiny": "48", "12m": "3450 3450", "25m": "5000 5000", "110m": "10480 10480"}  # by their parameters
PATIENCE_S = 900.0
TOLERANCE = 1e-4  # of a weight; Flower's masks round to 4e-6 in each round
ON_ONE_MACHINE = {"OMP_NUM_THREADS": "1", "NO_PROXY": "127.0.0.1,localhost", "no_proxy": "127.0.0.1,localhost"}
APPS = Path(work.__file__).parent

Weights = dict[str, np.ndarray]
Measured = tuple[list[float], float, list[np.ndarray]]  # seconds of the timed rounds, their CPU time, the last weights


def main() -> None:
    parser = report.options("versus_flower", __doc__, WIDTHS)
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=("murmur", "flower", "flare"))
    parser.add_argument("--modes", nargs="+", choices=("plain", "masked"), default=("plain", "masked"))
    parser.add_argument("--mbit", nargs="+", type=int, default=(0,), metavar="SPEED", help="of each site's line")
    options = parser.parse_args()
    figures = list[report.Figure]()
    os.environ |= ON_ONE_MACHINE
    sizes: list[str] = options.only or ["tiny", "25m"]
    flare_s: dict[str, float] = {}  # by size
    for size, mode, mbit in itertools.product(sizes, options.modes, options.mbit):
        os.environ |= {"BENCH_WIDTHS": WIDTHS[size], "BENCH_MASKED": str(int(mode == "masked"))}
        os.environ["BENCH_MBIT"] = str(mbit)
        seconds: dict[str, float] = {}
        for system in options.systems:
            if system == "flare" and (mode == "masked" or mbit or "MURMUR_PEER_NVFLARE" not in os.environ):
                continue
            name = f"{size}_{mode}_{system}" + (f"_{mbit}" if mbit else "")
            report.note(name)
            rounds = 2 if options.quick else _rounds(system, size)
            seconds[system], cpu_s = _seconds(SYSTEMS[system], rounds, options.dir)
            report.note(f"{seconds[system]:.3g} s per round, {cpu_s:.3g} s of CPU, load {os.getloadavg()[0]:.1f}")
            figures.append(report.Figure(name=f"{name}_cpu", value=cpu_s, unit="s"))
            figures.append(report.Figure(name=name, value=seconds[system], unit="s"))
            if system != "murmur" and "murmur" in seconds:
                figures.append(report.Figure(name=f"{name}_ratio", value=seconds[system] / seconds["murmur"], unit="x"))
        if "flare" in seconds:
            flare_s[size] = seconds["flare"]
        if mode == "masked" and not mbit and size in flare_s and "murmur" in seconds:
            ratio = flare_s[size] / seconds["murmur"]
            figures.append(report.Figure(name=f"{size}_masked_against_flare", value=ratio, unit="x", at_least=4))
    packages = (*report.PACKAGES, "flwr")
    result = report.document(figures, folder=Path(options.dir), quick=options.quick, packages=packages)
    report.print_report(result, options.form)


def _rounds(system: str, size: str) -> int:
    """Flower's rounds are too long for more. Murmur downloads changes only from the fourth on."""
    if system == "flower":
        return 2 if size == "12m" else 3
    if system == "flare" and size == "110m":  # in a fourth, it ran out of our 25 GB of memory
        return 3
    return 21 if system.startswith("murmur") and size == "tiny" else 8


def _mbit_s() -> float:
    return float(os.environ.get("BENCH_MBIT", "0"))


def first_weights() -> Weights:
    torch.manual_seed(0)
    return {name: tensor.numpy() for name, tensor in work.net().state_dict().items()}


def _seconds(system: Callable[[Path, Weights, int], Measured], rounds: int, within: str) -> tuple[float, float]:
    """Time and CPU time of a round."""
    first = first_weights()
    with tempfile.TemporaryDirectory(dir=within) as folder:
        os.environ |= {"BENCH_FOLDER": folder, "BENCH_CLIENTS": str(CLIENTS), "BENCH_ROUNDS": str(rounds)}
        took_s, cpu_s, last = system(Path(folder), first, rounds)
    expected = [*first.values()]
    for _ in range(rounds):
        expected = [np.mean(one, 0) for one in zip(*(work.trained(expected, n) for n in range(CLIENTS)), strict=True)]
    if (error := max(np.abs(a - b).max() for a, b in zip(last, expected, strict=True))) > TOLERANCE:
        raise RuntimeError(f"a weight differs by {error:.1e} from plain PyTorch")
    return report.median(took_s), cpu_s / len(took_s)


@contextmanager
def murmur_run(
    folder: Path, first: Weights, rounds: int, *, auto_bits: bool = True
) -> Generator[tuple[Coordinator, str]]:
    """Start a federation and a run of the workload, and yield the coordinator and the run's id."""
    save_file(first, folder / "first.safetensors")
    recipe = {"name": "bench", "task": "bench", "rounds": rounds, "metrics": [], "strategy": {"name": "fedavg"}}
    recipe |= {
        "secure": {"on": os.environ["BENCH_MASKED"] == "1", "auto_bits": auto_bits},
        "cohort": {"min": CLIENTS, "patience_s": PATIENCE_S},
    }
    recipe |= {"train": {"epochs": work.STEPS, "batch_size": work.ROWS, "lr": work.LR}}
    task = f"{work.__file__}:Task"
    with federation(folder, CLIENTS, task=task, mbit_s=_mbit_s()) as coordinator, coordinator.admin() as admin:
        run = admin.start_run(parse_recipe(recipe), folder / "first.safetensors")
        yield coordinator, run


def murmur(folder: Path, first: Weights, rounds: int, *, auto_bits: bool = True) -> Measured:
    with murmur_run(folder, first, rounds, auto_bits=auto_bits) as (coordinator, run), coordinator.admin() as admin:
        cpu_s = _cpu_after_first(partial(wait_for_round, coordinator, run), rounds)
        admin.pull(admin.versions(run, n=rounds)[0].sha256, folder / "last.safetensors")
        last = load_file(folder / "last.safetensors")
        return round_times(coordinator, run), cpu_s, [last[name] for name in first]


def flower(folder: Path, first: Weights, rounds: int) -> Measured:
    """With its state in memory and without TLS."""
    shutil.copytree(APPS, folder / "app/versus", ignore=shutil.ignore_patterns("__pycache__", "flare*"))
    (folder / "app/versus/pyproject.toml").rename(folder / "app/pyproject.toml")
    offline = {"FLWR_TELEMETRY_ENABLED": "0", "FLWR_DISABLE_UPDATE_CHECK": "1"}
    offline |= {"FLWR_DISABLE_RUNTIME_DEPENDENCY_INSTALLATION": "1"}
    port = free_port()
    local = ("--insecure", "--host", "127.0.0.1", "--port")
    with _processes(folder, first, Path(sys.executable)) as start:

        def start_flower(name: str, *command: object) -> subprocess.Popen[bytes]:
            (home := folder / name).mkdir()
            link = f'[superlink]\ndefault = "here"\n[superlink.here]\naddress = "127.0.0.1:{port}"\ninsecure = true\n'
            (home / "config.toml").write_text(link)  # instead of the default file, which names a hosted service
            return start(name, *command, FLWR_HOME=str(home), **offline)

        start_flower("link", "flower-superlink", *local, port)
        _until(lambda: _listens(port), folder)
        for site in range(CLIENTS):
            site_port = Line(port, _mbit_s()).port if _mbit_s() else port
            node_options = ("--superlink", f"127.0.0.1:{site_port}", "--node-config", f"site={site}")
            start_flower(f"node{site}", "flower-supernode", *local, free_port(), *node_options)
        if start_flower("run", "flwr", "run", folder / "app", "here").wait():
            raise RuntimeError((folder / "run.log").read_text())
        return _marked(folder, rounds)


def flare(folder: Path, first: Weights, rounds: int) -> Measured:
    """With its defaults: TLS, and the client's script within the process of its job."""
    python = Path(os.environ["MURMUR_PEER_NVFLARE"])
    with _processes(folder, first, python) as start:
        start("flare", python, APPS / "flare_job.py", free_port(), HOME=str(folder))
        return _marked(folder, rounds)


@contextmanager
def _processes(folder: Path, first: Weights, python: Path) -> Generator[Callable[..., subprocess.Popen[bytes]]]:
    """A function that starts a program of this Python's environment; all of them end with the block."""
    np.savez(folder / "first.npz", *first.values())
    (folder / "marks").touch()
    started: list[subprocess.Popen[bytes]] = []

    def start(name: str, *command: object, **variables: str) -> subprocess.Popen[bytes]:
        environment = os.environ | variables | {"PATH": f"{python.parent}{os.pathsep}{os.environ['PATH']}"}
        with (folder / f"{name}.log").open("wb") as log:
            started.append(subprocess.Popen([*map(str, command)], env=environment, cwd=folder, stdout=log, stderr=log))
        return started[-1]

    try:
        yield start
    finally:
        end(started)


def _marked(folder: Path, rounds: int) -> Measured:
    """The result of an app that notes the end of each round."""
    cpu_s = _cpu_after_first(lambda n: _until(lambda: (folder / "marks").read_text().count("\n") >= n, folder), rounds)
    ends = map(float, (folder / "marks").read_text().split())
    return [b - a for a, b in itertools.pairwise(ends)], cpu_s, list(np.load(folder / f"version{rounds}.npz").values())


def _cpu_after_first(wait_for: Callable[[int], None], rounds: int) -> float:
    """CPU seconds of this process's descendants from the end of the first round to that of the last."""
    wait_for(1)
    before_s = sum(map(cpu_s_of, descendants(os.getpid())))
    wait_for(rounds)
    return sum(map(cpu_s_of, descendants(os.getpid()))) - before_s


def _until(done: Callable[[], bool], folder: Path) -> None:
    until = time.monotonic() + PATIENCE_S
    while not done():
        if time.monotonic() > until:
            raise TimeoutError("\n".join(log.read_text()[-2000:] for log in folder.glob("*.log")))
        time.sleep(0.2)


def _listens(port: int) -> bool:
    with suppress(OSError), socket.create_connection(("127.0.0.1", port)):
        return True
    return False


SYSTEMS = {"murmur": murmur, "murmur32": partial(murmur, auto_bits=False), "flower": flower, "flare": flare}

if __name__ == "__main__":
    main()
