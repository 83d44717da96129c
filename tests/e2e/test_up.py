"""`murmur up`: a user's own task on this machine, a run, Ctrl-C, and a restart."""

import json
import os
import shlex
import signal
import socket
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from murmur.protocol.evaluation.baseline_values import BaselineValues

from ..command import RECIPE, TASK, murmur
from ..scripts import TRAIN, write
from ..waiting import wait_until
from .sites import processes_of

pytestmark = pytest.mark.slow


def free_port() -> str:
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        return str(free.getsockname()[1])


@contextmanager
def begun(folder: Path, *arguments: str) -> Iterator[list[str]]:
    """Run `murmur up` during the block, and end it with Ctrl-C, which must leave no processes; yields its output."""
    command = [sys.executable, "-m", "murmur", "up", *arguments, "--dir", str(folder)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, start_new_session=True) as child:
        assert child.stdout is not None
        said: list[str] = []
        while not said or "murmur run start" not in said[-1]:
            said.append(child.stdout.readline())
            assert said[-1], child.wait()
        yield said
        os.killpg(child.pid, signal.SIGINT)
        assert child.wait(60) == 0
    wait_until(lambda: not processes_of(folder), 5, "no process is left")


@pytest.mark.release
def test_a_task_runs_on_this_machine_and_the_next_up_continues(tmp_path: Path):
    folder, task = tmp_path / "up", tmp_path / "task.py"
    task.write_text(TASK)
    (tmp_path / "recipe.toml").write_text(RECIPE)
    port = free_port()
    data = ("--data", folder / "coordinator")
    with begun(folder, f"{task}:Line", "--port", port) as said:
        name, *start = shlex.split(said[-1])  # the command that it suggests
        command = [sys.executable, "-m", name, *start, *map(str, data)]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr
    with begun(folder, "--port", port):
        (run,) = json.loads(murmur("run", "list", *data, "--json").out)
        assert run["state"] == "finished"


def test_up_says_which_task_is_missing_and_leaves_a_client_that_is_there(tmp_path: Path):
    done = murmur("up", "--dir", tmp_path)
    assert done.code == 1 and "murmur up task.py:Class" in done.err
    (tmp_path / "client").mkdir()
    (tmp_path / "client" / "client.toml").write_text("mine")
    done = murmur("up", "package:Mine", "--dir", tmp_path)
    assert done.code == 1 and "omit the task" in " ".join(done.err.split())


SLOPE = """
import torch
from torch.utils.data import TensorDataset

class Slope:
    criterion = torch.nn.MSELoss()

    def __init__(self, slope=2.0):
        self.slope = slope

    def model(self):
        model = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.zeros_(model.weight)
        return model

    def data(self, split):
        x = torch.arange(1.0, 11.0).repeat(3)[:, None] / 10
        return TensorDataset(x, self.slope * x)

    def metrics(self, output, target):
        return {"error": ((output - target).abs().sum(), len(target))}
"""


@pytest.mark.release
def test_sites_train_on_shares_with_one_warning_and_the_next_up_uses_the_changed_task(tmp_path: Path):
    command = [sys.executable, "-m", "murmur", "up", "task.py:Slope", "--sites", "4", "--port", free_port(), "--exit"]
    command += ["--set", "rounds=1", "--set", "train.lr=0.1", "--set", "train.batch_size=10"]

    def up(task: str, *options: str) -> subprocess.CompletedProcess[str]:
        (tmp_path / "task.py").write_text(task)
        return subprocess.run([*command, *options], cwd=tmp_path, capture_output=True, text=True, timeout=300)

    def assert_trained(done: subprocess.CompletedProcess[str], folder: str, weight: float) -> None:
        assert done.returncode == 0, done.stdout + done.stderr
        assert "Updates are masked" in done.stdout and "&next=/runs/slope-" in done.stdout and "error" in done.stdout
        trained = load_file(tmp_path / folder / "model.safetensors")["weight"]
        torch.testing.assert_close(trained, torch.tensor([[weight]]), atol=1e-4, rtol=0)

    # One step at each site, weighted by its rows, is one step on all rows, whose mean square is 0.385.
    step = 0.1 * 2 * 0.385

    first = up(SLOPE + '\n    contract = {"columns": ["x"]}\n')
    assert_trained(first, "murmur-up", 2 * step)

    assert_trained(up(SLOPE, "-o", "slope=-3.0"), "murmur-up", -3 * step)

    changed = up(SLOPE.replace("zeros_", "ones_"), "-o", "slope=-3.0")
    assert_trained(changed, "murmur-up", 1 + (-3 - 1) * step)
    wait_until(lambda: not processes_of(tmp_path), 5, "no process is left")


WITH_ADAM = """
    def configure_optimizers(self, model):
        optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
        return optimizer, torch.optim.lr_scheduler.StepLR(optimizer, 1, gamma=0.5)

    def data(self, split):
        inputs = torch.full((18, 1), 1.0 if split == "train" else 2.0)
        return torch.utils.data.DataLoader(torch.utils.data.TensorDataset(inputs, 2 * inputs), batch_size=2)
"""


def stored_baselines(folder: Path) -> BaselineValues:
    """The comparison that the page of the only run shows."""
    with closing(sqlite3.connect(folder / "murmur-up" / "coordinator" / "murmur.db")) as database:
        [(stored,)] = database.execute("SELECT baselines FROM run").fetchall()
    return BaselineValues.model_validate_json(stored)


@pytest.mark.release
def test_sites_with_two_processes_use_the_tasks_optimizer_and_loader_and_are_compared(tmp_path: Path):
    (tmp_path / "task.py").write_text(SLOPE + WITH_ADAM)
    command = [sys.executable, "-m", "murmur", "up", "task.py:Slope", "--sites", "3", "--port", free_port(), "--exit"]
    command += ["--set", "rounds=2", "--processes", "2", "--baselines", "--strategy", "fedavg"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0 and "warning" not in done.stderr, done.stdout + done.stderr
    assert "Optimizer: the task's Adam at the rate 0.1, StepLR by epoch, batches of 2. Precision: fp32." in done.stdout
    assert "site-3 alone" in done.stdout and "all 3, with Murmur" in done.stdout
    assert len(stored_baselines(tmp_path).by_site) == 3
    assert "processes = 2" in (tmp_path / "murmur-up" / "site-1" / "client.toml").read_text()

    # All sites have the same six examples, so each equals this script.
    weight = torch.zeros(1, 1, requires_grad=True)
    optimizer = torch.optim.Adam([weight])
    for rate in (0.1, 0.1, 0.1, 0.05, 0.05, 0.05):
        optimizer.param_groups[0]["lr"] = rate
        optimizer.zero_grad()
        (weight - 2).square().sum().backward()
        optimizer.step()
    trained = load_file(tmp_path / "murmur-up" / "model.safetensors")["weight"]
    torch.testing.assert_close(trained, weight.detach(), atol=1e-4, rtol=0)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--exit"], "need --sites"),
        (["--sites", "4"], "has other sites (site-1): choose another folder with --dir"),
        (["--sites", "2", "--set", "cohort.min=3"], "use --sites 3"),
    ],
)
def test_up_refuses_before_it_starts_a_process(arguments: list[str], message: str, tmp_path: Path):
    (tmp_path / "site-1").mkdir()
    (tmp_path / "site-1" / "client.toml").touch()
    done = murmur("up", "package:Task", *arguments, "--dir", tmp_path)
    assert done.code != 0 and message in " ".join(done.err.split())
    assert not (tmp_path / "logs").exists()


@pytest.mark.release
def test_a_split_that_differs_in_each_process_is_refused(tmp_path: Path):
    (tmp_path / "order.py").write_text("import numpy\nROWS = numpy.random.default_rng().permutation(10)")
    task = "from order import ROWS\n" + SLOPE.replace("[:, None] / 10", "[ROWS, None] / 10")
    (tmp_path / "task.py").write_text(task)
    command = [sys.executable, "-m", "murmur", "up", "task.py:Slope", "--sites", "3", "--port", free_port(), "--exit"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300)
    assert done.returncode == 1 and "another order" in " ".join(done.stderr.split())


@pytest.mark.release
def test_a_script_for_torchrun_trains_with_two_processes_at_each_site_and_is_compared(tmp_path: Path):
    start = "dist = torch.distributed\ndist.init_process_group()\nprint('processes', dist.get_world_size())"
    source = TRAIN.replace("import murmur", f"import murmur\n{start}")
    source = source.replace("nn.BatchNorm1d(4), nn.Linear(4, 2))", "nn.Linear(4, 2))\n    model = DDP(model)")
    write(tmp_path, "from torch.nn.parallel import DistributedDataParallel as DDP\n" + source)
    command = [sys.executable, "-m", "murmur", "up", "train.py", "--sites", "3", "--port", free_port(), "--exit"]
    command += ["--processes", "2", "--baselines", "--", "--data", "1"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300)

    assert done.returncode == 0 and "warning" not in done.stderr, done.stdout + done.stderr
    for text in ("site-1 has 8 training examples", "Training 4 epochs", "site-3 alone", "all 3, in one place"):
        assert text in done.stdout
    assert len(stored_baselines(tmp_path).by_site) == 3
    assert "processes 2" in (tmp_path / "murmur-up" / "logs" / "site-1.log").read_text()
    assert load_file(tmp_path / "murmur-up" / "model.safetensors").keys() == {"0.weight", "1.weight", "1.bias"}


@pytest.mark.release
def test_up_imports_torch_only_after_it_has_set_the_sites_threads(tmp_path: Path):
    program = """
import sys
from murmur.cli import main
from murmur.commands.local import federation

federation.local_federation = lambda *_, **__: sys.exit(f"torch is imported: {'torch' in sys.modules}")
main()
"""
    command = [sys.executable, "-c", program, "up", "package:Task", "--sites", "3", "--baselines"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert done.stderr.strip() == "torch is imported: False"
