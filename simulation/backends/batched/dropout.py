"""Draws the masks that torch's dropout would draw, from a generator of the caller's choice."""

import torch
from torch import Tensor
from torch.nn import functional


def draw_mask(like: Tensor, generator: torch.Generator, *, drop_probability: float, inplace: bool) -> Tensor:
    """Return the factors by which `nn.Dropout` with these options would multiply a tensor like this one.

    The generator, which is on the tensor's device, advances as the device's default generator would.
    """
    if drop_probability == 1:
        return torch.zeros_like(like)
    if like.is_cpu:
        keep_probability = 1 - drop_probability
        return torch.empty_like(like).bernoulli_(keep_probability, generator=generator).div_(keep_probability)

    # A GPU has a special kernel for dropout, which takes no generator and draws other masks than `bernoulli_`.
    default_generator = torch.cuda.default_generators[like.device.index]
    default_state = default_generator.get_state()
    default_generator.set_state(generator.get_state())
    try:
        mask = functional.dropout(torch.ones_like(like), drop_probability, inplace=inplace)
        generator.set_state(default_generator.get_state())
    finally:
        default_generator.set_state(default_state)
    return mask
