"""FedAvg as a script whose sites each keep one model, call `train()` on it, and load each version into it.

It also has the parts of models and losses that the tests of constants and of remedies share.
"""

import copy
import logging
from fnmatch import fnmatchcase
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from murmur.simulation import simulate

from .zoo import EPOCHS, LR, ROUNDS, SIZES, Case, sites


def run(case: Case, **how: Any) -> Any:
    how = {"strategy": {"name": "fedavg"}} | how
    return simulate(sites(case), rounds=ROUNDS, train={"lr": LR, "epochs": EPOCHS} | case.train, **how)


def assert_equals_script(case: Case, script: Case | None = None, **how: Any) -> None:
    """Compare a simulation of the case with a plain loop, by default over the same case."""
    expected = script_weights(script or case)
    for name, tensor in run(case, **how).state_dict().items():
        torch.testing.assert_close(
            tensor, expected[name], rtol=1e-4, atol=1e-5, msg=lambda text, n=name: f"{n}: {text}"
        )


def script_weights(case: Case) -> dict[str, Tensor]:
    tasks = sites(case)
    models = [task.model() for task in tasks]
    local = case.members.get("local", ())
    version = {
        name: tensor.clone()
        for name, tensor in models[0].state_dict().items()
        if not any(fnmatchcase(name, pattern) for pattern in local)
    }

    for _ in range(ROUNDS):
        for task, model in zip(tasks, models, strict=True):
            model.load_state_dict(version, strict=False)
            _train(case, task, model)
        states = [model.state_dict() for model in models]
        version = {name: _mean([state[name] for state in states]) for name in version}
    return version


def _train(case: Case, task: Any, model: nn.Module) -> None:
    data = task.data("train")
    inputs, target = case.batch([data[row] for row in range(len(data))])
    teacher = copy.deepcopy(model).eval() if "distill" in case.train else None
    optimizer = torch.optim.SGD(model.parameters(), case.train.get("lr", LR))

    model.train()
    for _ in range(EPOCHS):
        optimizer.zero_grad()
        output = model(**inputs) if isinstance(inputs, dict) else model(inputs)
        if case.criterion is not None:
            loss = case.criterion(output, target)
        else:
            loss = task.loss(output, target) / (task.count(target) if hasattr(task, "count") else len(target))
        if teacher is not None:
            loss += case.train["distill"]["weight"] * task.distill(output, teacher(inputs).detach()) / len(target)
        loss.backward()
        optimizer.step()


def _mean(tensors: list[Tensor]) -> Tensor:
    if tensors[0].dtype == torch.bool:
        return tensors[0]
    mean = sum(size * tensor.double() for size, tensor in zip(SIZES, tensors, strict=True)) / sum(SIZES)
    assert isinstance(mean, Tensor)
    return (mean if tensors[0].is_floating_point() else mean.round()).to(tensors[0].dtype)


def warnings_of(caplog: pytest.LogCaptureFixture) -> list[str]:
    """Return the different warnings that Murmur has logged."""
    records = [record for record in caplog.records if record.name.startswith("murmur.")]
    return [*dict.fromkeys(record.getMessage() for record in records if record.levelno >= logging.WARNING)]


def called_once(model: nn.Module) -> nn.Module:
    with torch.no_grad():
        model(torch.zeros(2, 4))
    return model


def fills_table(model: Any, x: Tensor) -> Tensor:
    if model.table is None or len(model.table) < 4:
        model.table = torch.arange(4.0, device=x.device).cos()
    return model.head(x * model.table)


def frozen_norm() -> nn.Module:
    return nn.BatchNorm1d(4).requires_grad_(False)


def pairwise(output: Tensor, target: Tensor) -> Tensor:
    return (output - output.mean(0) - target).square().mean()
