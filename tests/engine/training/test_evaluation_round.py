"""The first round of an evaluation at a site: which weights it measures, and what it refuses."""

import hashlib
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from murmur import Tensors
from murmur.aggregation.algorithm.declared import declaration_of
from murmur.aggregation.algorithm.files import Version, write_tensors
from murmur.engine.model.files import initial_model
from murmur.engine.task.job import Job
from murmur.engine.training.loop import run_job
from murmur.protocol.errors import OperatorError, PeerError
from murmur.protocol.evaluation.question import Question
from murmur.protocol.evaluation.results import Scores
from murmur.protocol.recipes.training import Train
from murmur.protocol.run_kinds import EVALUATION
from murmur.protocol.tensors import read_layout
from murmur.studies.evaluation import Evaluation

pytestmark = pytest.mark.also_on_gpu


class Line:
    """With inputs and targets of 0, the error is the bias."""

    criterion = nn.MSELoss()

    def model(self) -> nn.Module:
        module = nn.Linear(1, 1)
        nn.init.constant_(module.bias, 2.0)
        return module

    def data(self, split: str) -> TensorDataset | None:
        return TensorDataset(torch.zeros(12, 1), torch.zeros(12, 1)) if split == "test" else None


class OwnLoop(Line):
    def train(self, context: object) -> None:
        raise AssertionError("an evaluation trains nothing")


class OwnBias(Line):
    local = ("bias",)


def job_for(task: Line, folder: Path, sha256: str = "") -> Job:
    initial_model(task, 0, file := folder / "model")
    data = file.read_bytes()
    algorithm = Evaluation(Question(model=sha256 or hashlib.sha256(data).hexdigest(), sites=[*"abc"]).model_dump_json())
    write_tensors(folder / "version", first := Tensors(model=torch.frombuffer(bytearray(data), dtype=torch.uint8)))
    return Job(
        id="1", kind="train", model=folder / "version", update=folder / "update", train=Train(), mu=0, metrics=(),
        seed=0, round=1, client="a", code=algorithm, disclosure={"shares": False, "min_people": 5, "min_clients": 3},
        custom=declaration_of(algorithm, Version(model=first), name=EVALUATION, sha256="0" * 64),
    )  # fmt: skip


def error(task: Line, job: Job) -> float:
    result = run_job(task, job)
    assert not (result.metrics or result.examples)  # these would be sent
    return Scores.model_validate_json(result.scores).metric("mae").value


@pytest.mark.parametrize("task", [Line(), OwnLoop()], ids=["plain", "own loop"])
def test_a_site_needs_no_training_data(task: Line, tmp_path: Path):
    assert error(task, job_for(task, tmp_path)) == pytest.approx(2)


def test_local_parts_are_the_sites_own_and_never_new_ones(tmp_path: Path):
    job = job_for(OwnBias(), tmp_path)
    with pytest.raises(OperatorError, match="has local parts, and this site has none"):
        run_job(OwnBias(), job)
    write_tensors(own := tmp_path / "trained", {"local/bias": torch.tensor([3.0])})
    assert error(OwnBias(), replace(job, own=own)) == pytest.approx(3)


def test_an_evaluation_keeps_nothing_of_the_trainings_state(tmp_path: Path):
    write_tensors(own := tmp_path / "trained", {"local/bias": torch.tensor([3.0]), "kept/moment": torch.ones(1)})
    job = replace(job_for(OwnBias(), tmp_path), own=own)
    run_job(OwnBias(), job)
    assert {spec.name.partition("/")[0] for spec in read_layout(job.own_after).tensors} == {"state"}


def test_the_file_must_be_the_model_that_a_site_may_have_released(tmp_path: Path):
    with pytest.raises(PeerError, match="SHA-256"):
        run_job(Line(), job_for(Line(), tmp_path, "f" * 64))


def test_an_evaluation_reports_omitted_examples(tmp_path: Path):
    class Cutting(Line):
        def omitted(self) -> dict[str, int]:
            return {"left_out": 0, "cut": 2}

    reports = []
    run_job(Cutting(), job_for(Cutting(), tmp_path), report=lambda progress: reports.append(progress.omitted))
    assert {"left_out": 0, "cut": 2} in reports


def test_a_site_stores_predictions_with_missing_labels(tmp_path: Path):
    class Finding(Line):
        def predictions(self, output: torch.Tensor, target: torch.Tensor) -> tuple[str, torch.Tensor, torch.Tensor]:
            return "findings", output, target.index_fill(0, target.new_zeros(1).long(), torch.nan)

    result = run_job(Finding(), job_for(Finding(), tmp_path))
    assert Scores.model_validate_json(result.scores).confusion == [[0, 11], [0, 0]]
