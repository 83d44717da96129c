"""Compares the outputs of a split model with those of a whole copy."""

from typing import Any

import torch
from torch import Tensor

from murmur.protocol.errors import OperatorError

from ..compute.devices import CPU
from ..compute.randomness import seeded
from ..compute.skipping import skipped_if_failing
from ..compute.trees import clone_tensors, tensors_of
from ..compute.undo import untraced
from ..data.sources import spread_rows
from ..model.side_effects import ModelState
from ..parallel.interface import Model
from .step_check import are_far_apart, repeats
from .task_trial import EXAMPLES, TaskTrial

SPLIT_EQUALS_WHOLE = "a split model equals the whole one"


def check_split_model(trial: TaskTrial) -> None:
    """Raise OperatorError if the split model has other outputs than a whole copy. All ranks call it."""
    session = trial.session
    rows = spread_rows(trial.dataset, min(EXAMPLES, trial.examples_per_fp32_pass))[0]
    inputs, _ = next(session.batches(trial.dataset, iter([rows]), seed=0))

    expected: list[Tensor | None] = []
    with skipped_if_failing("model", SPLIT_EQUALS_WHOLE, session.findings.add):
        expected = _outputs_of_copy(trial, inputs)
    trial.close()

    actual = _output_tensors(session.model, [inputs] * session.mesh.size("pipeline"), trial.device, seed=0)
    differs = any(
        of_whole is not None and of_whole.shape == of_split.shape and are_far_apart(of_whole, of_split)
        for of_whole, of_split in zip(expected, actual, strict=False)
    )
    same_on_all_ranks = session.ranks.minimum(float(not differs))
    if not same_on_all_ranks:
        raise OperatorError(
            "the model gives other outputs when it is split than as a whole: make the task's stages(model, n) or "
            "tensor_plan(model) do all that forward() does, or use parallel.shard"
        )


def _outputs_of_copy(trial: TaskTrial, inputs: Any) -> list[Tensor | None]:
    """Return the whole copy's output tensors, with None for those that depend on the seed.

    Raises:
        OperatorError: Training would change or create a tensor that is not sent.
    """
    whole = trial.whole_model
    with untraced(ModelState(whole.module)):
        expected = _output_tensors(whole, [inputs], trial.device, seed=0)
        with_other_seed = _output_tensors(whole, [inputs], trial.device, seed=1)

    whole.only_computes(inputs)  # runs forward passes in both modes
    whole.trained(trial.job)  # raises if they have changed or created a tensor that is not sent
    return [
        output if repeats(output, other) else None for output, other in zip(expected, with_other_seed, strict=False)
    ]


def _output_tensors(model: Model, micro_batches: list[Any], device: torch.device, seed: int) -> list[Tensor]:
    """Return the tensors of the first micro-batch's output in evaluation mode, on the CPU."""
    model.train(False)
    with seeded(seed, device), torch.no_grad():
        outputs = model.outputs(clone_tensors(micro_batches), "fp32") or [None]
    return [tensor.to(CPU).float() for tensor in tensors_of(outputs[0])]
