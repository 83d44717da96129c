"""Smaller models: pruning and rounding of weights to 8 bits or bf16, in files and during training.

Weights are the floating-point parameters with at least two dimensions. Biases, normalization parameters and buffers are
unchanged. For a weight `name` with shape (C, …), an int8 file has `name` as I8 and `name.scale` as F32 (C,):

    weight[c] = scale[c] * int8[c],    scale[c] = max |weight[c]| / 127,    int8 in -127 .. 127

C = channels: the first dimension of a weight, its outputs
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn.utils import prune as torch_prune

from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe_sections import Train
from murmur.protocol.tensors import read_layout

from .state import map_tensors

LEVELS = 127  # symmetric around zero, so that zero is exact
SCALE = ".scale"
Tensors = dict[str, Tensor]


def read_tensors(path: Path) -> tuple[Tensors, frozenset[str]]:
    """The tensors of a model's file by name, and which of them are buffers; int8 weights are converted to F32.

    Raises BadUpdate for a file that is not canonical.
    """
    layout = read_layout(path)
    found = map_tensors(path, layout)
    tensors = {name: tensor for name, tensor in found.items() if _scaled(name.removesuffix(SCALE), found) is None}
    for name in found:
        if (scale_C := _scaled(name, found)) is not None:
            tensors[name] = found[name].float() * _by_channel(scale_C, found[name])
    return tensors, layout.buffers


def _scaled(name: str, found: Mapping[str, Tensor]) -> Tensor | None:
    """The scales of an int8 weight; None for any other tensor."""
    weight = found.get(name)
    scale = found.get(name + SCALE)
    if weight is None or scale is None or weight.dtype != torch.int8 or scale.shape != weight.shape[:1]:
        return None
    return scale


def weights(tensors: Mapping[str, Tensor], buffers: frozenset[str] = frozenset()) -> list[str]:
    """The names of the tensors to prune and round."""
    return [n for n, t in tensors.items() if t.is_floating_point() and t.ndim > 1 and n not in buffers]


def pruned(tensors: Mapping[str, Tensor], buffers: frozenset[str], share: float) -> Tensors:
    """The tensors with this share of all their weights set to zero: the smallest in magnitude over all layers.

    Source: Han et al. 2015, "Learning both Weights and Connections for Efficient Neural Networks", arXiv:1506.02626.
    """
    names = weights(tensors, buffers)
    if not names:
        raise OperatorError("the model has no weights of two or more dimensions: there is nothing to prune")
    places = [(_Holder(tensors[name]), "weight") for name in names]
    torch_prune.global_unstructured(places, torch_prune.L1Unstructured, amount=float(share))
    for place in places:
        torch_prune.remove(*place)
    # Multiplying by the mask creates negative zeros; adding zero removes their sign.
    cut = {name: holder.weight.detach() + 0.0 for (holder, _), name in zip(places, names, strict=True)}
    return {**tensors, **cut}


class _Holder(nn.Module):
    """A module around one weight, because torch can only prune modules."""

    def __init__(self, weight: Tensor) -> None:
        super().__init__()
        self.weight = nn.Parameter(weight.detach().clone())


def quantized(tensors: Mapping[str, Tensor], buffers: frozenset[str]) -> Tensors:
    """The tensors with their weights as int8 and a scale per channel; raises OperatorError for NaN."""
    found = dict(tensors)
    for name in weights(tensors, buffers):
        if name + SCALE in tensors:
            raise OperatorError(f"the model has a tensor {name + SCALE!r}, which int8 needs for the scales of {name!r}")
        scale_C = _scale(tensors[name].float())
        if not scale_C.isfinite().all():
            raise OperatorError(f"{name!r} has values that are not finite")
        found[name] = (tensors[name].float() / _by_channel(scale_C, tensors[name])).round().to(torch.int8)
        found[name + SCALE] = scale_C
    return found


def narrowed(tensors: Mapping[str, Tensor]) -> Tensors:
    """The tensors with F32 and F64 converted to BF16."""
    wide = (torch.float32, torch.float64)
    return {name: t.to(torch.bfloat16) if t.dtype in wide else t for name, t in tensors.items()}


def _scale(weight: Tensor) -> Tensor:
    """(C,): the difference between two levels; 1 for a channel of zeros."""
    scale_C = weight.flatten(1).abs().amax(1) / LEVELS
    return torch.where(scale_C == 0, 1.0, scale_C)


def _by_channel(scale_C: Tensor, weight: Tensor) -> Tensor:
    return scale_C.view(-1, *[1] * (weight.ndim - 1))


def rounded(weight: Tensor) -> Tensor:
    """A weight after rounding to int8 and back, in its own dtype."""
    scale = _by_channel(_scale(weight.float()), weight)
    return ((weight.float() / scale).round() * scale).to(weight.dtype)


class Shaping:
    """Prepares weights for compression: call `begin` before a training step's forward passes, `end` after them.

    train.qat: forward and backward passes use rounded weights, and the gradient is applied to the exact ones
    ("straight-through": Jacob et al. 2018, arXiv:1712.05877). Between steps, the model has the exact ones.
    train.keep_zeros: weights that are zero at the start get no gradient, so that a pruned model stays pruned.
    """

    def __init__(self, module: nn.Module, train: Train) -> None:
        self.rounds = train.qat
        self.parameters = [p for p in module.parameters() if p.ndim > 1 and p.is_floating_point()]
        self.masks = [(p, p.detach() != 0) for p in self.parameters if train.keep_zeros and p.requires_grad]
        self._exact: list[Tensor] = []

    @torch.no_grad()
    def begin(self) -> None:
        if self.rounds:
            self._exact = [p.detach().clone() for p in self.parameters]
            for p in self.parameters:
                p.copy_(rounded(p))

    @torch.no_grad()
    def end(self) -> None:
        for p, exact in zip(self.parameters, self._exact, strict=self.rounds):
            p.copy_(exact)
        self._exact = []
        for p, mask in self.masks:
            if p.grad is not None:
                p.grad.mul_(mask)
