"""Notices changes to those tensors of a model that are neither sent nor kept at the site."""

from collections.abc import Collection

import torch
from torch import Tensor, nn

from murmur.protocol.errors import OperatorError

from ..compute.raw_bytes import raw_bytes
from .tensor_roles import TensorRoles, extra_state

_INTEGERS = {1: torch.uint8, 2: torch.int16, 4: torch.int32}  # by size in bytes


class UnsentTensors:
    """The parameters and buffers whose changes reach neither the coordinator nor the site's local state."""

    def __init__(self, module: nn.Module, roles: TensorRoles, *, kept: Collection[str] = ()) -> None:
        """Record their current values. `kept` names buffers that may change, because the site keeps them in memory."""
        self._module = module
        exempt = {*roles.travels, *roles.local}
        if roles.frozen:  # an embedding with max_norm changes its weight even if it is frozen
            exempt |= {f"{path}.weight".lstrip(".") for path, part in module.named_modules() if renormalizes(part)}

        self._names = list[str]()
        for name, tensor in self._tensors().items():
            is_unsent_boolean = tensor.dtype == torch.bool and name not in roles.local  # updates have no booleans
            if name not in kept and (name not in exempt or is_unsent_boolean):
                self._names.append(name)
        self._recorded = self._checksums()

    def changed(self) -> list[str]:
        """Return the names of those that have changed. A buffer with a new shape is taken for a cache."""
        names: list[str] = []
        for name, (shape, checksum) in self._checksums().items():
            recorded_shape, recorded_checksum = self._recorded[name]
            if shape == recorded_shape and checksum != recorded_checksum:
                names.append(name)
        return names

    def check(self) -> None:
        """Raise OperatorError, with the remedy, if one has changed."""
        for name in self.changed():
            raise OperatorError(f"training changed {name!r}, and the change would be lost: {self._remedy(name)}")

    def _tensors(self) -> dict[str, Tensor]:
        return dict((*self._module.named_parameters(), *self._module.named_buffers())) | extra_state(self._module)

    def _checksums(self) -> dict[str, tuple[torch.Size, int]]:
        tensors = self._tensors() if self._names else {}
        return {name: (tensors[name].shape, checksum_of(tensors[name])) for name in self._names if name in tensors}

    def _remedy(self, name: str) -> str:
        """Explain why a change of this tensor is lost, and what the task's author can do."""
        tensor = self._tensors()[name]
        if isinstance(tensor, nn.Parameter):
            return (
                "parameters without requires_grad are not sent. Set requires_grad=True in model(); the optimizer "
                "skips parameters without a gradient, such as an EMA copy that is used under torch.no_grad()"
            )
        if name not in self._module.state_dict():
            return (
                "with local differential privacy, a buffer must not carry anything from one step to the next. If it "
                "is a cache, fill it in model(), for example by calling the model once with the longest input"
            )
        if tensor.dtype == torch.bool:
            return "booleans can't be averaged. Use dtype=torch.uint8, or name it in the task's `local`"
        return "buffers of frozen layers are not sent. Name it in the task's `local`, or let its layer train"


def renormalizes(module: nn.Module) -> bool:
    """Return whether it is an embedding that shortens rows of its weight whenever they are used."""
    return isinstance(module, nn.Embedding | nn.EmbeddingBag) and bool(module.max_norm)


def checksum_of(tensor: Tensor) -> int:
    """Return a number that changes with the tensor's bits. Torch's version counter would miss writes to `.data`."""
    dense = tensor.detach() if tensor.layout == torch.strided else tensor.detach().to_dense()
    flat = dense.contiguous().view(-1)
    if not isinstance(tensor, nn.Parameter):  # masks and counters often keep their sum
        return hash(raw_bytes(flat).cpu().numpy().tobytes()) if len(flat) else 0

    words = flat.view(_INTEGERS[min(flat.element_size(), 4)])
    return int(words.sum(dtype=words.dtype))  # wraps around; a wider sum would copy a large frozen base
