"""`murmur client check` on a machine with GPUs."""

import gc
import json
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import torch

from murmur.engine.inspect.inspection import Inspection

from ..command import murmur
from .checked_tasks import Scans

pytestmark = pytest.mark.gpu

TASKS = Path(__file__).with_name("checked_tasks.py")


def inspect(folder: Path, task: str, *, world: int = 1, **tables: Any) -> Inspection:
    """Inspect a task in this process."""
    request = {
        "reference": f"{TASKS}:{task}",
        "options": {},
        "recipe": {"name": "t", "task": "t", **tables},
        "model": str(folder / "model"),
        "limit": 16,
        "show": False,
        "world": world,
    }
    inspection = Inspection(request)
    inspection.run()
    return inspection


def complaints(inspection: Inspection) -> list[str]:
    return [f"{finding.said}: {finding.todo}" for finding in inspection.findings if finding.level != "green"]


def peak_of_plain_step(examples: int) -> int:
    """Return the bytes of GPU memory that a script needs for a training step of `Scans`."""
    gc.collect()
    torch.cuda.reset_peak_memory_stats()
    task = Scans()
    inputs, target = task.data("train")[:examples]
    task.criterion(task.model().cuda()(inputs.cuda()), target.cuda()).backward()
    return torch.cuda.max_memory_allocated()


@contextmanager
def memory_for_a_step(examples: int) -> Generator[None]:
    total_bytes = torch.cuda.get_device_properties(0).total_memory
    torch.cuda.set_per_process_memory_fraction(1.05 * peak_of_plain_step(examples) / total_bytes)
    try:
        yield
    finally:
        torch.cuda.set_per_process_memory_fraction(1.0)


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("task", ["AllOnGpu", "DataclassBatches"])
def test_the_check_trains_on_all_gpus_and_names_them(tmp_path: Path, task: str):
    done = murmur("client", "check", "--task", f"{TASKS}:{task}", "--dir", tmp_path, "--json")
    report = json.loads(done.out)
    assert [finding for finding in report["findings"] if finding["level"] != "green"] == []

    gpu_name = torch.cuda.get_device_name(0)
    (training,) = [finding["said"] for finding in report["findings"] if finding["subject"] == "training"]
    assert f"on cuda:0 ({gpu_name})" in training
    assert report["facts"]["devices"] == [f"cuda:{index}" for index in range(torch.cuda.device_count())]
    assert report["facts"]["memory"]["device"] == gpu_name
    assert all(report["facts"]["peak_gpu_bytes"])


@pytest.mark.release
@pytest.mark.stand_in_gpu  # a real GPU reserves memory in larger blocks
@pytest.mark.parametrize(
    ("train", "world", "examples"),
    [
        ({"batch_size": 1}, 1, 1),
        ({"micro_batch": 4}, 1, 4),
        ({"batch_size": 8}, 2, 4),
        ({"micro_batch": "auto"}, 1, 2),
    ],
)
def test_the_inspection_needs_no_more_memory_than_a_step(tmp_path: Path, train: Any, world: int, examples: int):
    with memory_for_a_step(examples):
        assert complaints(inspect(tmp_path, "Scans", world=world, train=train)) == []


@pytest.mark.stand_in_gpu
def test_a_micro_batch_that_is_too_large_is_an_error_with_the_remedy(tmp_path: Path):
    with memory_for_a_step(examples=2):
        (complaint,) = complaints(inspect(tmp_path, "Scans", train={"micro_batch": 16}))
    assert "lower train.micro_batch" in complaint


def test_a_model_that_the_site_splits_is_not_put_on_one_gpu(tmp_path: Path):
    torch.cuda.reset_peak_memory_stats()
    before_bytes = torch.cuda.max_memory_allocated()
    inspection = inspect(tmp_path, "Plain", world=2, parallel={"shard": 2})

    assert complaints(inspection) == []
    assert torch.cuda.max_memory_allocated() == before_bytes
    assert inspection.facts["memory"]["device"] == torch.cuda.get_device_name(0)


@pytest.mark.release
@pytest.mark.stand_in_gpu
def test_a_comparison_that_does_not_fit_is_skipped(tmp_path: Path):
    train = {"batch_size": 4, "micro_batch": 1}
    with memory_for_a_step(examples=1):
        on_gpu = inspect(tmp_path, "Scans", train=train)
    assert not complaints(on_gpu)
    assert any("too little memory" in finding.said for finding in on_gpu.findings)
