"""The limit on SGD's gradients in a run of `auto`."""

import pytest
import torch

from murmur.engine.local.spikes import SpikeLimit

DEVICES = {"weight": torch.device("cpu")}


def limited(limit: SpikeLimit, *norms: float, scale: float = 1.0) -> list[float]:
    gradients = [torch.tensor([norm * scale]) for norm in norms]
    for gradient in gradients:
        limit.apply({"weight": gradient}, torch.tensor(scale))
    return [float(gradient) / scale for gradient in gradients]


@pytest.mark.parametrize("scale", [1.0, 1024.0])
def test_a_gradient_may_be_twice_the_largest_of_the_earlier_rounds(scale: float):
    first = SpikeLimit(DEVICES, {})
    assert limited(first, 0, 1, 30, 1, scale=scale) == [0, 1, 30, 1]
    second = SpikeLimit(DEVICES, first.largest)
    assert limited(second, 0, 50, 100, 1000, torch.inf, scale=scale) == pytest.approx([0, 50, 60, 60, torch.inf])
    assert limited(SpikeLimit(DEVICES, second.largest), 1000) == pytest.approx([120])


def test_each_gradient_of_a_step_has_its_own_limit_whatever_its_dtype():
    dtypes = {"a": torch.float32, "b": torch.bfloat16, "c": torch.float64, "d": torch.float32}
    stored = {f"{name}/largest": torch.tensor(float(largest)) for largest, name in enumerate(dtypes, 1)}
    gradients = {name: torch.full((4,), 4.0, dtype=dtype) for name, dtype in dtypes.items()}
    SpikeLimit(dict.fromkeys(dtypes, torch.device("cpu")), stored).apply(gradients, loss_scale=None)
    assert [float(gradient.norm()) for gradient in gradients.values()] == pytest.approx([2, 4, 6, 8])
