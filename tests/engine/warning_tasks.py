"""Tasks with one thing each to warn about, or to refuse."""

import warnings
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.data import TensorDataset, random_split


def table(rows: int, seed: int) -> TensorDataset:
    inputs = torch.randn(rows, 4, generator=torch.Generator().manual_seed(seed))
    return TensorDataset(inputs, (inputs[:, 0] > 0).long())


class Healthy:
    criterion: Any = nn.CrossEntropyLoss()

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(4, 6), nn.BatchNorm1d(6), nn.Dropout(0.2), nn.Linear(6, 2))

    def data(self, split: str) -> Any:
        return table(32, seed=len(split))

    def metrics(self, output: Tensor, target: Tensor) -> Any:
        return {"accuracy": ((output.argmax(1) == target).sum(), len(target))}


class Overlap(Healthy):
    def data(self, split: str) -> Any:
        parts = random_split(table(200, seed=0), [120, 80], torch.Generator().manual_seed(len(split)))
        return parts[split == "test"]


class RandomTest(Healthy):
    def collate(self, items: list[Any]) -> Any:
        inputs, target = torch.utils.data.default_collate(items)
        return inputs + torch.randn(4), target


class UnusedWeights(Healthy):
    def sampling_weights(self) -> list[float]:
        return [1.0] * 32


class FrozenNorm(Healthy):
    def model(self) -> nn.Module:
        model = super().model()
        model[:2].requires_grad_(False)
        return model


class EvalNorm(Healthy):
    def model(self) -> nn.Module:
        model = super().model()
        model[1].eval()
        return model


class WithOptimizer(nn.Linear):
    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.Adam(self.parameters())


class UnusedOptimizer(Healthy):
    def model(self) -> nn.Module:
        return WithOptimizer(4, 2)


class OutsideParameter(Healthy):
    def __init__(self) -> None:
        self.temperature = nn.Parameter(torch.ones(()))

    def criterion(self, output: Tensor, target: Tensor) -> Tensor:
        return F.cross_entropy(output / self.temperature, target)


class NoSum(Healthy):
    def loss(self, output: Tensor, target: Tensor) -> Tensor:
        return F.cross_entropy(output - output.mean(0), target, reduction="sum")


class MeanMetric(Healthy):
    def metrics(self, output: Tensor, target: Tensor) -> Any:
        return {"accuracy": (output.softmax(1).max(1).values.mean(), len(target))}


class MeanOfBatches(Healthy):
    def metrics(self, output: Tensor, target: Tensor) -> Any:
        return {"accuracy": (output.softmax(1).max(1).values.mean(), 1)}


class ConstantMetric(Healthy):
    def metrics(self, output: Tensor, target: Tensor) -> Any:
        return {"accuracy": (0.5, 1)}


class AlmostAdditiveMetric(Healthy):
    """Its sum has a constant for each batch, so two parts of 8 examples give 0.5 % more than the whole."""

    def metrics(self, output: Tensor, target: Tensor) -> Any:
        return {"accuracy": (len(target) + 0.04, len(target))}


class Centered(nn.Linear):
    def __init__(self) -> None:
        super().__init__(4, 2)
        self.register_buffer("mean", torch.zeros(4), persistent=False)

    def forward(self, inputs: Tensor) -> Tensor:
        if self.training:
            self.mean = 0.5 * self.mean + 0.5 * inputs.mean(0)
        return super().forward(inputs - self.mean)


class UnsavedStatistic(Healthy):
    def model(self) -> nn.Module:
        return Centered()


class WarnsOfSmallBatches(Healthy):
    def criterion(self, output: Tensor, target: Tensor) -> Tensor:
        if len(target) < 8:
            warnings.warn("the batch is too small for a stable loss", stacklevel=1)
        return F.cross_entropy(output, target)


class TargetFromCollate(Healthy):
    def data(self, split: str) -> Any:
        return [{"features": inputs} for inputs, _ in table(32, seed=len(split))]

    def collate(self, items: list[Any]) -> Any:
        inputs = torch.stack([item["features"] for item in items])
        return inputs, (inputs[:, 0] > 0).long()


class MixupWithoutEffect(Healthy):
    """As in the mixup paper's code: for test data, the share is 1, but the partners are drawn all the same."""

    def collate(self, items: list[Any], split: str) -> Any:
        inputs, target = torch.utils.data.default_collate(items)
        share = torch.rand(()) if split == "train" else torch.ones(())
        partners = torch.randperm(len(items))
        return share * inputs + (1 - share) * inputs[partners], (target, target[partners], share)

    def criterion(self, output: Tensor, target: Any) -> Tensor:
        own, partners, share = target
        return share * F.cross_entropy(output, own) + (1 - share) * F.cross_entropy(output, partners)

    def metrics(self, output: Tensor, target: Any) -> Any:
        return super().metrics(output, target[0])


class RandomTargets(Healthy):
    def collate(self, items: list[Any]) -> Any:
        inputs, target = torch.utils.data.default_collate(items)
        return inputs, target[torch.randperm(len(items))]


class SeededNoise(Healthy):
    def collate(self, items: list[Any], split: str) -> Any:
        inputs, target = torch.utils.data.default_collate(items)
        generator = None if split == "train" else torch.Generator().manual_seed(0)
        return inputs + torch.randn(4, generator=generator), target
