"""Distillation from the round's model: the training also imitates the outputs of the incoming model."""

import copy
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from murmur.protocol.errors import OperatorError
from murmur.protocol.recipes.training import Distill

from ..session import Session
from ..task.task import optional

# B = examples of a micro-batch, C = classes


class Teacher:
    """The incoming version as the teacher; needs memory for a second model.

    Its outputs are computed without dropout, with the incoming statistics and without gradients.
    Source: Yao et al. 2021, "Local-Global Knowledge Distillation in Heterogeneous Federated Learning with Non-IID Data"
    (FedGKD), section 3, arXiv:2107.00051, with a single global model.
    """

    def __init__(self, session: Session, settings: Distill) -> None:
        """Copy the session's model, which must have the round's version."""
        self.settings = settings
        self.task_distill = optional(session.task, "distill")
        self.module = copy.deepcopy(session.module).eval().requires_grad_(requires_grad=False)

    def loss(self, inputs: Any, output: Any) -> Tensor:
        """Return the term that is added to the task's loss, also a sum over the batch."""
        with torch.no_grad():
            teacher_output = self.module(inputs)

        if self.task_distill:
            term = self.task_distill(output, teacher_output)
        else:
            term = divergence(output, teacher_output, self.settings.temperature)
        return self.settings.weight * term


def divergence(output_BC: Any, teacher_output_BC: Any, temperature: float) -> Tensor:
    """Return the sum over examples of T^2 * KL(teacher | student), both softened by the temperature T.

    The factor T^2 keeps the gradients' magnitude.

    Source: Hinton et al. 2015, "Distilling the Knowledge in a Neural Network", section 2, arXiv:1503.02531.

    Raises:
        OperatorError: The outputs are not logits of examples by classes.
    """
    for logits in (output_BC, teacher_output_BC):
        if not isinstance(logits, Tensor) or logits.ndim != 2 or not logits.is_floating_point():
            kind = f"a tensor of shape {list(logits.shape)}" if isinstance(logits, Tensor) else type(logits).__name__
            raise OperatorError(
                f"train.distill compares logits of shape (examples, classes), and the model gives {kind}: write "
                "distill(output, teacher_output) in the task, a sum over the batch"
            )

    student = functional.log_softmax(output_BC.float() / temperature, 1)
    teacher = functional.log_softmax(teacher_output_BC.float() / temperature, 1)
    return functional.kl_div(student, teacher, reduction="sum", log_target=True) * temperature**2
