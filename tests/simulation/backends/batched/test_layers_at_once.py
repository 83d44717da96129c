"""The form of the layers that a GPU uses, which also runs on a CPU."""

import pytest
import torch
from torch import nn
from torch.func import functional_call

from murmur.simulation.backends.batched.layers import GroupState, by_layers

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    "convolution",
    [
        nn.Conv2d(2, 3, 3, padding=1),
        nn.Conv2d(2, 3, (3, 2), stride=(2, 1), padding=(0, 2), dilation=(2, 1), bias=False),
        nn.Conv2d(2, 4, 2, groups=2),
        nn.Conv2d(2, 3, 3, padding="same"),
        nn.Conv1d(2, 3, 3, padding=1),
    ],
    ids=str,
)
def test_convolutions_of_all_clients_at_once_give_what_each_gives_alone(convolution: nn.Module) -> None:
    """Tested separately, because a simulation would silently use torch's slower vmap instead."""
    copies = GroupState(convolve_at_once=True, active=3, sizes=(2,))
    copies.values = {
        name: torch.randn(3, *p.shape, dtype=torch.float64).requires_grad_()
        for name, p in convolution.named_parameters()
    }
    shape = (5, 6) if isinstance(convolution, nn.Conv2d) else (6,)
    rows_R = torch.randn(6, 2, *shape, dtype=torch.float64, requires_grad=True)
    together = by_layers(convolution, copies)(rows_R)
    alone = torch.cat(
        [
            functional_call(convolution, {name: value[k] for name, value in copies.values.items()}, rows)
            for k, rows in enumerate(rows_R.split(2))
        ]
    )
    torch.testing.assert_close(together, alone)
    given = rows_R, *copies.values.values()
    found, right = (torch.autograd.grad(output.square().sum(), given) for output in (together, alone))
    torch.testing.assert_close(found, right)
