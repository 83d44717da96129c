"""Masked simulations of a large model compute what real sites do in 16 bits."""

import math
from pathlib import Path
from typing import Any

import pytest
import torch
from stored_runs import cut_in
from torch import nn
from torch.utils.data import TensorDataset

from murmur import simulate
from murmur.protocol.recipe import Recipe
from murmur.simulation import History
from tests.recipes import fedavg_recipe

pytestmark = pytest.mark.slow


class Site:
    criterion = nn.CrossEntropyLoss()

    def __init__(self, number: int) -> None:
        self.x = torch.randn(8 + 4 * number, 600, generator=torch.Generator().manual_seed(number))

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(600, 440), nn.LayerNorm(440), nn.Tanh(), nn.Linear(440, 3))

    def data(self, split: str) -> TensorDataset:
        return TensorDataset(self.x, self.x[:, :3].argmax(1))


class Gate(nn.Module):
    """It multiplies all gradients by 0.001 until its offset has moved."""

    def __init__(self) -> None:
        super().__init__()
        self.offset = nn.Parameter(torch.zeros(3))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return (x + self.offset) * (1.0 if self.offset.any() else 0.001)


class Jumps(Site):
    def model(self) -> nn.Module:
        return nn.Sequential(super().model(), Gate())


def recipe(**settings: Any) -> Recipe:
    return fedavg_recipe({"name": "t", "task": "t", "rounds": 3, "train": {"lr": 0.002, "batch_size": 32}} | settings)


def sites(kind: type[Site] = Site, count: int = 3) -> list[Site]:
    return [kind(number) for number in range(count)]


def bits(history: History) -> list[int]:
    values = sum(tensor.numel() for tensor in history.state_dict().values())
    return [round(8 * each.sent_bytes / len(each.cohort) / values) for each in history.rounds]


def largest_difference(first: History, second: History) -> float:
    other = second.state_dict()
    return max(float((tensor - other[name]).abs().max()) for name, tensor in first.state_dict().items())


def distance(first: History, second: History) -> float:
    other = second.state_dict()
    return math.hypot(*(float((tensor - other[name]).norm()) for name, tensor in first.state_dict().items()))


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize(
    ("strategy", "expected_bits"),
    [({}, [48, 32, 16]), ({"weighting": "uniform"}, [32, 32, 16]), ({"name": "fednova"}, [48, 32, 16])],
    ids=["by examples", "uniform", "fednova"],
)
def test_the_model_is_that_of_plain_rounds(strategy: dict[str, Any], expected_bits: list[int], caplog: Any) -> None:
    masked = simulate(sites(), recipe(strategy=strategy), secure="ideal")
    assert bits(masked) == expected_bits
    assert largest_difference(masked, simulate(sites(), recipe(strategy=strategy), secure=False)) < 1e-5
    assert not caplog.records


@pytest.mark.release
def test_an_outgrown_round_is_repeated_with_the_same_clients(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("murmur.rounds.fixed_point_mean.FIRST_SCALED_ROUND", 2)  # the round of the jump
    settings = recipe(cohort={"size": 3})
    masked = simulate(sites(Jumps, 6), settings, secure="ideal")
    plain = simulate(sites(Jumps, 6), settings, secure=False)
    assert bits(masked) == [48, 48, 16]
    assert [each.cohort for each in masked.rounds] == [each.cohort for each in plain.rounds]
    assert largest_difference(masked, plain) < 1e-5


@pytest.mark.release
def test_real_masks_and_a_resumed_run_give_the_same_bits(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    whole = simulate(sites(), recipe(), secure="ideal")
    run = cut_in(3, tmp_path, monkeypatch, sites(), recipe(), secure="real")
    resumed = simulate(sites(), store=tmp_path, resume=run)
    assert bits(resumed) == [48, 32, 16]
    assert resumed.model.read_bytes() == whole.model.read_bytes()


@pytest.mark.parametrize(("optimizer", "lr", "vectors"), [("SGD", 0.002, 1), ("Adam", 1e-4, 2)])
def test_auto_sends_16_bits_and_gets_the_model_of_exact_rounds(
    optimizer: str, lr: float, vectors: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    train = {"optimizer": optimizer, "lr": lr, "batch_size": 32}
    settings = recipe(rounds=4, strategy={"name": "auto"}, train=train)
    masked = simulate(sites(), settings, secure="ideal")
    assert [round(each / vectors) for each in bits(masked)[2:]] == [16, 16]
    assert masked.rounds[-1].received_bytes / 3 == pytest.approx(1.5 * masked.model.stat().st_size, rel=0.01)

    monkeypatch.setattr("murmur.protocol.controls.LARGE_MODEL", 1 << 30)  # the mean gradient keeps float32
    exact = simulate(sites(), settings, secure=False)
    first = simulate(sites(), recipe(rounds=0), secure=False)
    assert distance(masked, exact) < 0.03 * distance(first, exact)


class UnscaledColumn(Site):
    def __init__(self, number: int) -> None:
        super().__init__(number)
        self.x[:, 5] *= 1e4


def test_auto_keeps_32_bits_if_one_column_dwarfs_the_other_gradients() -> None:
    settings = recipe(strategy={"name": "auto"}, train={"optimizer": "Adam", "lr": 1e-4, "batch_size": 32})
    assert bits(simulate(sites(UnscaledColumn), settings, secure="ideal"))[2] // 2 == 32  # of two vectors
