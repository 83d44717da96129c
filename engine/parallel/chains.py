"""Finds where a Sequential can be cut into pipeline stages, and what its parts cost."""

import copy
import itertools
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils.flop_counter import FlopCounterMode

from ..compute.devices import move


class Link(NamedTuple):
    """One or more layers of a chain that stay in the same stage.

    Attributes:
        cost: Their share of the model's weights plus their share of its floating-point operations.
    """

    module: nn.Module
    cost: float


class _Pass(NamedTuple):
    """A layer's forward pass on the meta device, which computes nothing."""

    flops: int
    output: Any


def layers_of(module: nn.Module) -> list[nn.Module] | None:
    """Return the layers of a Sequential with nested ones flattened, or None for any other module."""
    if type(module) is not nn.Sequential:
        return None
    layers: list[nn.Module] = []
    for child in module:
        layers += layers_of(child) or [child]
    return layers


def links_of(layers: Sequence[nn.Module], inputs: Any, wanted: int) -> list[Link]:
    """Join layers so that a pipeline can cut between any two of the resulting links.

    The best cuts send a single tensor and separate no tied weights. Others are only used if there would be fewer than
    `wanted` links.
    """
    passes = _meta_passes(layers, inputs)
    costs = _costs(layers, passes)

    possible_cuts = [cut for cut in range(1, len(layers)) if _can_be_sent(passes[cut - 1].output)]
    best_cuts = [
        cut for cut in possible_cuts if isinstance(passes[cut - 1].output, Tensor) and not _separates_tie(layers, cut)
    ]
    cuts = best_cuts if len(best_cuts) + 1 >= wanted else possible_cuts

    links: list[Link] = []
    for start, end in itertools.pairwise([0, *cuts, len(layers)]):
        module = layers[start] if end == start + 1 else nn.Sequential(*layers[start:end])
        links.append(Link(module, sum(costs[start:end])))
    return links


def _meta_passes(layers: Sequence[nn.Module], inputs: Any) -> list[_Pass]:
    """Run the chain on the meta device. If a layer doesn't support that, assume no operations and single tensors."""
    passes: list[_Pass] = []
    activations = move(inputs, torch.device("meta"))
    try:
        with torch.no_grad():
            for layer in layers:
                with FlopCounterMode(display=False) as counter:
                    activations = copy.deepcopy(layer).to("meta").eval()(activations)
                passes.append(_Pass(counter.get_total_flops(), activations))
    except NotImplementedError, RuntimeError, TypeError, ValueError:
        outputs = [known.output for known in passes] + [torch.empty(0)] * (len(layers) - len(passes))
        return [_Pass(0, output) for output in outputs]
    return passes


def _costs(layers: Sequence[nn.Module], passes: Sequence[_Pass]) -> list[float]:
    weight_counts = [sum(parameter.numel() for parameter in layer.parameters()) for layer in layers]
    total_weights = max(1, sum(weight_counts))
    total_flops = max(1, sum(flops for flops, _ in passes))
    return [
        weights / total_weights + flops / total_flops for weights, (flops, _) in zip(weight_counts, passes, strict=True)
    ]


def _can_be_sent(output: Any) -> bool:
    """Return whether it is a plain tuple of tensors, or one that has no indices: torch tries a stage on any values."""
    if type(output) is tuple:
        return len(output) > 1 and all(isinstance(member, Tensor) for member in output)
    return isinstance(output, Tensor) and (output.is_floating_point() or output.is_complex())


def _separates_tie(layers: Sequence[nn.Module], cut: int) -> bool:
    return not _tensor_ids(layers[:cut]).isdisjoint(_tensor_ids(layers[cut:]))


def _tensor_ids(layers: Sequence[nn.Module]) -> set[int]:
    return {id(tensor) for layer in layers for tensor in (*layer.parameters(), *layer.buffers())}
