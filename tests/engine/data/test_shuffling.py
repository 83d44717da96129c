"""A short beginning of a permutation is computed alone."""

from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import Dataset

from murmur import simulate
from murmur.engine.data.shuffling import permutation


@pytest.mark.parametrize("seed", [0, 7, 2**63 - 5])
@pytest.mark.parametrize("length", [64, 6400, 200_003])
def test_the_beginning_is_that_of_torch(length: int, seed: int) -> None:
    whole = torch.randperm(length, generator=torch.Generator().manual_seed(seed))
    needed = length // 64
    assert permutation(length, seed, needed).tolist() == whole[:needed].tolist()


def test_a_beginning_of_billions_has_different_rows_from_all_over_the_data() -> None:
    rows = permutation(10**11, seed=1, needed=4000)
    assert len(rows.unique()) == 4000
    assert torch.bincount(rows * 4 // 10**11).tolist() == pytest.approx([1000] * 4, abs=100)


def test_a_few_steps_train_on_billions_of_examples() -> None:
    class Offsets(Dataset[Any]):
        def __len__(self) -> int:
            return 9 * 10**9

        def __getitem__(self, offset: int) -> tuple[torch.Tensor, torch.Tensor]:
            return torch.zeros(1), torch.ones(1)

    class Task:
        criterion = nn.MSELoss()

        def model(self) -> nn.Module:
            layer = nn.Linear(1, 1)
            nn.init.zeros_(layer.bias)
            return layer

        def data(self, split: str) -> Offsets | None:
            return Offsets() if split == "train" else None

    history = simulate({"a": Task()}, rounds=1, train={"steps": 2, "lr": 0.25, "optimizer": "SGD"})
    assert history.state_dict()["bias"].item() == 0.75  # each step halves the distance to 1
