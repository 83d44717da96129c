"""Tasks for `murmur client check` that are written as scripts for a GPU are."""

from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.data import TensorDataset


class Plain:
    criterion = nn.CrossEntropyLoss()

    def model(self) -> nn.Module:
        return nn.Linear(4, 2)

    def data(self, split: str) -> Any:
        return TensorDataset(torch.randn(64, 4, generator=torch.Generator().manual_seed(0)), torch.arange(64) % 2)

    def metrics(self, output: Tensor, target: Tensor) -> dict[str, tuple[Tensor, int]]:
        return {"accuracy": ((output.argmax(1) == target).sum(), len(target))}


class AllOnGpu(Plain):
    """Model, data and the loss's class weights are already on the GPU."""

    contract = {"ranges": {"input": [-9, 9]}, "labels": [0, 1]}  # noqa: RUF012

    def __init__(self) -> None:
        weights = torch.tensor([1.0, 3.0]).cuda()
        self.criterion = lambda output, target: F.cross_entropy(output, target, weight=weights)

    def model(self) -> nn.Module:
        return super().model().cuda()

    def data(self, split: str) -> Any:
        return TensorDataset(*(tensor.cuda() for tensor in super().data(split).tensors))


@dataclass
class Visit:
    values: Tensor


class VisitModel(nn.Linear):
    def forward(self, visit: Visit) -> Tensor:
        return super().forward(visit.values)


class DataclassBatches(Plain):
    def model(self) -> nn.Module:
        return VisitModel(4, 2)

    def data(self, split: str) -> Any:
        return [(Visit(values), label) for values, label in super().data(split)]

    def collate(self, items: list[tuple[Visit, Tensor]]) -> tuple[Visit, Tensor]:
        visits, labels = zip(*items, strict=True)
        return Visit(torch.stack([visit.values for visit in visits])), torch.stack(labels)


class Scans(Plain):
    """Few weights, and megabytes of activations for each example."""

    def model(self) -> nn.Module:
        return nn.Sequential(
            nn.Unflatten(1, (1, 4)),
            nn.Upsample(size=32_768),
            nn.Conv1d(1, 8, kernel_size=1),
            nn.Tanh(),
            nn.AdaptiveAvgPool1d(1),
            nn.Flatten(),
            nn.Linear(8, 2),
        )
