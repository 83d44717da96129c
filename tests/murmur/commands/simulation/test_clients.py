"""The number of clients of `murmur simulate`, `compare` and `sweep`."""

import json
from pathlib import Path

import pytest

from ....command import murmur

pytestmark = pytest.mark.slow
SOURCE = """
import torch
from murmur.simulation import from_arrays
from murmur.simulation.partitioning import iid

with open("imports", "a") as file:
    file.write("x")

def required(clients):
    with open("counts", "a") as file:
        file.write(f"{clients} ")
    labels = torch.arange(120) % 2
    inputs = torch.arange(120.0)[:, None] / 120
    return from_arrays(inputs, labels, lambda: torch.nn.Linear(1, 2), by=iid(labels, clients), test=0.25)

def with_default(clients=3):
    return required(clients)

def with_none(clients=None):
    return required(clients or 4)

ready = from_arrays(torch.zeros(8, 1), torch.arange(8) % 2, lambda: torch.nn.Linear(1, 2), by=iid(8, 2))
"""
SHORT = ("--rounds", "1", "--backend", "sequential")


@pytest.fixture(autouse=True)
def in_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "mine.py").write_text(SOURCE)
    monkeypatch.chdir(tmp_path)


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize(
    ("arguments", "clients"),
    [
        ("mine.py:with_default", 3),
        ("mine.py:with_default --clients 5", 5),
        ("mine.py:with_default -o clients=6", 6),
        ("mine.py:with_none", 4),
        ("mine.py:required", 10),
        ("mine.py:ready", 2),
    ],
)
def test_only_the_flag_replaces_a_functions_number_of_clients(arguments: str, clients: int) -> None:
    done = murmur("simulate", *arguments.split(), *SHORT, "--json")
    assert json.loads(done.out)["clients"] == clients
    assert Path("imports").read_text() == "x"


@pytest.mark.release
@pytest.mark.parametrize("command", ["compare mine.py:with_default fedavg --seeds 1", "sweep mine.py:with_default"])
def test_experiments_keep_it_too(command: str) -> None:
    rate = "train.lr=[0.1]" if command.startswith("sweep") else "train.lr=0.1"
    done = murmur(*command.split(), *SHORT, "--set", rate)
    assert done.code == 0, done.out + done.err
    assert {*Path("counts").read_text().split()} == {"3"}
