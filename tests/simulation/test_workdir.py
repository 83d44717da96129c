"""A simulation in a folder that the user has named loses no file that was there before."""

import os
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from murmur.protocol.errors import OperatorError
from murmur.protocol.system.locks import try_lock
from murmur.simulation import History, simulate, workdir

pytestmark = pytest.mark.slow


class LocalBias:
    local = ("bias",)

    def model(self) -> nn.Module:
        return nn.Linear(1, 1)

    def data(self, split: str) -> TensorDataset:
        return TensorDataset(torch.ones(2, 1), torch.full((2, 1), 3.0))

    def loss(self, output: Tensor, target: Tensor) -> Tensor:
        return (output - target).square().sum()


def simulate_in(folder: Path, **arguments: Any) -> History:
    defaults = {"rounds": 2, "backend": "sequential", "progress": False}
    return simulate([LocalBias()] * 3, folder=folder, **(defaults | arguments))


def contents(folder: Path) -> dict[Path, bytes]:
    return {path.relative_to(folder): path.read_bytes() for path in folder.rglob("*.safetensors")}


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("backend", ["sequential", "processes"])
def test_the_users_files_stay(tmp_path: Path, backend: str):
    users_files = [tmp_path / "clients" / "lyon.csv", tmp_path / "worker-notes" / "todo.txt"]
    for path in users_files:
        path.parent.mkdir()
        path.write_text("mine")
        os.utime(path, (0, 0))

    simulate_in(tmp_path, backend=backend, workers=1)

    assert all(path.exists() for path in users_files)
    assert {path.name for path in tmp_path.iterdir() if path.is_dir()} == {"clients", "worker-notes"}


@pytest.mark.release
def test_a_second_simulation_neither_overwrites_nor_uses_the_files_of_the_first(tmp_path: Path, caplog):
    folder = tmp_path / "versions"
    simulate_in(folder, rounds=3, seed=1)
    first_files = contents(folder)
    simulate_in(tmp_path / "alone", cohort=1)

    simulate_in(folder, cohort=1)

    moved_files = {"earlier-1" / name: content for name, content in first_files.items()}
    assert contents(folder) == contents(tmp_path / "alone") | moved_files
    assert f"moved to {folder / 'earlier-1'}" in caplog.text


def test_a_simulation_can_continue_from_a_version_in_its_folder(tmp_path: Path):
    last_version = simulate_in(tmp_path).model
    weights = last_version.read_bytes()

    simulate_in(tmp_path, init=last_version)

    assert (tmp_path / "version-0.safetensors").read_bytes() == weights
    assert (tmp_path / "earlier-1" / last_version.name).read_bytes() == weights


def test_two_simulations_never_run_in_one_folder(tmp_path: Path):
    def start_another(_: object) -> None:
        with pytest.raises(OperatorError, match="another simulation is running in"):
            simulate_in(tmp_path)

    simulate_in(tmp_path, on_round=start_another)


def test_a_process_that_a_task_has_forked_does_not_keep_the_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    inherited: list[int] = []  # a forked process has such copies of the descriptors

    def lock_and_copy(descriptor: int) -> bool:
        inherited.append(os.dup(descriptor))
        return try_lock(descriptor)

    monkeypatch.setattr(workdir, "try_lock", lock_and_copy)
    for _ in range(2):
        with workdir.claim_folder(tmp_path):
            pass
    for descriptor in inherited:
        os.close(descriptor)
