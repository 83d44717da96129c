"""A task's own optimizer and schedule give the model of its script, and the recipe's explicit settings win."""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import nn, optim
from torch.optim import lr_scheduler
from torch.utils.data import TensorDataset

from murmur import simulate
from murmur.engine.checks.member_check import unused_members
from murmur.engine.model.files import initial_model, write_tensors
from murmur.engine.task.job import Job
from murmur.engine.training.loop import run_job
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe import parse_recipe
from murmur.protocol.recipes.training import Parallel, Train

pytestmark = pytest.mark.release

X = torch.randn(8, 4, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()
SAME_X = X[:1].repeat(8, 1)  # with equal examples, the order of batches does not matter
SAME_Y = Y[:1].repeat(8)


class Plain:
    criterion = nn.CrossEntropyLoss()

    def model(self) -> nn.Module:
        torch.manual_seed(0)
        return nn.Linear(4, 2)

    def data(self, split: str) -> Any:
        return TensorDataset(SAME_X, SAME_Y) if split == "train" else TensorDataset(X, Y)


def task_with(**members: Any) -> Any:
    return type("Task", (Plain,), members)()


def adam(model: Any) -> optim.Optimizer:
    return optim.AdamW([{"params": [model.weight]}, {"params": [model.bias], "lr": 0.02, "weight_decay": 0}], lr=0.05)


def script(create: Callable[[Any], Any], steps: int, scheduler: Any = None, every: int = 1) -> dict[str, Any]:
    """Return the weights after a plain loop, which steps the scheduler after `every` steps."""
    model = Plain().model()
    optimizer = create(model)
    scheduler = scheduler and scheduler(optimizer)
    for step in range(1, steps + 1):
        optimizer.zero_grad()
        loss = Plain.criterion(model(SAME_X), SAME_Y)
        loss.backward()
        optimizer.step()
        if isinstance(scheduler, lr_scheduler.ReduceLROnPlateau):
            scheduler.step(loss.item())
        elif scheduler and step % every == 0:
            scheduler.step()
    return model.state_dict()


def assert_trains_like(expected: dict[str, Any], task: Any, rounds: int = 3, **arguments: Any) -> Any:
    history = simulate([task], rounds=rounds, **{"strategy": {"name": "fedavg"}} | arguments)
    torch.testing.assert_close(history.state_dict(), expected)
    return history


def warm_cosine(optimizer: optim.Optimizer) -> Any:
    parts = [lr_scheduler.LinearLR(optimizer, 0.1, total_iters=3), lr_scheduler.CosineAnnealingLR(optimizer, 9)]
    return lr_scheduler.SequentialLR(optimizer, parts, [3])


STEP_LR = partial(lr_scheduler.StepLR, step_size=2, gamma=0.5)


@pytest.mark.matrix(at_most=6)
@pytest.mark.parametrize(
    ("scheduler", "form", "every"),
    [
        (STEP_LR, lambda o, s: (o, s), 2),
        (STEP_LR, lambda o, s: ([o], [s]), 2),
        (STEP_LR, lambda o, s: {"optimizer": o, "lr_scheduler": s}, 2),
        (STEP_LR, lambda o, s: {"optimizer": o, "lr_scheduler": {"scheduler": s, "interval": "step"}}, 1),
        (STEP_LR, lambda o, s: ([o], [{"scheduler": s, "interval": "step", "frequency": 3}]), 3),
        (partial(lr_scheduler.OneCycleLR, max_lr=0.1, total_steps=12), lambda o, s: (o, s), 1),
        (partial(lr_scheduler.CosineAnnealingLR, T_max=6, eta_min=0.01), lambda o, s: (o, s), 2),
        (partial(lr_scheduler.LambdaLR, lr_lambda=lambda step: 0.9**step), lambda o, s: (o, s), 1),
        (partial(lr_scheduler.LambdaLR, lr_lambda=lambda epoch: 0.9**epoch), lambda o, s: (o, s), 2),
        (warm_cosine, lambda o, s: (o, s), 1),
    ],
)
def test_rounds_continue_the_scripts_optimizer_and_schedule(scheduler: Any, form: Any, every: int, caplog: Any) -> None:
    def configure_optimizers(self: Any, model: nn.Module) -> Any:
        optimizer = adam(model)
        return form(optimizer, scheduler(optimizer))

    task = task_with(configure_optimizers=configure_optimizers)
    assert_trains_like(script(adam, 12, scheduler, every), task, train={"epochs": 2, "batch_size": 4})
    assert not caplog.messages


def with_scheduler(scheduler: Any, create: Any = adam) -> Any:
    def optimizer(self: Any, model: nn.Module) -> Any:
        created = create(model)
        return created, scheduler(created)

    return task_with(optimizer=optimizer)


def sgd(model: nn.Module, **options: Any) -> optim.Optimizer:
    return optim.SGD(model.parameters(), **{"lr": 0.5} | options)


def test_a_site_that_missed_rounds_has_the_rate_of_the_round(tmp_path: Path) -> None:
    task = with_scheduler(partial(lr_scheduler.CosineAnnealingLR, T_max=600), sgd)  # made for more batches
    initial_model(task, 0, tmp_path / "model")
    files = {"model": tmp_path / "model", "update": tmp_path / "update"}
    run_job(
        task, Job(id="j", kind="train", train=Train(), mu=0, metrics=(), seed=0, round=3, rounds=4, client="a", **files)
    )

    halfway = script(partial(sgd, lr=0.25), 1)
    torch.testing.assert_close(load_file(tmp_path / "update")["bias"], halfway["bias"] - task.model().bias.detach())


def test_a_site_that_restarts_in_every_round_continues_the_script(tmp_path: Path) -> None:
    task = with_scheduler(STEP_LR)
    initial_model(task, 0, tmp_path / "model")
    weights = task.model().state_dict()
    own = None
    for number in range(1, 5):
        files = {"model": tmp_path / "model", "update": tmp_path / "update", "own": own}
        settings: dict[str, Any] = {"train": Train(), "mu": 0, "metrics": (), "seed": 0, "round": number, "rounds": 4}
        job = Job(id="j", kind="train", client="a", **files, **settings)
        run_job(with_scheduler(STEP_LR), job)
        own = job.own_after.rename(tmp_path / f"own-{number}")
        weights = {name: weights[name] + change for name, change in load_file(job.update).items()}
        write_tensors(weights, job.model)
    torch.testing.assert_close(weights, script(adam, 4, STEP_LR))


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("plan", [Parallel(), Parallel(shard=2), Parallel(pipeline=2)])
def test_two_processes_use_the_groups_and_the_schedule_of_one(plan: Parallel, alone: Any, in_ranks: Any) -> None:
    expected, _ = alone("OwnOptimizer", batch_size=16, rounds=2)
    update, _ = in_ranks("OwnOptimizer", batch_size=16, rounds=2, parallel=plan)
    torch.testing.assert_close(update, expected)


def test_plateau_follows_the_training_loss_and_keeps_its_state() -> None:
    plateau = partial(lr_scheduler.ReduceLROnPlateau, factor=0.5, patience=1, threshold=0.9, min_lr=0.008)
    expected = script(adam, 7, plateau)
    assert not expected["bias"].allclose(script(adam, 7)["bias"])
    history = assert_trains_like(expected, with_scheduler(plateau), rounds=7)
    assert "ReduceLROnPlateau on each site's train_loss" in history.optimizer


def test_plateau_without_its_metric_is_named(caplog: Any) -> None:
    assert_trains_like(script(adam, 3), with_scheduler(partial(lr_scheduler.ReduceLROnPlateau, mode="max")))
    assert "ReduceLROnPlateau is not used, because its metric is not measured" in caplog.text


class Sign(optim.Optimizer):
    def __init__(self, params: Any, lr: float = 0.1) -> None:
        super().__init__(params, {"lr": lr})

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        for parameter in self.param_groups[0]["params"]:
            parameter -= self.param_groups[0]["lr"] * parameter.grad.sign()


def remembering_model(self: Any) -> nn.Module:
    self.net = Plain.model(self)
    return self.net


@pytest.mark.parametrize(
    "members",
    [
        {"optimizer": Sign},
        {"optimizer": partial(Sign, lr=0.1)},
        {"optimizer": lambda model: Sign(model.parameters())},
        {"model": remembering_model, "configure_optimizers": lambda self: Sign(self.net.parameters())},
    ],
)
def test_another_librarys_optimizer_is_used(members: dict[str, Any]) -> None:
    history = assert_trains_like(script(lambda model: Sign(model.parameters()), 3), task_with(**members))
    assert (history.recipe.train.optimizer, history.backend) == ("task", "sequential")


@pytest.mark.parametrize(
    ("train", "create"),
    [
        ({"optimizer": "SGD"}, partial(sgd, lr=0.01)),
        ({"lr": 0.01}, lambda model: optim.Adam(model.parameters(), 0.01)),
        ({"optimizer_options": {"beta1": 0.5}}, lambda model: optim.Adam(model.parameters(), 0.2, betas=(0.5, 0.999))),
    ],
)
def test_explicit_settings_win_even_at_their_default(train: Any, create: Any, caplog: Any) -> None:
    assert_trains_like(script(create, 3), task_with(optimizer=partial(optim.Adam, lr=0.2)), train=train)
    assert not caplog.messages


def test_a_recipe_can_ask_for_a_new_state_in_each_round() -> None:
    recipe = parse_recipe({"name": "a", "task": "a", "train": {"keep_optimizer": False}})
    task = task_with(optimizer=partial(optim.SGD, lr=0.5, momentum=0.9))
    assert_trains_like(script(sgd, 3), task, recipe=recipe)  # one step in each round has no momentum


def test_the_recipes_schedule_replaces_the_tasks_and_its_decay_starts_at_the_tasks_rate(caplog: Any) -> None:
    linear = partial(lr_scheduler.LinearLR, start_factor=1, end_factor=0, total_iters=3)
    task = with_scheduler(partial(lr_scheduler.OneCycleLR, max_lr=0.5, total_steps=9, cycle_momentum=False), sgd)
    assert_trains_like(script(sgd, 3, linear), task, train={"schedule": "linear"})
    assert not caplog.messages

    slow = partial(sgd, lr=0.02)  # its second rate is the recipe's default
    halving = partial(lr_scheduler.ExponentialLR, gamma=0.5)
    assert_trains_like(script(slow, 3, halving), task_with(optimizer=staticmethod(slow)), train={"lr_decay": 0.5})


@pytest.mark.parametrize("name", ["scaffold", "fednova"])
def test_scaffold_and_fednova_take_the_tasks_sgd_and_refuse_adam(name: str) -> None:
    arguments: dict[str, Any] = {"rounds": 2, "strategy": {"name": name}}
    train = {"epochs": 2, "lr": 0.5, "optimizer_options": {"momentum": 0.9}}
    expected = simulate([Plain(), Plain()], train=train, **arguments).state_dict()
    task = task_with(optimizer=partial(optim.SGD, lr=0.5, momentum=0.9))
    torch.testing.assert_close(simulate([task, task], train={"epochs": 2}, **arguments).state_dict(), expected)
    with pytest.raises(OperatorError, match=r"not with the task's Adam: set train\.optimizer"):
        simulate([task_with(optimizer=optim.Adam)], **arguments)


@pytest.mark.parametrize(
    ("optimizer", "message"),
    [
        (optim.LBFGS, "can't step the task's LBFGS"),
        (lambda self, model: [sgd(model), sgd(model)], "defines 2 optimizers"),
        (lambda self, model: sgd(nn.Linear(1, 1)), "not those of the model that trains"),
    ],
)
def test_what_the_loop_cannot_step_is_refused(optimizer: Any, message: str) -> None:
    with pytest.raises(OperatorError, match=message):
        simulate([task_with(optimizer=optimizer)], rounds=1)


def test_misspelt_members_are_named_and_options_are_not(caplog: Any) -> None:
    def method(self: Any, argument: Any) -> None: ...

    simulate([task_with(optimiser=method, get_scheduler=method, collate_batch=method)], rounds=1)
    assert [message.split()[2] for message in caplog.messages] == ["optimiser", "get_scheduler", "collate_batch"]

    caplog.clear()
    simulate([task_with(optimizer="adam", scheduler=None, optimize=method, options=method)], rounds=1)
    assert not caplog.messages
    assert not [*unused_members(task_with(optimizer=sgd(nn.Linear(1, 1)), train=method))]
