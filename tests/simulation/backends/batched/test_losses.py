"""cross_entropy by columns compared with torch's, in float64 with a tolerance of 1e-14; and its detection."""

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.nn import functional

from murmur.simulation.backends.batched.losses import cross_entropy, is_cross_entropy, supports_fast_cross_entropy

pytestmark = pytest.mark.slow


def rows() -> tuple[Tensor, Tensor]:
    generator = torch.Generator().manual_seed(1)
    output = 3 * torch.randn(50, 7, generator=generator, dtype=torch.float64)
    return output, torch.randint(7, (50,), generator=generator)


def test_by_columns_is_torchs_own() -> None:
    output, target = rows()
    loss, gradient = cross_entropy(output, target)
    leaf = output.clone().requires_grad_()
    expected = functional.cross_entropy(leaf, target, reduction="sum")
    torch.testing.assert_close(loss, expected.detach(), rtol=1e-14, atol=1e-14)
    torch.testing.assert_close(gradient, torch.autograd.grad(expected, leaf)[0], rtol=1e-14, atol=1e-14)
    assert torch.equal(output, rows()[0])


def named(output: Any, target: Any) -> Tensor:
    return functional.cross_entropy(input=output, target=target, reduction="sum")


@pytest.mark.parametrize("loss", [torch.nn.CrossEntropyLoss(reduction="sum"), named])
def test_a_loss_that_is_its_sum_is_known_without_a_row(loss: Any) -> None:
    assert is_cross_entropy(loss)


OTHERS: dict[str, Callable[[Any, Any], Any]] = {
    "mean": functional.cross_entropy,
    "smooth": lambda o, t: functional.cross_entropy(o, t, reduction="sum", label_smoothing=0.1),
    "one left out": lambda o, t: functional.cross_entropy(o, t, ignore_index=2, reduction="sum"),
    "weights": lambda o, t: functional.cross_entropy(o, t, torch.ones(7), reduction="sum"),
    "scaled": lambda o, t: 3 * functional.cross_entropy(o, t, reduction="sum"),
    "of something else": lambda o, t: functional.cross_entropy(o * 2, t, reduction="sum"),
    "turned round": lambda o, t: functional.cross_entropy(t, o, reduction="sum"),
    "if it is so": lambda o, t: functional.cross_entropy(o, t, reduction="sum") if len(t) > 3 else o.sum(),
    "another": lambda o, t: functional.mse_loss(o, t, reduction="sum"),
    "nothing": lambda o, t: None,
}


@pytest.mark.parametrize("case", OTHERS)
def test_other_losses_are_not_taken_for_it(case: str) -> None:
    assert not is_cross_entropy(OTHERS[case])


@pytest.mark.parametrize(
    ("output", "target"),
    [
        (torch.zeros(3, 7), torch.tensor([0, 7, 1])),  # invalid class: torch reports it
        (torch.zeros(3, 7), torch.tensor([0, -100, 1])),  # ignored class
        (torch.zeros(3, 7), torch.zeros(3, 7)),  # probabilities
        (torch.zeros(3, 7, 2), torch.zeros(3, 2, dtype=torch.int64)),
        (torch.zeros(3, 65), torch.zeros(3, dtype=torch.int64)),
        (torch.zeros(3, 7, dtype=torch.bfloat16), torch.zeros(3, dtype=torch.int64)),
    ],
)
def test_other_rows_are_torchs(output: Tensor, target: Tensor) -> None:
    assert not supports_fast_cross_entropy(output, target)
    assert supports_fast_cross_entropy(*rows())
