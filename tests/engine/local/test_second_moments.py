"""Adam follows an offset that keeps its sign, and hardly one that swings."""

import pytest
import torch

from murmur.engine.local.second_moments import least_moment, raise_second_moment


def test_only_an_offset_that_has_changed_its_sign_is_damped():
    weight = torch.zeros(2, requires_grad=True)
    optimizer = torch.optim.Adam([weight], lr=1.0)
    weight.grad = offset = torch.ones(2)
    optimizer.step()
    before = weight.detach().clone()

    least = least_moment(offset, last_offset=torch.tensor([1.0, -1.0]))
    raise_second_moment(optimizer.state[weight], optimizer.param_groups[0], least)
    optimizer.step()
    steady, swinging = (before - weight.detach()).tolist()
    assert steady == pytest.approx(1, abs=1e-3) and swinging < 0.1
