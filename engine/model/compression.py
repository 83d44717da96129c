"""Smaller models: pruning and rounding of weights to 8 bits or bf16, in files and during training.

Weights are the floating-point parameters with at least two dimensions. Biases, normalization parameters and buffers are
unchanged. For a weight `name` with shape (C, …), an int8 file has `name` as I8 and `name.scale` as F32 (C,):

    weight[c] = scale[c] * int8[c],    scale[c] = max |weight[c]| / 127,    int8 in -127 .. 127

C = channels: the first dimension of a weight, its outputs
"""

from collections.abc import Mapping
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn.utils import prune as torch_prune

from murmur.protocol.errors import OperatorError
from murmur.protocol.recipes.training import Train
from murmur.protocol.tensors import read_layout

from .files import map_tensors

LEVELS = 127  # symmetric around zero, so that zero is exact
SCALE = ".scale"
Tensors = dict[str, Tensor]


def read_tensors(path: Path) -> tuple[Tensors, frozenset[str]]:
    """Read a model's file, and convert its int8 weights to F32.

    Returns:
        The tensors by name, without the scales of int8 weights, and the names of those that are buffers.

    Raises:
        BadUpdate: The file is not canonical.
    """
    layout = read_layout(path)
    stored = map_tensors(path, layout)

    # Leave out the int8 weights and their scales, then add each such weight as F32.
    tensors = {
        name: tensor for name, tensor in stored.items() if _int8_scales(name.removesuffix(SCALE), stored) is None
    }
    for name, tensor in stored.items():
        if (scale_C := _int8_scales(name, stored)) is not None:
            tensors[name] = tensor.float() * _by_channel(scale_C, tensor)
    return tensors, layout.buffers


def _int8_scales(name: str, stored: Mapping[str, Tensor]) -> Tensor | None:
    """Return the scales of the int8 weight with this name, or None for any other tensor."""
    weight = stored.get(name)
    scale = stored.get(name + SCALE)
    if weight is None or scale is None or weight.dtype != torch.int8 or scale.shape != weight.shape[:1]:
        return None
    return scale


def weight_names(tensors: Mapping[str, Tensor], buffers: frozenset[str] = frozenset()) -> list[str]:
    """Return the names of the tensors to prune and round."""
    return [
        name
        for name, tensor in tensors.items()
        if tensor.is_floating_point() and tensor.ndim > 1 and name not in buffers
    ]


def prune_weights(tensors: Mapping[str, Tensor], buffers: frozenset[str], share: float) -> Tensors:
    """Return the tensors with this share of all their weights set to zero: the smallest in magnitude over all layers.

    Source: Han et al. 2015, "Learning both Weights and Connections for Efficient Neural Networks", arXiv:1506.02626.

    Raises:
        OperatorError: The model has no weights.
    """
    names = weight_names(tensors, buffers)
    if not names:
        raise OperatorError("the model has no weights of two or more dimensions: there is nothing to prune")

    holders = [_Holder(tensors[name]) for name in names]
    parameters = [(holder, "weight") for holder in holders]
    torch_prune.global_unstructured(parameters, torch_prune.L1Unstructured, amount=float(share))
    for holder in holders:
        torch_prune.remove(holder, "weight")  # makes the pruning permanent

    # Multiplying by the mask creates negative zeros; adding zero removes their sign.
    pruned_weights = {name: holder.weight.detach() + 0.0 for holder, name in zip(holders, names, strict=True)}
    return {**tensors, **pruned_weights}


class _Holder(nn.Module):
    """A module around one weight, because torch can only prune modules."""

    def __init__(self, weight: Tensor) -> None:
        super().__init__()
        self.weight = nn.Parameter(weight.detach().clone())


def quantize_weights(tensors: Mapping[str, Tensor], buffers: frozenset[str]) -> Tensors:
    """Return the tensors with each weight as int8, and its scale per channel under the name `<weight>.scale`.

    Raises:
        OperatorError: A weight is not finite, or the model already has a tensor with the name of its scales.
    """
    converted = dict(tensors)
    for name in weight_names(tensors, buffers):
        if name + SCALE in tensors:
            raise OperatorError(f"the model has a tensor {name + SCALE!r}, which int8 needs for the scales of {name!r}")

        scale_C = _channel_scales(tensors[name].float())
        if not scale_C.isfinite().all():
            raise OperatorError(f"{name!r} has values that are not finite")

        converted[name] = (tensors[name].float() / _by_channel(scale_C, tensors[name])).round().to(torch.int8)
        converted[name + SCALE] = scale_C
    return converted


def to_bfloat16(tensors: Mapping[str, Tensor]) -> Tensors:
    """Return the tensors with F32 and F64 converted to BF16."""
    wide = (torch.float32, torch.float64)
    return {name: tensor.to(torch.bfloat16) if tensor.dtype in wide else tensor for name, tensor in tensors.items()}


def _channel_scales(weight: Tensor) -> Tensor:
    """Return the difference between two int8 levels for each channel, (C,); 1 for a channel of zeros."""
    scale_C = weight.flatten(1).abs().amax(1) / LEVELS
    return torch.where(scale_C == 0, 1.0, scale_C)


def _by_channel(scale_C: Tensor, weight: Tensor) -> Tensor:
    """Reshape the scales to (C, 1, …), so that they broadcast over the weight."""
    return scale_C.view(-1, *[1] * (weight.ndim - 1))


def round_to_int8(weight: Tensor) -> Tensor:
    """Return a weight after rounding to int8 and back, in its own dtype."""
    scale = _by_channel(_channel_scales(weight.float()), weight)
    return ((weight.float() / scale).round() * scale).to(weight.dtype)


class Shaping:
    """Prepares weights for compression: call `begin` before a training step's forward passes, `end` after them.

    train.qat: forward and backward passes use rounded weights, and the gradient is applied to the exact ones
    ("straight-through": Jacob et al. 2018, arXiv:1712.05877). Between steps, the model has the exact ones.
    train.keep_zeros: weights that are zero at the start get no gradient, so that a pruned model stays pruned.
    """

    def __init__(self, module: nn.Module, train: Train) -> None:
        self.rounds_weights = train.qat
        self.parameters = [weight for weight in module.parameters() if weight.ndim > 1 and weight.is_floating_point()]
        self.masks: list[tuple[nn.Parameter, Tensor]] = []  # True where the weight may change
        if train.keep_zeros:
            self.masks = [(weight, weight.detach() != 0) for weight in self.parameters if weight.requires_grad]
        self._exact: list[Tensor] = []

    @torch.no_grad()
    def begin(self) -> None:
        """Replace the weights by rounded ones, if train.qat is set."""
        if self.rounds_weights:
            self._exact = [weight.detach().clone() for weight in self.parameters]
            for weight in self.parameters:
                weight.copy_(round_to_int8(weight))

    @torch.no_grad()
    def end(self) -> None:
        """Restore the exact weights, and zero the gradients of pruned ones."""
        for weight, exact in zip(self.parameters, self._exact, strict=self.rounds_weights):
            weight.copy_(exact)
        self._exact = []

        for weight, mask in self.masks:
            if weight.grad is not None:
                weight.grad.mul_(mask)
