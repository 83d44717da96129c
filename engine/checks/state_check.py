"""Observes what a step changes, to find state that evaluations would not restore."""

from collections.abc import Generator
from contextlib import contextmanager, suppress
from typing import Any

import torch

from murmur.protocol.errors import OperatorError

from ..compute.devices import move
from ..compute.randomness import seeded
from ..compute.snapshot import Snapshot
from ..compute.undo import untraced
from ..data.sources import spread_rows
from ..loss.task_attributes import observe_state
from .step_check import script_loss
from .task_trial import TaskTrial
from .trial_memory import activations_on_cpu


def observe_loss_state(trial: TaskTrial) -> None:
    """Add the task's attributes that the loss changes to its state, if they are not in it already.

    The task's code may reach them in ways that `loss_parts` can't see, such as `getattr` or another file's function.
    """
    # Only a training refuses a task for its training data.
    with suppress(OperatorError), _forward_pass(trial) as (inputs, target):
        output = trial.whole_model.module(inputs)

        def compute_loss() -> None:
            with untraced(Snapshot(trial.objective.mutable_parts())):
                _loss_of(trial, output, target)

        trial.learn(observed_state=observe_state(trial.task, compute_loss))


@contextmanager
def _forward_pass(trial: TaskTrial) -> Generator[tuple[Any, Any]]:
    """Yield a batch for a pass in training mode. Afterwards, only what an evaluation restores is as before."""
    model = trial.whole_model
    loaded = trial.session.loaded
    rows = spread_rows(trial.examples, min(2, trial.examples_per_fp32_pass))[0]
    with untraced(loaded.state(model.module)), seeded(seed=0, device=trial.device):
        model.train()
        with torch.enable_grad(), activations_on_cpu(model.module):
            yield move(next(loaded.batches(trial.examples, iter([rows]))), trial.device)


def _loss_of(trial: TaskTrial, output: Any, target: Any) -> float:
    """Call the task's own code, also where the engine would compute torch's sum instead."""
    objective = trial.objective
    loss = objective.loss(output, target) if objective.known_loss is None else script_loss(objective, output, target)
    return float(loss.detach())
