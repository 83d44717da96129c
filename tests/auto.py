"""One small training as a task and as a script, and `auto` as a plain loop that uses nothing of Murmur."""

from collections.abc import Sequence

import torch
from torch import nn
from torch.utils.data import TensorDataset

ROUNDS = 3
SIZES = (8, 16, 40)
PASSES = ((8, 4, 1.6),) * ROUNDS  # by round and site: the 16 batches of pooled training
SCRIPT = """
import sys

import torch
from torch.utils.data import DataLoader, TensorDataset

import murmur

site = int(sys.argv[-1])
size = (8, 16, 40)[site]
dataset = TensorDataset(torch.full((size, 1), site + 1.0), torch.full((size, 1), 3.0 - 2 * site))
loader = DataLoader(dataset, 4, shuffle=True)
model = torch.nn.Linear(1, 1)
torch.nn.init.zeros_(model.weight)
torch.nn.init.zeros_(model.bias)
optimizer = torch.optim.Adam(model.parameters(), 0.02)
for epoch in murmur.epochs(range(3), model, loader):
    for x, y in loader:
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(model(x), y).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 6.0)
        optimizer.step()
"""
TRAIN = {"batch_size": 4, "optimizer": "Adam", "lr": 0.02, "keep_optimizer": True, "clip_norm": 6.0}


class Line:
    """The task for `SCRIPT`. All rows of a site are equal, so their order has no effect."""

    criterion = nn.MSELoss()

    def __init__(self, site: int) -> None:
        self.site = site

    def model(self) -> nn.Module:
        model = nn.Linear(1, 1)
        nn.init.zeros_(model.weight)
        nn.init.zeros_(model.bias)
        return model

    def data(self, split: str) -> TensorDataset:
        shape = (SIZES[self.site], 1)
        return TensorDataset(torch.full(shape, self.site + 1.0), torch.full(shape, 3.0 - 2 * self.site))


def plain_auto(
    passes_by_round: Sequence[Sequence[float]] = PASSES, strength: float = 0.9, *, per_step: bool = False
) -> dict[str, torch.Tensor]:
    """With `per_step`, updates are divided by their steps, and their mean is multiplied by the mean steps."""
    weights = [torch.zeros(2, requires_grad=True) for _ in SIZES]
    optimizers = [torch.optim.Adam([weight], 0.02) for weight in weights]
    shares = torch.tensor(SIZES) / sum(SIZES)
    gradients = torch.zeros(len(SIZES), 2)
    offsets = torch.zeros_like(gradients)
    for passes in passes_by_round:
        start = weights[0].detach().clone()
        last_offsets = offsets
        offsets = strength * (shares @ gradients - gradients)
        gradients.zero_()
        for site, weight in enumerate(weights):
            steps = round(passes[site] * SIZES[site] / 4)
            if state := optimizers[site].state.get(weight):
                state["exp_avg_sq"].clamp_(min=-300 * offsets[site] * last_offsets[site] * (1 - 0.999 ** state["step"]))
            for _ in range(steps):
                weight.grad = None
                (weight[0] * (site + 1) + weight[1] - (3 - 2 * site)).square().backward()
                nn.utils.clip_grad_norm_([weight], 6.0)
                gradients[site] += weight.grad / steps
                weight.grad += offsets[site]
                optimizers[site].step()
        trained = torch.stack(weights).detach()
        mean = shares @ trained
        if per_step:
            site_steps = torch.tensor(SIZES) / 4
            mean = start + (shares @ site_steps) * (shares / site_steps) @ (trained - start)
        for weight in weights:
            weight.data.copy_(mean)
    return {"weight": mean[0], "bias": mean[1]}
