"""Tasks with a script's criterion, which averages over a batch."""

from functools import partial

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.data import TensorDataset

WEIGHT = torch.tensor([0.02, 0.3])  # sums far below 1, like 1 / examples of a class


def cox(output: Tensor, target: Tensor) -> Tensor:
    """Negative partial log-likelihood, the mean over the events."""
    time, event = target.T
    order = time.argsort(descending=True)
    risk, event = output[order, 0], event[order]
    return -((risk - risk.logcumsumexp(0)) * event).sum() / event.sum().clamp(min=1)


def info_nce(output: Tensor, target: Tensor) -> Tensor:
    one, other = F.normalize(output[:, :4], dim=1), F.normalize(output[:, 4:], dim=1)
    return F.cross_entropy(one @ other.T / 0.1, torch.arange(len(one), device=one.device))


def dice(output: Tensor, target: Tensor) -> Tensor:
    p, wanted = output[:, 1].sigmoid(), (target == 1).float()
    return 1 - (2 * (p * wanted).sum() + 1) / (p.sum() + wanted.sum() + 1)


def dice_by_image(output: Tensor, target: Tensor) -> Tensor:
    p, wanted = output[:, 1].sigmoid().flatten(1), (target == 1).float().flatten(1)
    return (1 - (2 * (p * wanted).sum(1) + 1) / (p.sum(1) + wanted.sum(1) + 1)).mean()


class Table:
    """63 rows of 5 numbers, sorted by class."""

    criterion = nn.CrossEntropyLoss(weight=WEIGHT)
    outputs = 2

    def __init__(self, site: int = 0, dropout: float = 0.0) -> None:
        self.site, self.dropout = site, dropout

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(5, 6), nn.Tanh(), nn.Dropout(self.dropout), nn.Linear(6, self.outputs))

    def data(self, split: str) -> TensorDataset:
        rows = torch.randn(63 - 7 * self.site, 5, generator=torch.Generator().manual_seed(self.site + 9 * len(split)))
        rows = rows[rows[:, 0].argsort()]
        return TensorDataset(rows, self.target(rows))

    def target(self, rows: Tensor) -> Tensor:
        return (rows[:, 0] > 0.8).long()


class Plain(Table):
    criterion = F.cross_entropy  # a function in a class, which Python would make a method


class Smooth(Table):
    criterion = partial(F.cross_entropy, weight=WEIGHT, label_smoothing=0.1)


class Method(Table):
    def criterion(self, output: Tensor, target: Tensor) -> Tensor:
        return F.cross_entropy(output, target, weight=WEIGHT)


class Binary(Table):
    outputs = 1

    def criterion(self, output: Tensor, target: Tensor) -> Tensor:
        return F.binary_cross_entropy_with_logits(output.squeeze(1), target.float(), pos_weight=torch.tensor(3.0))


class Cox(Table):
    outputs = 1
    criterion = staticmethod(cox)

    def target(self, rows: Tensor) -> Tensor:
        generator = torch.Generator().manual_seed(1)
        time = -torch.rand(len(rows), generator=generator).log() / rows[:, 0].exp()
        return torch.stack([time, (torch.rand(len(rows), generator=generator) < 0.7).float()], 1)

    def scores(self, output: Tensor, target: Tensor) -> dict[str, tuple[Tensor, Tensor]]:
        (time, event), risk = target.T, output[:, 0]
        first = (time[:, None] < time[None]) & (event[:, None] > 0)
        return {"c_index": (((risk[:, None] > risk[None]) & first).sum(), first.sum()), "spread": float(risk.std())}


def masked(output: Tensor, target: Tensor) -> Tensor:
    """Mean squared error over the measured values."""
    value, known = target.T
    return ((output[:, 0] - value) ** 2 * known).sum() / known.sum()


class Masked(Table):
    outputs = 1
    criterion = masked

    def target(self, rows: Tensor) -> Tensor:
        return torch.stack([rows.sum(1), (rows[:, 1] > -0.5).float()], 1)


class MaskedCounted(Masked):
    """Also returns the denominator of the mean."""

    def count(self, target: Tensor) -> Tensor:
        return target[:, 1].sum()


class Contrast(Table):
    outputs = 8
    criterion = info_nce


class Scans(Table):
    """Images of 6 × 6 pixels, some without a label."""

    criterion = nn.CrossEntropyLoss(ignore_index=255)

    def model(self) -> nn.Module:
        return nn.Conv2d(1, 2, 3, padding=1)

    def data(self, split: str) -> TensorDataset:
        generator = torch.Generator().manual_seed(self.site + len(split))
        images = torch.randn(40 - self.site, 1, 6, 6, generator=generator)
        target = (images[:, 0] > 0).long()
        known = torch.rand(target.shape, generator=generator) > torch.linspace(0, 0.9, len(images))[:, None, None]
        return TensorDataset(images, target.where(known, torch.tensor(255)))


class Overlap(Scans):
    criterion = dice


class OverlapByImage(Scans):
    criterion = dice_by_image


class Both(Scans):
    def criterion(self, output: Tensor, target: Tensor) -> Tensor:
        return F.cross_entropy(output, target, ignore_index=255) + dice(output, target)
