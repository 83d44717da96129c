"""The benchmark's models, with settings that were chosen for the pooled data."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import SGD, Adam, AdamW

from . import data

RESNET = "microsoft/resnet-18"


def accuracy(output: Tensor, target: Tensor) -> Tensor:
    return (output.argmax(1) == target).float().mean()


def average_precision(output: Tensor, target: Tensor) -> Tensor:
    hits = target[(output[:, 0] - output[:, 1]).argsort(stable=True)]
    return (hits * hits.cumsum(0) / torch.arange(1, len(hits) + 1)).sum() / hits.sum()


def dice(output: Tensor, target: Tensor) -> Tensor:
    pairs = [(output.argmax(1) == label, target == label) for label in (1, 2)]
    return torch.stack(
        [2 * (predicted & actual).sum() / (predicted.sum() + actual.sum()) for predicted, actual in pairs]
    ).mean()


@dataclass(frozen=True)
class Workload:
    """A script's settings, and the sites with which it is measured.

    Attributes:
        schedule: "cosine" steps after each epoch, and "linear" after each batch.
        is_unseen: Whether it first ran after the method of `auto` was chosen.
    """

    read: Callable[[Path], data.Data]
    model: Callable[[], nn.Module]
    optimizer: Callable[[Any], torch.optim.Optimizer]
    epochs: int
    divisions: tuple[str, ...]
    batch_size: int = 64
    schedule: str = ""
    clip_norm: float = 0.0
    score: Callable[[Tensor, Tensor], Tensor] = accuracy
    is_unseen: bool = False


def dense(*sizes: int) -> nn.Module:
    layers = [layer for inputs, outputs in pairwise(sizes) for layer in (nn.Linear(inputs, outputs), nn.ReLU())]
    return nn.Sequential(nn.Flatten(), *layers[:-1])


def cnn(classes: int, norm: Callable[[int], nn.Module] = nn.BatchNorm2d) -> nn.Module:
    first = (nn.Conv2d(1, 8, 3, 2, 1, bias=False), norm(8), nn.ReLU())
    second = (nn.Conv2d(8, 16, 3, 2, 1, bias=False), norm(16), nn.ReLU())
    return nn.Sequential(*first, *second, nn.Flatten(), nn.Linear(256, classes))


def bag_of_words() -> nn.Module:
    return nn.Sequential(nn.EmbeddingBag(1000, 16), nn.Linear(16, 16))


def dense_with_norm() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(196, 64), nn.BatchNorm1d(64), nn.ReLU(), nn.Linear(64, 10))


def segmenter(norm: Callable[[int], nn.Module]) -> nn.Module:
    down = (nn.Conv3d(1, 16, 4, 2, 1), norm(16), nn.ReLU())
    middle = (nn.Conv3d(16, 16, 3, 1, 2, 2), norm(16), nn.ReLU())
    return nn.Sequential(*down, *middle, nn.ConvTranspose3d(16, 3, 2, 2))


class Letters(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Embedding(27, 16)
        self.lstm = nn.LSTM(16, 32, batch_first=True)
        self.head = nn.Linear(32, 27)

    def forward(self, letters: Tensor) -> Tensor:
        return self.head(self.lstm(self.embed(letters))[0]).transpose(1, 2)


class LastLayer(nn.Module):
    """The last layer of a pretrained encoder, with a new head."""

    def __init__(self) -> None:
        from transformers import AutoModel

        super().__init__()
        self.head = nn.Linear(384, 16)
        self.layer = AutoModel.from_pretrained(data.ENCODER, local_files_only=True).encoder.layer[-1].train()

    def forward(self, states: Tensor) -> Tensor:
        return self.head(self.layer(states).mean(1))


class ResNet(nn.Module):
    """A pretrained ResNet-18 with a new head. It gets the images at twice their size."""

    def __init__(self) -> None:
        from transformers import AutoModel

        super().__init__()
        self.head = nn.Linear(512, 10)
        self.body = AutoModel.from_pretrained(RESNET).train()

    def forward(self, images: Tensor) -> Tensor:
        enlarged = nn.functional.interpolate(images, scale_factor=2).expand(-1, 3, -1, -1)
        return self.head(self.body(enlarged).pooler_output.flatten(1))


def sgd(lr: float) -> Callable[[Any], SGD]:
    return partial(SGD, lr=lr, momentum=0.9, weight_decay=5e-4)


_DENSE = partial(dense, 196, 64, 10)
_MORE_CLOTHES = partial(data.clothes, rows=16000)
_FAST_ADAM = partial(Adam, lr=0.01)
WORKLOADS = {
    "dense": Workload(data.clothes, _DENSE, Adam, 15, ("0.1-4", "unequal-4", "0.5-20")),
    "one-epoch": Workload(_MORE_CLOTHES, _DENSE, partial(Adam, lr=2e-3), 1, ("0.1-4",), batch_size=32),
    "two-epochs": Workload(_MORE_CLOTHES, _DENSE, AdamW, 2, ("0.1-4",), batch_size=32),
    "three-epochs": Workload(partial(data.clothes, rows=6000), _DENSE, Adam, 3, ("0.5-10",)),
    "batch-norm": Workload(data.clothes, partial(cnn, 10), sgd(0.05), 8, ("0.5-4", "0.1-4"), schedule="cosine"),
    "high-rate": Workload(
        data.clothes, partial(cnn, 10, nn.Identity), sgd(0.15), 6, ("random-4", "0.1-4"), schedule="cosine"
    ),
    "overfits": Workload(data.mislabelled_clothes, partial(cnn, 10), sgd(0.05), 20, ("random-4",), schedule="cosine"),
    "rare-outcome": Workload(
        data.mammograms, partial(dense, 6, 32, 32, 2), Adam, 15, ("0.5-4",), score=average_precision
    ),
    "heart": Workload(data.heart, partial(dense, 10, 2), sgd(0.01), 30, ("natural",), batch_size=32),
    "words": Workload(data.answers, bag_of_words, _FAST_ADAM, 8, ("natural",), batch_size=32),
    "scanners": Workload(
        partial(data.with_scanners, data.clothes), partial(cnn, 10), partial(AdamW, lr=2e-3), 8, ("imitated",)
    ),
    "scanners-and-skew": Workload(
        partial(data.with_scanners, data.clothes, skew=0.5),
        partial(cnn, 10),
        sgd(0.05),
        8,
        ("imitated",),
        schedule="cosine",
    ),
    "two-classes-each": Workload(data.clothes_by_class, dense_with_norm, AdamW, 4, ("imitated",), batch_size=50),
    "large-offsets": Workload(data.shifted_digits, _DENSE, partial(AdamW, lr=3e-3), 3, ("imitated",), batch_size=50),
    "letters": Workload(data.plays, Letters, _FAST_ADAM, 8, ("natural",), schedule="linear", is_unseen=True),
    "x-rays": Workload(data.xrays, partial(cnn, 2), Adam, 10, ("0.5-4",), is_unseen=True),
    "glyphs": Workload(data.glyphs, partial(cnn, 242, nn.Identity), sgd(0.01), 12, ("natural",), is_unseen=True),
    "pretrained": Workload(
        data.encoded_answers,
        LastLayer,
        partial(AdamW, lr=5e-4),
        3,
        ("0.5-3",),
        batch_size=32,
        schedule="linear",
        clip_norm=1.0,
        is_unseen=True,
    ),
    "one-epoch-words": Workload(data.answers, bag_of_words, _FAST_ADAM, 1, ("natural",), batch_size=8, is_unseen=True),
    "two-epoch-x-rays": Workload(
        data.xrays, partial(cnn, 2), sgd(0.02), 2, ("0.5-4",), batch_size=16, schedule="linear", is_unseen=True
    ),
    "hippocampus": Workload(
        data.hippocampus,
        partial(segmenter, partial(nn.GroupNorm, 4)),
        _FAST_ADAM,
        16,
        ("random-3",),
        batch_size=2,
        schedule="cosine",
        score=dice,
        is_unseen=True,
    ),
    "x-ray-scanners": Workload(
        partial(data.with_scanners, data.xrays), partial(cnn, 2), Adam, 10, ("imitated",), is_unseen=True
    ),
    "resnet-scanners": Workload(
        partial(data.with_scanners, partial(data.clothes, rows=1600)),
        ResNet,
        AdamW,
        2,
        ("imitated",),
        schedule="linear",
        is_unseen=True,
    ),
    "hippocampus-intensities": Workload(
        data.hippocampus_intensities,
        partial(segmenter, nn.BatchNorm3d),
        _FAST_ADAM,
        16,
        ("natural",),
        batch_size=2,
        schedule="cosine",
        score=dice,
        is_unseen=True,
    ),
}
