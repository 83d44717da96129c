"""Offered code trains on the site's GPUs, within the sandbox."""

import shutil
from contextlib import closing, nullcontext
from pathlib import Path

import pytest
from safetensors.torch import load_file

from murmur.clients.offers.decisions import SiteOffers
from murmur.clients.offers.trainer import OfferTrainer
from murmur.clients.offers.workplace import write_files
from murmur.clients.settings import parse_settings
from murmur.clients.site.record import Record
from murmur.engine.model.files import initial_model
from murmur.engine.task.job import Job
from murmur.engine.task.task import load_task
from murmur.protocol.offers import Offer
from murmur.protocol.recipes.training import Train

from ..bubblewrap import needs_bubblewrap

pytestmark = [pytest.mark.gpu, pytest.mark.stand_in_gpu, needs_bubblewrap]

TASK = """
import torch

class Task:
    criterion = torch.nn.MSELoss()

    def __init__(self, data):
        pass

    def model(self):
        return torch.nn.Linear(1, 1)

    def data(self, split):
        return torch.utils.data.TensorDataset(torch.zeros(16, 1), torch.ones(16, 1))

    def metrics(self, output, target):
        rows = len(target)
        return {"on_gpu": (output.is_cuda * rows, rows), "gpus": (torch.cuda.device_count() * rows, rows)}
"""
OFFER = Offer(task="t", reference="task.py:Task", files={"task.py": TASK})


def install_stand_in(folder: Path, monkeypatch) -> None:
    """Make the stand-in an installed package, because the sandbox has no others."""
    shutil.copytree(Path(__file__).parents[1] / "stand_in_gpu", folder)
    (folder / "stand_in-0.dist-info").mkdir()
    start = folder / "sitecustomize.py"
    start.write_text(f"import os\nos.environ['STAND_IN_GPUS'] = '2'\n{start.read_text()}")
    monkeypatch.setenv("PYTHONPATH", str(folder))


@pytest.fixture
def first_model(tmp_path) -> None:
    """Drawn before the test is forked, because a forked process can't use a GPU that earlier tests have used."""
    initial_model(load_task(write_files(OFFER, tmp_path / "author"), {"data": ""}), 0, tmp_path / "model")


@pytest.mark.release
@pytest.mark.usefixtures("first_model")
def test_a_round_in_the_sandbox_uses_both_gpus(tmp_path, monkeypatch):
    install_stand_in(tmp_path / "packages", monkeypatch)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,1")
    (tmp_path / "data").touch()
    values = {"name": "a", "coordinator": "https://example.org", "tasks": {"t": {"offers": str(tmp_path / "data")}}}
    settings = parse_settings(values, tmp_path)
    train = Train(lr=0.25, steps=1, batch_size=16, precision="fp32")
    job = Job(id="a", kind="train", model=tmp_path / "model", update=tmp_path / "update", train=train, mu=0.0,
              metrics=("on_gpu", "gpus"), seed=0, round=1, client="a", run="r", task_sha256=OFFER.sha256)  # fmt: skip

    with closing(Record(tmp_path / "record.sqlite")) as record:
        offers = SiteOffers(record)
        offers.add(OFFER, "ada", "")
        offers.decide(OFFER.sha256, "accepted")
        with closing(OfferTrainer("t", offers, lambda: settings, nullcontext)) as trainer:
            result = trainer.run(job, print)

    assert result.metrics["on_gpu"] == (16, 16) and result.metrics["gpus"] == (2 * 16, 16)
    bias = load_file(job.model)["bias"].item()
    assert load_file(job.update)["bias"].item() == pytest.approx(0.25 * 2 * (1 - bias), rel=1e-4)
