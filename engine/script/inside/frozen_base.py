"""Decides which frozen parameters stay at the sites, and notices if one of them changes after all.

A frozen parameter in a version is downloaded once, and can be unfrozen later. But each version takes its space at the
coordinator. So a large frozen part stays, as the *base*, unless the script is likely to change it or its library
saves it.
"""

from collections.abc import Collection, Mapping

import torch
from torch import Tensor, nn

from murmur.protocol.errors import OperatorError

LARGEST_SENT_BASE = 25_000_000  # frozen values; up to these, a version is complete
LARGEST_NEEDED_BASE = 1_000_000_000  # the same, if the script may unfreeze them or its library's folder needs them
SAMPLED_VALUES = 256  # of each tensor of the base
ROUNDING_STEPS = 16  # by which a value may differ, because an adapter was merged into it and taken out again


class FrozenBase:
    """The parameters that are not sent."""

    def __init__(self, names: frozenset[str]) -> None:
        self.names = names
        self._samples: dict[str, Tensor] = {}

    def require_unchanged(self, tensors: Mapping[str, Tensor]) -> None:
        """Raise OperatorError if one is no longer frozen, or has moved since the last call."""
        for name in self.names:
            if tensors[name].requires_grad or self._has_moved(name, tensors[name]):
                raise OperatorError(
                    f"the script has unfrozen or changed {name!r}, but this large frozen part is not sent: freeze it "
                    "inside the loop instead of before it",
                    summary="the script has unfrozen or changed a part of a large frozen model, which is not sent",
                )

    def _has_moved(self, name: str, tensor: Tensor) -> bool:
        if not tensor.numel() or hasattr(tensor, "SCB"):  # 8-bit layers convert their weights in their first step
            return False
        stride = max(1, tensor.numel() // SAMPLED_VALUES) | 1
        sample = tensor.detach().reshape(-1)[::stride].to("cpu", torch.float64, copy=True)
        earlier = self._samples.get(name, sample)
        self._samples[name] = sample
        step = torch.finfo(tensor.dtype).eps if tensor.is_floating_point() else 0.0
        tolerance = ROUNDING_STEPS * step * earlier.abs().max()
        return bool(((sample - earlier).abs() > tolerance).any())


def keep_packing(model: nn.Module) -> None:
    """Keep bitsandbytes from repacking 4-bit weights in an evaluation on a CPU. `state_dict` would then ruin them."""
    for layer in model.modules():
        if "support_avx512bf16_for_cpu" in vars(layer):
            vars(layer)["support_avx512bf16_for_cpu"] = False


def frozen_parameters(model: nn.Module, tensors: Mapping[str, Tensor]) -> list[list[str]]:
    """Return the names of each parameter that may stay. Those of BatchNorm don't, because its statistics change."""
    names_by_id = {
        id(parameter): list[str]()
        for layer in model.modules()
        if not getattr(layer, "track_running_stats", False)
        for parameter in layer.parameters(recurse=False)
        if not parameter.requires_grad
    }
    for name, tensor in tensors.items():
        if id(tensor) in names_by_id:
            names_by_id[id(tensor)].append(name)
    return [names for names in names_by_id.values() if names]


def first_sent_names(
    model: nn.Module, tensors: Mapping[str, Tensor], *, saved: Collection[str], may_unfreeze: bool
) -> set[str]:
    """Return the names of the tensors in a run's first model.

    Args:
        saved: Those in the folder of the model's library.
        may_unfreeze: Whether the script's source does that somewhere. An adapter's base stays nevertheless.
    """
    frozen = frozen_parameters(model, tensors)
    size = sum(tensors[names[0]].numel() for names in frozen)
    is_quantized = any(_is_quantized(tensors[names[0]]) for names in frozen)
    has_adapter = any("peft_config" in vars(layer) for layer in model.modules())
    largest_size = LARGEST_NEEDED_BASE if may_unfreeze and not has_adapter else LARGEST_SENT_BASE
    if size <= largest_size and not is_quantized:
        return {*tensors}

    needed = [names for names in frozen if not set(names).isdisjoint(saved)]
    needed_size = sum(tensors[names[0]].numel() for names in needed)
    if needed_size > LARGEST_NEEDED_BASE or any(_is_quantized(tensors[names[0]]) for names in needed):
        needed = []
    if not has_adapter:
        trained = [tensor for tensor in tensors.values() if tensor.requires_grad]
        needed += [names for names in frozen if _is_copy(tensors[names[0]], trained)]

    staying = {name for names in frozen for name in names} - {name for names in needed for name in names}
    return tensors.keys() - staying


def _is_copy(parameter: Tensor, trained: Collection[Tensor]) -> bool:
    """Return whether it equals a trained parameter, as those of a teacher do before it follows its student."""
    kind = (parameter.shape, parameter.dtype, parameter.device)
    return any((other.shape, other.dtype, other.device) == kind and other.equal(parameter) for other in trained)


def _is_quantized(parameter: Tensor) -> bool:
    """Return whether it is one of bitsandbytes, whose values mean nothing without a state of their own."""
    return hasattr(parameter, "quant_state") or hasattr(parameter, "SCB")
