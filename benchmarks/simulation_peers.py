"""Runs other simulators on the workloads of `benchmarks.simulation`, each in its own Python environment.

    python -m venv peer && peer/bin/pip install pfl==0.6.0 torch && export MURMUR_PEER_PFL=$PWD/peer/bin/python

Without the variable, the current Python is used. Simulators that are not installed are skipped with a message.
"""

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save_file

from murmur.engine.data.sampling import order_of
from murmur.simulation.federation import numbered_client_names

from .report import Figure, median, note
from .simulated_work import BATCH, CLIENTS, IMAGES, RATE, Work, read

PEERS = {"flwr": {"W2": 100.0}, "pfl": {"W2": 30.0}}  # targets: how many times as fast Murmur should be
HERE = Path(__file__).parent


def peers(
    work: Work, ours_s: float, *, data: str, cohort: int, rounds: int, clients: int = CLIENTS, images: int = IMAGES
) -> list[Figure]:
    """Seconds and CPU seconds per round of each simulator, and its fastest round as a multiple of Murmur's.

    ours_s: seconds of Murmur's fastest round. rounds: for each of two runs, like Murmur's backends. images: of each
    client.
    """
    figures: list[Figure] = []
    with tempfile.TemporaryDirectory() as folder:
        _write(Path(folder), work, data, rounds, clients, images)
        for peer, aims in PEERS.items():
            if (python := _python(peer)) is None:
                continue
            request = {"work": work.name, "folder": folder, "cohort": cohort, "rounds": rounds, "clients": clients}
            runs = [_run(python, peer, request | {"batch": BATCH, "rate": RATE}) for _ in range(2)]
            seconds, cpu_s = ([s for run in runs for s in run[quantity][1:]] for quantity in ("seconds", "cpu_s"))
            conditions = ", ".join(f"{name} {number}" for name, number in runs[0]["versions"].items())
            accuracy = read(data).accuracy(_model(work, runs[0]["model"]))
            name = f"{work.name}_{peer}"
            times = min(seconds) / ours_s
            at_least = aims.get(work.name)
            figures += [
                Figure(
                    name=f"{name}_vs_vectorized", value=times, unit="x our round", at_least=at_least, note=conditions
                ),
                Figure(name=f"{name}_min", value=min(seconds), unit="s"),
                Figure(name=f"{name}_median", value=median(seconds), unit="s"),
                Figure(name=f"{name}_cpu_min", value=min(cpu_s), unit="CPU s", note="of all its processes"),
                Figure(name=f"{name}_accuracy", value=accuracy, unit=f"after {rounds} rounds"),
            ]
            note(f"{work.name} {peer}: {min(seconds):.4g} s, {conditions}")
    return figures


def peer_environment(home: Path, modules: Path) -> dict[str, str]:
    """Return variables with which a simulator finds these modules, and contacts no other host."""
    # Without this file in its home folder, Ray asks the metadata services of clouds where it runs.
    (home / "ray_bootstrap_config.yaml").write_text("provider: {type: local}")
    is_quiet = {"FLWR_TELEMETRY_ENABLED": "0", "RAY_USAGE_STATS_ENABLED": "0", "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0"}
    return os.environ | is_quiet | {"HOME": str(home), "PYTHONPATH": str(modules)}


def _write(folder: Path, work: Work, data: str, rounds: int, clients: int, images: int) -> None:
    """Write the input for other simulators: images and classes, each client's order of images, initial weights."""
    x, y = (t[: clients * images] for t in read(data).train)
    orders = [order_of(0, n, name, 0, images) for n in range(1, rounds + 1) for name in numbered_client_names(clients)]
    torch.manual_seed(0)
    arrays = {"x": x.reshape(clients, images, *x.shape[1:]), "y": y.reshape(clients, images)}
    arrays["orders"] = torch.stack(orders).reshape(rounds, clients, images)
    save_file({name: t.contiguous() for name, t in arrays.items()}, folder / "data")
    save_file(work.model().state_dict(), folder / "first")


def _python(peer: str) -> str | None:
    """The Python interpreter with this simulator; None, with a message, if there is none."""
    python = os.environ.get(f"MURMUR_PEER_{peer.upper()}", sys.executable)
    try:
        is_installed = subprocess.run([python, "-c", f"import {peer}"], capture_output=True).returncode == 0
    except OSError as error:
        raise SystemExit(f"MURMUR_PEER_{peer.upper()} = {python}: {error.strerror}") from None
    if not is_installed:
        note(f"{peer} is left out: {python} has none; MURMUR_PEER_{peer.upper()} names another Python")
        return None
    return python


def _run(python: str, peer: str, request: dict[str, Any]) -> dict[str, Any]:
    folder = Path(request["folder"])
    result = folder / f"{peer}.json"
    result.unlink(missing_ok=True)  # of the previous run
    request = request | {"result": str(result), "model": str(result.with_suffix(".model"))}
    environment = peer_environment(folder, HERE) | {"OMP_NUM_THREADS": "1"}
    command = [python, str(HERE / f"simulation_{peer}.py"), json.dumps(request)]
    process = subprocess.run(command, env=environment, cwd=folder, capture_output=True, text=True)
    if not result.exists():
        raise RuntimeError(f"{peer} failed:\n{process.stderr[-3000:]}")
    return json.loads(result.read_text()) | {"model": request["model"]}


def _model(work: Work, path: str) -> torch.nn.Module:
    from safetensors.torch import load_file

    module = work.model()
    module.load_state_dict(load_file(path))
    return module
