"""A client whose own loss differs from the cohort's loss over its rows is detected and named."""

from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.nn import functional

from murmur.simulation.backends.base import Unsuited
from murmur.simulation.backends.batched.loss_check import check_joint_loss

pytestmark = pytest.mark.slow

RANGES = [slice(0, 3), slice(3, 6), slice(6, 8)]  # the last client's batch is short, so row 8 does not count


def loss(output: Tensor, target: Tensor) -> Tensor:
    return functional.cross_entropy(output, target, reduction="sum")


def test_a_client_whose_rows_move_otherwise_is_named() -> None:
    generator = torch.Generator().manual_seed(3)
    output = torch.randn(9, 5, generator=generator, dtype=torch.float64)
    target = torch.randint(5, (9,), generator=generator)
    leaf = output.clone().requires_grad_()
    joint = loss(leaf[:8], target[:8])
    gradient = torch.autograd.grad(joint, leaf)[0]
    members: list[Any] = [SimpleNamespace(name=f"client-{k}", objective=SimpleNamespace(loss=loss)) for k in range(3)]
    check_joint_loss(members, output, target, RANGES, joint, gradient)
    with pytest.raises(Unsuited, match="not the sum of the clients'"):
        check_joint_loss(members, output, target, RANGES, joint * 1.01, gradient)
    gradient[4, 0] += 1e-3  # a row of client-1
    with pytest.raises(Unsuited, match="client-1 is not the cohort's"):
        check_joint_loss(members, output, target, RANGES, joint, gradient)
