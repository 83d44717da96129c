"""GPUs that torch can't use are reported with the remedy, and so is what Triton lacks."""

import os
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest
import torch

from murmur.engine.machine import gpus
from murmur.engine.machine.gpu_check import check_gpus, check_triton
from murmur.engine.machine.gpus import Cuda

from ...command import TASK

TOO_OLD = "The NVIDIA driver on your system is too old (found version 12000)."
CPU_BUILD_BESIDE_GPUS = """
import os, torch
torch.version.cuda = None
torch.cuda.is_available = lambda: False
listdir = os.listdir
os.listdir = lambda path=".": ["nvidia0", "nvidia1"] if path == "/dev" else listdir(path)
"""
ONE_JOB = """
from pathlib import Path
from murmur.engine.task.job import Job
from murmur.clients.trainer.trainer import Trainer
from murmur.protocol.recipes.training import Train

job = Job(id="a", kind="create", model=Path("m"), update=Path("m"), train=Train(), mu=0, metrics=(), seed=0, round=1,
          client="a", random_only=False)
with Trainer("task.py:Line", {}, workdir=Path()) as trainer:
    trainer.run(job)
"""
needs_gcc = pytest.mark.skipif(shutil.which("gcc") is None, reason="gcc is not installed")


@pytest.mark.parametrize(
    ("facts", "level", "words"),
    [
        ({}, "green", "none: training runs on the CPU"),
        ({"built_for": "13.0"}, "green", "none"),
        ({"driver": "570.86", "built_for": "12.8", "names": ("H200",) * 2}, "green", "2 x H200, driver 570.86"),
        ({"built_for": "12.8", "names": ("H200", "T4")}, "green", "1 x H200, 1 x T4"),
        ({"driver": "570.86"}, "red", "is the CPU build"),
        ({"installed": 2}, "red", "is the CPU build"),
        ({"driver": "525.60", "built_for": "13.0", "warned": TOO_OLD}, "red", "too old"),
        ({"driver": "570.86", "built_for": "12.8"}, "red", "finds no device"),
        ({"driver": "570.86", "installed": 2, "hidden": True}, "green", "hidden by CUDA_VISIBLE_DEVICES"),
    ],
)  # fmt: skip
def test_a_gpu_that_torch_cannot_use_is_reported_with_the_reason(facts, level: str, words: str):
    result = check_gpus(Cuda(**{"driver": None, "built_for": None, "names": (), "warned": ""} | facts))
    assert result.level == level and words in result.said
    assert bool(result.todo) == (level == "red")


@pytest.mark.parametrize(("visible", "hidden"), [("", True), ("-1", True), ("NoDevFiles", True), ("7", False)])
def test_gpus_can_be_hidden_on_purpose_but_a_wrong_number_is_a_fault(monkeypatch, visible: str, hidden: bool):
    monkeypatch.setattr(gpus, "_count_device_files", lambda: 2)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    assert gpus.find_cuda.__wrapped__().is_unusable != hidden


def test_an_unused_gpu_is_noticed_in_wsl(monkeypatch, tmp_path: Path):
    monkeypatch.setattr(gpus, "WSL_CUDA", tmp_path / "libcuda.so.1")
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    gpus.WSL_CUDA.touch()
    assert gpus.find_cuda.__wrapped__().is_unusable


def run_beside_two_gpus(folder: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run Python on a machine that seems to have two GPUs."""
    (folder / "sitecustomize.py").write_text(CPU_BUILD_BESIDE_GPUS)
    (folder / "task.py").write_text(TASK)
    environment = os.environ | {"PYTHONPATH": str(folder)}
    environment.pop("CUDA_VISIBLE_DEVICES", None)
    command = [sys.executable, *arguments]
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=True, timeout=300)


@pytest.mark.release
def test_client_check_warns_that_the_cpu_build_leaves_the_gpus_unused(tmp_path: Path):
    output = run_beside_two_gpus(tmp_path, "-m", "murmur", "client", "check", "--task", "task.py:Line").stdout
    warning, remedy, *_, verdict = output.splitlines()

    assert warning.startswith("warning") and "this PyTorch is the CPU build" in warning
    assert "install PyTorch for the driver's CUDA version" in remedy
    assert verdict.startswith("ready only on the CPU")


@pytest.mark.release
def test_a_trainer_logs_at_its_start_that_the_gpus_stay_unused(tmp_path: Path):
    (line,) = run_beside_two_gpus(tmp_path, "-c", ONE_JOB).stderr.splitlines()
    assert "WARNING the GPUs stay unused" in line and "install PyTorch" in line


@pytest.mark.parametrize("variables", [{}, {"CC": "no-such-compiler"}])
def test_triton_needs_a_c_compiler(monkeypatch, tmp_path: Path, variables: dict[str, str]):
    monkeypatch.delenv("CC", raising=False)
    for name, value in ({"PATH": str(tmp_path)} | variables).items():
        monkeypatch.setenv(name, value)

    result = check_triton()
    assert result.level == "yellow" and "no C compiler" in result.said and "apt install gcc" in result.todo


@needs_gcc
def test_triton_needs_the_headers_of_python(monkeypatch, tmp_path: Path):
    monkeypatch.delenv("CC", raising=False)
    monkeypatch.setattr(sysconfig, "get_path", lambda name, scheme: str(tmp_path))
    result = check_triton()
    assert result.level == "yellow" and "headers" in result.said and "-dev" in result.todo

    (tmp_path / "Python.h").touch()
    assert check_triton().level == "green"
