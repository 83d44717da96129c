"""The workload of `benchmarks.versus_flower`, which copies this folder. BENCH_WIDTHS has the hidden layers' widths."""

# pyright: basic, reportArgumentType=false, reportMissingImports=false

import itertools
import os

import numpy as np
import torch
from torch import nn
from torch.utils.data import TensorDataset

ROWS = 64
STEPS = 2
LR = 0.01


def net() -> nn.Sequential:
    widths = [13, *map(int, os.environ["BENCH_WIDTHS"].split()), 2]
    layers = [layer for pair in itertools.pairwise(widths) for layer in (nn.Linear(*pair), nn.ReLU())]
    return nn.Sequential(*layers[:-1])


def rows(site: int) -> tuple[torch.Tensor, torch.Tensor]:
    x = torch.randn(ROWS, 13, generator=torch.Generator().manual_seed(site))
    return x, (x[:, 0] + x[:, 1] > 0).long()


def examples(site: int) -> int:
    return ROWS


def trained(arrays: list[np.ndarray], site: int, round: int = 1) -> list[np.ndarray]:
    """The weights after a site's steps of SGD; by hand, because torch.optim takes seconds to import."""
    weights = [torch.tensor(array, dtype=torch.float32, requires_grad=True) for array in arrays]
    x, y = rows(site)
    for _ in range(STEPS):
        output = nn.functional.linear(x, *weights[:2])
        for first in range(2, len(weights), 2):
            output = nn.functional.linear(output.relu(), *weights[first : first + 2])
        gradients = torch.autograd.grad(nn.functional.cross_entropy(output, y), weights)
        with torch.no_grad():
            for weight, gradient in zip(weights, gradients, strict=True):
                weight.sub_(gradient, alpha=LR)
    return [weight.detach().numpy() for weight in weights]


class Task:
    """The same for Murmur."""

    criterion = nn.CrossEntropyLoss()

    def __init__(self, site: int = 0) -> None:
        self.site = site

    def model(self) -> nn.Module:
        return net()

    def data(self, split: str) -> TensorDataset | None:
        return TensorDataset(*rows(self.site)) if split == "train" else None
