"""Checks once per client that its own loss agrees with the cohort's joint loss.

R = rows of a step, client after client
"""

from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from murmur.engine.loss.objective import Objective

from ..base import Unsuited
from .examples import Member

MAX_OUTPUTS = 1 << 20  # numbers in one call of a loss


def check_joint_loss(
    members: Sequence[Member],
    output_R: Tensor,
    target_R: Tensor,
    ranges: Sequence[slice],
    loss: Tensor,
    gradient_R: Tensor,
) -> None:
    """Check that one call of the loss for all clients gives the same as calling each client's own loss on its rows.

    Args:
        members: The clients of the step.
        output_R: The model's output for the rows of all clients.
        target_R: The targets of these rows.
        ranges: The rows of each client, without padding.
        loss: The joint loss, from one call for all clients.
        gradient_R: Its gradient with respect to the output.

    Raises:
        Unsuited: A client's gradient differs, or the joint loss is not the sum of the clients' losses.
    """
    leaf_R = output_R.detach().requires_grad_()
    client_losses = [
        client.objective.loss(leaf_R[rows], target_R[rows]) for client, rows in zip(members, ranges, strict=True)
    ]
    total = torch.stack(client_losses).sum()
    expected_gradient_R = torch.autograd.grad(total, leaf_R)[0]

    is_close = torch.isclose(expected_gradient_R, gradient_R, rtol=1e-4, atol=1e-6, equal_nan=True)
    row_agrees_R = is_close.view(len(output_R), -1).all(1)
    if not row_agrees_R.all():
        for client, rows in zip(members, ranges, strict=True):
            if not row_agrees_R[rows].all():
                raise Unsuited(f"the loss of {client.name} is not the cohort's over its own examples")

    if not np.isclose(float(total.detach()), float(loss.detach()), rtol=1e-4, atol=1e-6, equal_nan=True):
        raise Unsuited("the cohort's loss is not the sum of the clients'")


@torch.no_grad()
def check_all_targets(client: Member, cohort: Objective, output_B: Tensor) -> None:
    """Raise Unsuited unless a client's loss equals the cohort's on all its targets. A batch may lack a rare class.

    `output_B` is the model's output for one batch. Its rows are repeated as outputs for the other targets.
    """
    targets = client.targets if client.rows is None else client.targets[client.rows]
    for target in targets.split(max(1, MAX_OUTPUTS // output_B[0].numel())):
        output = output_B[torch.arange(len(target), device=output_B.device) % len(output_B)]
        own_loss = client.objective.loss(output.clone(), target.clone())
        cohort_loss = cohort.loss(output, target.clone())
        if not torch.allclose(own_loss, cohort_loss, rtol=1e-6, atol=0, equal_nan=True):
            raise Unsuited(f"the loss of {client.name} is not the cohort's over its own examples")
