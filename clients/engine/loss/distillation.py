"""Distillation from the round's model: the training also imitates the outputs of the incoming model."""

from __future__ import annotations

import copy
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe_sections import Distill

from ...task import optional
from ..session import Session

# B = examples of a micro-batch, C = classes


class Teacher:
    """The incoming version as the teacher; needs memory for a second model.

    Its outputs are computed without dropout, with the incoming statistics and without gradients.
    Source: Yao et al. 2021, "Local-Global Knowledge Distillation in Heterogeneous Federated Learning with Non-IID Data"
    (FedGKD), section 3, arXiv:2107.00051, with a single global model.
    """

    def __init__(self, session: Session, settings: Distill) -> None:
        """Must be created while the session's model has the round's version."""
        self.settings = settings
        self.own = optional(session.task, "distill")
        self.module = copy.deepcopy(session.module).eval().requires_grad_(requires_grad=False)

    def loss(self, inputs: Any, output: Any) -> Tensor:
        """The term that is added to the task's loss, also a sum over the batch."""
        with torch.no_grad():
            answer = self.module(inputs)
        return self.settings.weight * (
            self.own(output, answer) if self.own else divergence(output, answer, self.settings.temperature)
        )


def divergence(output_BC: Any, answer_BC: Any, temperature: float) -> Tensor:
    """The sum over examples of T^2 * KL(teacher | student), both softened by T; T^2 keeps the gradients' magnitude.

    Raises OperatorError unless the outputs are logits of examples by classes.
    Source: Hinton et al. 2015, "Distilling the Knowledge in a Neural Network", section 2, arXiv:1503.02531.
    """
    for given in (output_BC, answer_BC):
        if not isinstance(given, Tensor) or given.ndim != 2 or not given.is_floating_point():
            what = f"a tensor of shape {list(given.shape)}" if isinstance(given, Tensor) else type(given).__name__
            raise OperatorError(
                f"train.distill compares logits of shape (examples, classes), and the model gives {what}: write "
                "distill(output, teacher_output) in the task, a sum over the batch"
            )
    student, teacher = (functional.log_softmax(x.float() / temperature, 1) for x in (output_BC, answer_BC))
    return functional.kl_div(student, teacher, reduction="sum", log_target=True) * temperature**2
