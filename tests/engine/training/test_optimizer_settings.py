"""Schedules, parameter groups and kept state give the model of a script with one optimizer."""

from typing import Any

import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler
from torch.utils.data import TensorDataset

from murmur import simulate
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipes.rounds import Strategy

X = torch.randn(8, 4, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()


class Task:
    criterion = nn.CrossEntropyLoss()

    def model(self) -> nn.Module:
        torch.manual_seed(0)
        return nn.Linear(4, 2)

    def data(self, split: str) -> Any:
        return TensorDataset(X, Y)


@pytest.mark.parametrize("schedule", ["linear", "cosine"])
def test_rounds_of_one_site_continue_a_script(schedule: str) -> None:
    model: Any = Task().model()
    groups = [{"params": [model.weight]}, {"params": [model.bias], "lr": 0.3, "weight_decay": 0}]
    optimizer = torch.optim.AdamW(groups, lr=0.1, betas=(0.8, 0.95), weight_decay=0.5)
    rise = lr_scheduler.LinearLR(optimizer, 1 / 3, total_iters=2)
    fall = (
        lr_scheduler.CosineAnnealingLR(optimizer, 9)
        if schedule == "cosine"
        else lr_scheduler.LinearLR(optimizer, 1, 0, 9)
    )
    scheduler = lr_scheduler.SequentialLR(optimizer, [rise, fall], [3])
    for _ in range(12):
        optimizer.zero_grad()
        Task.criterion(model(X), Y).backward()
        optimizer.step()
        scheduler.step()
    train = {
        "optimizer": "AdamW",
        "lr": 0.1,
        "epochs": 4,
        "optimizer_options": {"betas": [0.8, 0.95], "weight_decay": 0.5},
        "lr_factors": {"bias": 3},
        "weight_decays": {"*ias": 0, "*": 0.5},
        "schedule": schedule,
        "warmup": 0.25,
        "keep_optimizer": True,
    }
    torch.testing.assert_close(simulate([Task()], rounds=3, train=train).state_dict(), model.state_dict())


def test_settings_that_would_have_no_effect_are_refused() -> None:
    with pytest.raises(OperatorError, match="matches no trained parameter, such as weight"):
        simulate([Task()], rounds=1, train={"lr_factors": {"head.*": 2}})
    with pytest.raises(OperatorError, match=r"remove train\.keep_optimizer"):
        simulate([Task()], rounds=1, strategy=Strategy(name="fednova"), train={"keep_optimizer": True})
