"""Exports of a task that keeps its model and its data on the GPU, as a script may."""

import json
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from murmur.commands.model.export import measure
from murmur.commands.model.hub_folder import write_folder
from murmur.engine.model.files import initial_model
from murmur.engine.task.task import load_task
from tests.command import murmur
from tests.gpu.training import memory_limit
from tests.gpu.usage import using_gpu, without_gpu
from tests.web.federation import HOSPITALS, Federation

pytestmark = pytest.mark.gpu

TASK = """
import torch
from torch import nn

class Wide:
    def __init__(self):
        self.device = "cuda" if torch.cuda.is_available() else "cpu"

    def model(self):
        return nn.Sequential(nn.Linear(4, 2048), nn.ReLU(), nn.Linear(2048, 2)).to(self.device)

    def data(self, split):
        rows = torch.randn(256, 4, generator=torch.Generator().manual_seed(0)).to(self.device)
        return torch.utils.data.TensorDataset(rows, (rows.sum(1) > 0).long())

    def criterion(self, output, target):
        return nn.functional.cross_entropy(output, target)
"""


@pytest.fixture
def task(tmp_path: Path) -> str:
    (tmp_path / "task.py").write_text(TASK)
    return f"{tmp_path / 'task.py'}:Wide"


@pytest.fixture
def version(task: str, tmp_path: Path) -> Path:
    initial_model(load_task(task, {}), 0, tmp_path / "version.safetensors")
    return tmp_path / "version.safetensors"


def export(*arguments: str | Path) -> dict:
    done = murmur("model", "export", *arguments, "--json")
    assert done.code == 0, done.err
    return json.loads(done.out)


def test_a_compressed_model_has_the_metrics_of_the_cpu(task: str, version: Path, tmp_path: Path):
    arguments = (version, "--int8", "--prune", "0.5", "--task", task, "--out")
    with without_gpu():
        expected = export(*arguments, tmp_path / "expected")
    with using_gpu():
        exported = export(*arguments, tmp_path / "exported")
    assert exported["before"] == pytest.approx(expected["before"], rel=1e-4)
    assert exported["after"] == pytest.approx(expected["after"], rel=1e-4)
    assert (tmp_path / "exported").read_bytes() == (tmp_path / "expected").read_bytes()


@pytest.mark.release
@pytest.mark.stand_in_gpu  # a real GPU allocates in blocks of 2 MiB
def test_a_model_is_measured_in_batches_that_fit(task: str, version: Path):
    expected = measure(version, task, {})
    with memory_limit(1_000_000):  # 256 rows take 2 MB in each layer
        assert measure(version, task, {}) == pytest.approx(expected, rel=1e-4)


@pytest.mark.release
def test_an_onnx_file_computes_what_the_model_does(task: str, version: Path, tmp_path: Path):
    assert export(version, "--onnx", "--task", task, "--out", tmp_path / "model.onnx")["difference"] < 1e-5


@pytest.mark.release
def test_a_hubs_folder_has_the_versions_weights(task: str, version: Path, tmp_path: Path):
    federation = Federation(tmp_path)
    for name in HOSPITALS:
        federation.add_client(name)
    federation.add_run("heart-disease", 1)
    lineage = federation.service.lineage("heart-disease", 1)
    federation.store.close()

    folder = write_folder(version, lineage, "card", tmp_path / "hub", task=load_task(task, {}))
    torch.testing.assert_close(load_file(folder / "model.safetensors"), load_file(version), rtol=0, atol=0)
