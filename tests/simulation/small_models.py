"""One small model for each way of training clients together."""

from collections.abc import Callable
from typing import Any

import torch
from alike import SIZES, Classes
from torch import Tensor, nn


def logistic() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(12, 4))


def mlp() -> nn.Module:
    return nn.Sequential(nn.Linear(12, 30), nn.ReLU(), nn.Sequential(nn.Linear(30, 40), nn.Tanh()), nn.Linear(40, 4))


def without_bias() -> nn.Module:
    return nn.Sequential(nn.Linear(12, 30, bias=False), nn.ReLU(), nn.Linear(30, 30, bias=False), nn.Linear(30, 4))


def cnn() -> nn.Module:
    convolved = nn.Conv2d(1, 4, 3, padding=1), nn.ReLU(), nn.Conv2d(4, 6, 2, groups=2, bias=False), nn.ReLU()
    return nn.Sequential(*convolved, nn.Flatten(), nn.Linear(36, 40), nn.ReLU(), nn.Linear(40, 4))


def pooled() -> nn.Module:
    """Convolutions where pooling leaves a row and a column, with many ties."""
    first = nn.Conv2d(1, 3, 2, padding=1), nn.ReLU(), nn.MaxPool2d(2)  # 3 x 4 to 4 x 5 to 2 x 2
    return nn.Sequential(*first, nn.Sequential(nn.Conv2d(3, 5, 1), nn.Tanh()), nn.Flatten(), nn.Linear(20, 4))


def dropout() -> nn.Module:
    return nn.Sequential(
        nn.Linear(12, 30), nn.Dropout(0.4), nn.ReLU(), nn.Linear(30, 30), nn.Dropout(), nn.Linear(30, 4)
    )


class Residual(nn.Module):
    """A custom forward method, with a frozen and an unused layer."""

    def __init__(self) -> None:
        super().__init__()
        self.fixed, self.inner = nn.Linear(12, 30).requires_grad_(False), nn.Linear(30, 30)
        generator = torch.Generator().manual_seed(1)  # the same at every client
        for parameter in self.fixed.parameters():
            parameter.copy_(0.3 * torch.randn(parameter.shape, generator=generator))
        self.outer, self.unused = nn.Linear(30, 4), nn.Linear(3, 3)

    def forward(self, x: Tensor) -> Tensor:
        hidden = torch.relu(self.fixed(x))
        return self.outer(hidden + torch.relu(self.inner(hidden)))


class Branches(nn.Module):
    """Convolutions in a custom forward method."""

    def __init__(self) -> None:
        super().__init__()
        self.wide, self.narrow = nn.Conv2d(1, 2, 3, padding=1), nn.Conv2d(1, 2, 1, bias=False)
        self.outer = nn.Linear(24, 4)

    def forward(self, x: Tensor) -> Tensor:
        return self.outer((torch.tanh(self.wide(x)) + self.narrow(x)).flatten(1))


class Twice(nn.Module):
    """A layer used twice per pass."""

    def __init__(self) -> None:
        super().__init__()
        self.again, self.outer = nn.Linear(12, 12), nn.Linear(12, 4)

    def forward(self, x: Tensor) -> Tensor:
        return self.outer(torch.tanh(self.again(torch.tanh(self.again(x)))))


class Tokens(nn.Module):
    """Several rows of a layer per example."""

    def __init__(self) -> None:
        super().__init__()
        self.each, self.outer = nn.Linear(4, 70), nn.Linear(210, 4)

    def forward(self, x: Tensor) -> Tensor:
        return self.outer(torch.relu(self.each(x.view(-1, 3, 4))).flatten(1))


class Scaled(nn.Module):
    """A parameter outside of torch's layers, and a norm with weights."""

    def __init__(self) -> None:
        super().__init__()
        self.scale, self.norm = nn.Parameter(torch.ones(12)), nn.LayerNorm(12)
        self.outer = nn.Linear(12, 4)

    def forward(self, x: Tensor) -> Tensor:
        return self.outer(self.norm(x * self.scale))


class Attentive(nn.Module):
    """Attention, and norms with weights."""

    def __init__(self) -> None:
        super().__init__()
        self.inner = nn.TransformerEncoderLayer(4, 2, 8, dropout=0.0, batch_first=True)
        self.outer = nn.Linear(4, 4)

    def forward(self, x: Tensor) -> Tensor:
        return self.outer(self.inner(x.view(-1, 3, 4)).mean(1))


MODELS: dict[str, tuple[Callable[[], nn.Module], tuple[int, ...]]] = {
    "logistic": (logistic, (3, 4)),
    "mlp": (mlp, (12,)),
    "without bias": (without_bias, (12,)),
    "cnn": (cnn, (1, 3, 4)),
    "pooled": (pooled, (1, 3, 4)),
    "branches": (Branches, (1, 3, 4)),
    "dropout": (dropout, (12,)),
    "residual": (Residual, (12,)),
    "twice": (Twice, (12,)),
    "tokens": (Tokens, (12,)),
    "vmap": (Scaled, (12,)),
    "attention": (Attentive, (12,)),
}


def federation(model: str, sizes: tuple[int, ...] = SIZES, dtype: torch.dtype = torch.float64) -> list[Any]:
    make, shape = MODELS[model]
    return [Classes(make, k, rows, shape, dtype) for k, rows in enumerate(sizes)]
