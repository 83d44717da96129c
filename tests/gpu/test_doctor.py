"""`murmur doctor` confirms that a machine's GPUs train correctly, and notices if they don't."""

import getpass
import json
import os
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch

from murmur.clients.checks import gpu_load, gpu_trial
from murmur.commands.doctor.gpu_report import judge

from ..command import murmur

pytestmark = pytest.mark.gpu

FAULTY_MACHINES = Path(__file__).with_name("faulty_machines.py")
QUICK_DOCTOR = """
from murmur.cli import app
from murmur.clients.checks import gpu_load, gpu_trial
gpu_load.QUERY, gpu_trial.TIMED_S = ["true"], 0.01
app(["doctor"])
"""


@pytest.fixture(autouse=True)
def quick_and_idle(monkeypatch: pytest.MonkeyPatch, tmp_path: Path):
    """Measure speed only briefly, and ignore other tests on the same GPUs."""
    monkeypatch.setattr(gpu_trial, "TIMED_S", 0.01)
    monkeypatch.setattr(gpu_load, "QUERY", ["true"])
    monkeypatch.chdir(tmp_path)


def doctor(monkeypatch: pytest.MonkeyPatch, fault: str) -> tuple[list[dict[str, str]], dict[str, Any]]:
    """Return the findings about training on a machine with this fault, and the facts for a bug report."""
    monkeypatch.setattr(gpu_trial, "TASK", f"{FAULTY_MACHINES}:{fault}")
    done = murmur("doctor", "--json")
    report = json.loads(done.out)
    findings = [finding for finding in report["findings"] if finding["subject"].startswith("GPU training")]

    assert done.code == any(finding["level"] == "red" for finding in findings)
    return findings, report["facts"]["gpu"]


@pytest.mark.release
def test_healthy_gpus_pass_with_a_report_that_names_nobody_and_no_file_remains(tmp_path: Path):
    environment = os.environ | {"HOME": str(tmp_path), "TMPDIR": str(tmp_path), "CUDA_CACHE_DISABLE": "1"}
    environment.pop(gpu_trial.CACHE_VARIABLE, None)
    command = [sys.executable, "-c", QUICK_DOCTOR]
    output = subprocess.run(command, env=environment, capture_output=True, text=True, check=True, timeout=300).stdout
    _, block, _ = output.split("```")

    labels = {line.split()[0] for line in block.splitlines() if line}
    assert labels >= {"Murmur", "Python", "torch", "CUDA", "cuDNN", "NCCL", "driver", "cuda:0", "fp32", "fp16"}
    assert "the update equals the CPU's" in block
    assert not {socket.gethostname(), getpass.getuser()} & set(block.split())
    assert "/" not in block.replace("examples/s", "")
    assert list(tmp_path.iterdir()) == []


@pytest.mark.release
def test_a_wrong_gradient_on_one_gpu_is_an_error(monkeypatch: pytest.MonkeyPatch):
    (in_fp32, *_), facts = doctor(monkeypatch, "WrongKernel")
    assert in_fp32["level"] == "red" and "differs from the CPU's" in in_fp32["said"]
    assert "DIFFERS" in facts["outcome"]


@pytest.mark.release
def test_a_step_that_fp16_skips_is_no_error(monkeypatch: pytest.MonkeyPatch):
    findings, facts = doctor(monkeypatch, "Overflows")
    assert [measurement["steps"] for measurement in facts["measurements"][:2]] == [4, 3]
    assert "red" not in [finding["level"] for finding in findings]


@pytest.mark.release
def test_a_training_that_hangs_is_ended_with_a_remedy(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(gpu_trial, "TIME_LIMIT_S", 3.0)
    (finding,), _ = doctor(monkeypatch, "Hangs")
    assert (finding["level"], finding["said"]) == ("red", "not finished after 3 s")
    assert ("NCCL_P2P_DISABLE" in finding["todo"]) == (torch.cuda.device_count() > 1)


@pytest.mark.release
def test_the_text_of_an_error_is_shown_but_stays_out_of_the_bug_report(monkeypatch: pytest.MonkeyPatch):
    (finding,), facts = doctor(monkeypatch, "Crashes")
    assert finding["level"] == "red" and "ward-pc-7" in finding["said"]
    assert "RuntimeError" in facts["outcome"] and "ward-pc-7" not in json.dumps(facts)


def test_full_gpus_are_a_warning_and_no_fault(monkeypatch: pytest.MonkeyPatch):
    (finding,), _ = doctor(monkeypatch, "Full")
    assert finding["level"] == "yellow" and "full" in finding["said"]


def test_busy_gpus_are_left_alone(monkeypatch: pytest.MonkeyPatch):
    uuid = torch.cuda.get_device_properties(0).uuid
    monkeypatch.setattr(gpu_load, "QUERY", ["echo", f"GPU-{uuid}, 97, 9000, 7000"])
    (finding,), _ = doctor(monkeypatch, "Crashes")
    assert finding["level"] == "yellow" and finding["said"].startswith("not tried, because cuda:0 is 97 % busy")


@pytest.mark.parametrize(("examples_per_s", "level"), [(30.0, "green"), (20.0, "yellow")])
def test_only_a_grossly_slow_trainer_is_a_warning(examples_per_s: float, level: str):
    measurement = gpu_trial.Measurement(
        precision="fp32", steps=4, difference=0.0, limit=0.1, examples_per_s=examples_per_s, bare_examples_per_s=100.0
    )
    assert judge(measurement).level == level
