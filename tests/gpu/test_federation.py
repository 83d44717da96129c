"""Four hospitals with different hardware train one model, and it is the model of a plain loop on a CPU.

The coordinator and the agents are real processes that talk over TLS, and all updates are masked. Hospitals with GPUs
train with DDP in mixed precision. There is one run of FedAvg and one of FedProx.
"""

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from murmur.clients.site.outgoing import SentMessage
from murmur.clients.site.record import Record
from murmur.engine.compute.devices import CPU
from murmur.engine.compute.precision import DTYPES, resolve_precision

from ..e2e.sites import Sites, begun
from .hospital_task import Hospital

pytestmark = [pytest.mark.gpu, pytest.mark.stand_in_gpu]

TASK = f"{Path(__file__).with_name('hospital_task.py')}:Hospital"
PATIENTS = {"north": 24, "east": 31, "south": 40, "west": 17}
MACHINES = {
    "north": {"STAND_IN_GPUS": "2", "STAND_IN_CAPABILITY": "8"},
    "east": {"STAND_IN_GPUS": "2", "STAND_IN_CAPABILITY": "9"},
    "south": {"STAND_IN_GPUS": "2", "STAND_IN_CAPABILITY": "7"},  # too old for bf16
    "west": {"STAND_IN_GPUS": "0"},
    "server": {"STAND_IN_GPUS": "1", "STAND_IN_MEMORY": "1"},  # one byte: the rounds fail if it puts a tensor there
}

ROUNDS = 3
STEPS = 5
LEARNING_RATE = 0.05
MU = {"fedavg": 0.0, "fedprox": 4.0}
# A batch has all of a hospital's patients, so the plain loop need not know their order.
RECIPE = """
name = "{algorithm}"
task = "images"
rounds = {rounds}
metrics = ["loss"]
cohort = {{size = 4, min = 4}}
strategy = {{name = "{algorithm}", mu = {mu}, max_weight = 64}}
train = {{steps = {steps}, batch_size = 64, lr = {lr}, precision = "auto"}}
"""
TOLERANCE = 0.01  # of the length of the whole run's update; bf16 rounds each number by up to 0.4 %


def test_hospitals_train_with_ddp_and_amp_to_the_model_of_a_plain_loop_on_the_cpu(sites: Sites):
    assert json.loads((sites.data / "operator.json").read_text())["url"].startswith("https://")
    best_cpu_dtype = DTYPES[resolve_precision("auto", CPU)]  # depends on this machine's processor

    for algorithm in ("fedavg", "fedprox"):
        run_id = run_to_the_end(sites, algorithm)

        # Each hospital has trained on all its GPUs, in the best precision that they have.
        assert take_notes(sites, "north") == ["cuda:0 torch.bfloat16 DDP", "cuda:1 torch.bfloat16 DDP"]
        assert take_notes(sites, "east") == ["cuda:0 torch.bfloat16 DDP", "cuda:1 torch.bfloat16 DDP"]
        assert take_notes(sites, "south") == ["cuda:0 torch.float16 DDP", "cuda:1 torch.float16 DDP"]
        assert take_notes(sites, "west") == [f"cpu {best_cpu_dtype} alone"]

        # Each has masked all its updates: one per round, and one with the metrics of the last model.
        for hospital in PATIENTS:
            assert [update.masked for update in sent_updates(sites, hospital, run_id)] == [True] * (ROUNDS + 1)

        # The model is that of the plain loop, and the other algorithm's model would be far outside the tolerance.
        first = pull_weights(sites, f"{run_id}@0")
        last = pull_weights(sites, f"{run_id}@{ROUNDS}")
        expected = {name: plain_loop(first, mu) for name, mu in MU.items()}
        tolerance = TOLERANCE * distance(expected[algorithm], first)
        assert distance(last, expected[algorithm]) < tolerance
        assert distance(expected["fedavg"], expected["fedprox"]) > 10 * tolerance


def plain_loop(weights: Tensor, mu: float) -> Tensor:
    """Return the weights after all rounds of FedProx, or FedAvg if `mu` is 0: in fp32, on the CPU, without Murmur."""
    for _ in range(ROUNDS):
        weighted = [patients * train_locally(Hospital(patients), weights, mu) for patients in PATIENTS.values()]
        weights = sum(weighted) / sum(PATIENTS.values())
    return weights


def train_locally(hospital: Hospital, received: Tensor, mu: float) -> Tensor:
    model = hospital.model()
    vector_to_parameters(received.clone(), model.parameters())
    optimizer = torch.optim.SGD(model.parameters(), lr=LEARNING_RATE)
    images, labels = hospital.data("train").tensors

    for _ in range(STEPS):
        drift = parameters_to_vector(model.parameters()) - received
        loss = hospital.criterion(model(images), labels) + mu / 2 * drift.square().sum()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    return parameters_to_vector(model.parameters()).detach()


def distance(weights: Tensor, other_weights: Tensor) -> float:
    return float((weights - other_weights).norm())


@pytest.fixture
def sites(tmp_path: Path) -> Iterator[Sites]:
    """A coordinator, and the running agents of all hospitals."""
    with begun(tmp_path, recipe="", machines=MACHINES) as sites:
        for hospital, patients in PATIENTS.items():
            notes = sites.folder / f"{hospital}-notes"
            notes.mkdir()
            options = ("--option", f"images.patients={patients}", "--option", f"images.notes={notes}")
            sites.enroll(hospital, "--task", f"images={TASK}", *options)
            sites.join(hospital)
        yield sites


def run_to_the_end(sites: Sites, algorithm: str) -> str:
    """Run the recipe with this algorithm, and return the run's id."""
    recipe = RECIPE.format(algorithm=algorithm, mu=MU[algorithm], rounds=ROUNDS, steps=STEPS, lr=LEARNING_RATE)
    sites.recipe.write_text(recipe)

    start = [sys.executable, "-m", "murmur", "run", "start", sites.recipe, "--watch", "--data", sites.data]
    subprocess.run(start, check=True, timeout=300)
    return sites.told("run", "list")[0]["id"]


def take_notes(sites: Sites, hospital: str) -> list[str]:
    """Return the notes of a hospital's processes, and delete them, so that the next run has to write its own."""
    files = sorted((sites.folder / f"{hospital}-notes").iterdir())
    notes = [file.read_text() for file in files]
    for file in files:
        file.unlink()
    return notes


def sent_updates(sites: Sites, hospital: str, run_id: str) -> list[SentMessage]:
    with closing(Record(sites.folder / hospital / "record.sqlite")) as record:
        return [message for message in record.outgoing.sent(run_id) if message.kind == "update"]


def pull_weights(sites: Sites, version: str) -> Tensor:
    file = sites.folder / f"{version}.safetensors"
    sites.told("model", "pull", version, "--out", file)
    model = Hospital(patients=0).model()
    model.load_state_dict(load_file(file))
    return parameters_to_vector(model.parameters()).detach()
