"""Runs a model on rows of all clients of a group in one pass, with each client's own weights.

K = clients of the group, A = those still training, B = rows of one step, R = A · B, first client's rows first
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.func import functional_call, vmap
from torch.nn import functional
from torch.nn.attention import SDPBackend, sdpa_kernel

from ..base import Unsuited
from .conv_prefix import ConvPrefix, Layer
from .examples import GroupStep
from .low_rank import LowRank
from .pooled import pooled

Forward = Callable[[Tensor], Tensor]  # (R, …) to (R, …)


@dataclass(kw_only=True, slots=True)
class GroupState:
    """Shared state of a group model's layers: the step, and the clients' weights by name."""

    active: int = 0
    sizes: tuple[int, ...] = ()
    values: Mapping[str, Tensor] = field(default_factory=dict[str, Tensor])
    low: dict[str, LowRank] = field(default_factory=dict[str, LowRank])
    generators: tuple[torch.Generator, ...] = ()
    rows: dict[str, float] = field(default_factory=dict[str, float])  # rows per example for each layer's weights
    # uses of each linear layer in one pass, found by a trial run
    uses: dict[str, int] = field(default_factory=dict[str, int])
    at_once: bool = False  # compute convolutions of all clients at once: faster on GPUs, slower on CPUs

    def at(self, step: GroupStep) -> None:
        self.active = step.active
        self.sizes = step.sizes


def by_layers(module: nn.Module, copies: GroupState) -> nn.Module:
    """A copy of the module whose trained layers use the weights in `copies`.

    Raises Unsuited for a trained parameter outside of plain linear or convolutional layers, or used in two places.
    """
    names = [name for name, p in module.named_parameters(remove_duplicate=False) if p.requires_grad]
    if len(names) > sum(p.requires_grad for p in module.parameters()):
        raise Unsuited("its layers share parameters")
    try:
        made = copy.deepcopy(module).train()
    except Exception as error:
        raise Unsuited(f"the model cannot be copied: {error}") from None
    for path, layer in [*made.named_modules()]:
        own = [f"{path}.{name}".lstrip(".") for name, p in layer.named_parameters(recurse=False) if p.requires_grad]
        shim = _shim(path, layer, copies) if own or isinstance(layer, nn.Dropout) else None
        if shim is None:
            if own:
                raise Unsuited(f"{own[0]!r} belongs to a {type(layer).__name__}")
            continue
        if len(own) < len([*layer.parameters(recurse=False)]):
            raise Unsuited(f"only a part of {path!r} is trained")
        if not path:
            return shim
        parent, _, name = path.rpartition(".")
        setattr(made.get_submodule(parent), name, shim)
    return made if copies.at_once else _with_prefix(module, made, copies)


def _with_prefix(module: nn.Module, made: nn.Module, copies: GroupState) -> nn.Module:
    """Combine the first convolutions of a sequence, and the layers between them, in one `ConvPrefix`."""
    front = list[tuple[Layer, tuple[str, ...]]]()
    rest = [layer for _, layer in chain(made)]
    convolution: nn.Module | None = None  # the convolution before this layer, perhaps followed by ReLU
    for (path, given), layer in zip(chain(module), [*rest], strict=True):
        if isinstance(layer, _Convolution):
            front.append((layer.alone, tuple(f"{path}.{name}" for name in layer.names)))
            convolution = given
        elif type(layer) is nn.ReLU and convolution and front[-1][1]:
            front.append((functional.relu_, ()))  # in place, because no other layer uses these values
        elif type(layer) in _MAXIMA and convolution and front[-1][0] is functional.relu_:
            if at_once := pooled(convolution, layer):
                front[-2:] = [(at_once, front[-2][1])]
            else:
                # ReLU after pooling gives the same values and gradients with fewer operations
                front.insert(-1, (layer, ()))
            convolution = None
        elif type(layer) in _BETWEEN:
            front.append((layer, ()))
        else:
            break
        rest = rest[1:]
    if not any(names for _, names in front):
        return made
    return nn.Sequential(ConvPrefix(front, lambda: (copies.active, copies.values)), *rest)


def by_vmap(module: nn.Module, copies: GroupState) -> Forward:
    """The unmodified module, mapped over the clients by torch.func.vmap."""

    def one(values: dict[str, Tensor], rows_B: Tensor) -> Any:
        return functional_call(module, values, (rows_B,))

    def forward(rows_R: Tensor) -> Tensor:
        with attention_by_products():
            return vmap(one)(dict(copies.values), rows_R.unflatten(0, (copies.active, -1))).flatten(0, 1)

    return forward


def attention_by_products() -> AbstractContextManager[Any]:
    """Use the only implementation of torch's attention that vmap supports; others run client by client."""
    return sdpa_kernel(SDPBackend.MATH)


def first_linear(module: nn.Module) -> str | None:
    """The name of the linear layer that takes the flattened examples, if a sequence starts with one."""
    for path, layer in chain(module):
        if type(layer) is nn.Linear:
            return path
        if not isinstance(layer, nn.Identity) and not flattens(layer):
            return None
    return None


def after(made: nn.Module, name: str) -> nn.Sequential:
    """The layers after this one in a sequence."""
    layers = [*chain(made)]
    begin = next(i for i, (path, _) in enumerate(layers) if path == name) + 1
    return nn.Sequential(*(layer for _, layer in layers[begin:]))


def chain(module: nn.Module, path: str = "") -> Iterator[tuple[str, nn.Module]]:
    if type(module) is not nn.Sequential:
        yield path, module
        return
    for name, layer in module._modules.items():  # pyright: ignore[reportPrivateUsage]: children() leaves out repetitions
        yield from chain(layer, f"{path}.{name}".lstrip("."))


def flattens(layer: nn.Module) -> bool:
    return type(layer) is nn.Flatten and layer.start_dim == 1 and layer.end_dim == -1


def _shim(path: str, layer: nn.Module, copies: GroupState) -> nn.Module | None:
    if type(layer) is nn.Linear:
        return _Linear(path, copies)
    if type(layer) in _CONVOLUTIONS and layer.padding_mode == "zeros":
        return _Convolution(path, cast(Any, layer), copies)
    if type(layer) is nn.Dropout:
        return _Dropout(layer.p, copies) if layer.p else nn.Identity()
    return None


class _Shim(nn.Module):
    def __init__(self, path: str, copies: GroupState) -> None:
        super().__init__()
        self._path = path
        self._copies = copies

    def _value(self, name: str) -> Tensor | None:
        return self._copies.values.get(f"{self._path}.{name}".lstrip("."))


class _Linear(_Shim):
    def forward(self, rows: Tensor) -> Tensor:
        rows_ABI = rows.reshape(self._copies.active, -1, rows.shape[-1])
        low = self._copies.low.get(self._path)
        out_ABO = low(rows_ABI) if low is not None else self._stacked(rows_ABI)
        return out_ABO.reshape(*rows.shape[:-1], out_ABO.shape[-1])

    def _stacked(self, rows_ABI: Tensor) -> Tensor:
        weight_AOI = self._value("weight")
        bias_AO = self._value("bias")
        assert weight_AOI is not None
        self._copies.rows[self._path] = rows_ABI.shape[1] / max(self._copies.sizes)
        self._copies.uses[self._path] = self._copies.uses.get(self._path, 0) + 1
        found: Any = _Products.apply(rows_ABI, weight_AOI, bias_AO)
        return found


class _Products(torch.autograd.Function):
    """Each client's rows times its weights, plus the bias.

    torch's own backward returns a transposed gradient of the weights; transposing it back took half of a step.
    """

    @staticmethod
    def forward(ctx: Any, rows_ABI: Tensor, weight_AOI: Tensor, bias_AO: Tensor | None) -> Tensor:
        ctx.save_for_backward(rows_ABI, weight_AOI)
        if bias_AO is None:
            return torch.bmm(rows_ABI, weight_AOI.mT)
        return torch.baddbmm(bias_AO.unsqueeze(1), rows_ABI, weight_AOI.mT)

    @staticmethod
    def backward(ctx: Any, *gradients: Any) -> tuple[Tensor | None, Tensor, Tensor | None]:
        (rows_ABI, weight_AOI) = ctx.saved_tensors
        (gradient_ABO,) = gradients
        by_rows = torch.bmm(gradient_ABO, weight_AOI) if ctx.needs_input_grad[0] else None
        by_bias = gradient_ABO.sum(1) if ctx.needs_input_grad[2] else None
        return by_rows, torch.bmm(gradient_ABO.mT, rows_ABI), by_bias


_CONVOLUTIONS: dict[type[nn.Module], Callable[..., Tensor]] = {
    nn.Conv1d: functional.conv1d,
    nn.Conv2d: functional.conv2d,
}
_ACTIVATIONS = nn.ReLU, nn.Tanh, nn.Sigmoid, nn.GELU, nn.SiLU, nn.LeakyReLU, nn.ELU, nn.Identity
_MAXIMA = nn.MaxPool1d, nn.MaxPool2d
_POOLS = *_MAXIMA, nn.AvgPool1d, nn.AvgPool2d, nn.AdaptiveAvgPool2d
_BETWEEN = frozenset({*_ACTIVATIONS, *_POOLS, nn.Flatten})


class _Convolution(_Shim):
    def __init__(self, path: str, layer: nn.Conv1d | nn.Conv2d, copies: GroupState) -> None:
        super().__init__(path, copies)
        self._convolve = _CONVOLUTIONS[type(layer)]
        self._groups = layer.groups
        self._how: dict[str, Any] = {"stride": layer.stride, "padding": layer.padding, "dilation": layer.dilation}
        self.names = tuple(name for name, _ in layer.named_parameters())

    def alone(self, rows_B: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
        """One client's rows with its weights."""
        return self._convolve(rows_B, weight, bias, groups=self._groups, **self._how)

    def forward(self, rows_R: Tensor) -> Tensor:
        active = self._copies.active
        rows_AB = rows_R.unflatten(0, (active, -1))
        weight_A = self._value("weight")
        bias_A = self._value("bias")
        assert weight_A is not None
        if not self._copies.at_once:
            biases = [None] * active if bias_A is None else bias_A.unbind()
            parts = zip(rows_AB.unbind(), weight_A.unbind(), biases, strict=True)
            found_R = torch.cat([self.alone(*part) for part in parts])
            self._copies.rows[self._path] = found_R[0, 0].numel()
            return found_R
        if self._groups == 1 and rows_R.ndim == 4 and not isinstance(self._how["padding"], str):
            return self._by_products(rows_R, weight_A, bias_A)
        side_by_side = rows_AB.transpose(0, 1).flatten(1, 2)  # (B, A · channels, …)
        bias = None if bias_A is None else bias_A.flatten()
        found = self._convolve(side_by_side, weight_A.flatten(0, 1), bias, groups=active * self._groups, **self._how)
        return found.unflatten(1, (active, -1)).transpose(0, 1).flatten(0, 1)

    def _by_products(self, rows_R: Tensor, weight_A: Tensor, bias_A: Tensor | None) -> Tensor:
        """Compute a convolution as matrix products: cuDNN's grouped convolutions are slow, especially backward."""
        columns_R = functional.unfold(rows_R, weight_A.shape[3:], **self._how)
        found_ABOP = weight_A.flatten(2).unsqueeze(1) @ columns_R.unflatten(0, (self._copies.active, -1))
        if bias_A is not None:
            found_ABOP += bias_A[:, None, :, None]
        stride, padding, dilation = (self._how[name][0] for name in ("stride", "padding", "dilation"))
        height = (rows_R.shape[2] + 2 * padding - dilation * (weight_A.shape[3] - 1) - 1) // stride + 1
        return found_ABOP.flatten(0, 1).unflatten(2, (height, -1))


class _Dropout(nn.Module):
    """Dropout with each client's own generator, with the same masks as when it trains alone on a CPU."""

    def __init__(self, p: float, copies: GroupState) -> None:
        super().__init__()
        self._p = p
        self._copies = copies

    def forward(self, rows_R: Tensor) -> Tensor:
        noise_AB = torch.zeros(rows_R.shape, dtype=rows_R.dtype).unflatten(0, (self._copies.active, -1))
        if self._p < 1:
            for noise_B, size, generator in zip(noise_AB, self._copies.sizes, self._copies.generators, strict=False):
                noise_B[:size] = torch.empty_like(noise_B[:size]).bernoulli_(1 - self._p, generator=generator)
            noise_AB.div_(1 - self._p)
        return rows_R * noise_AB.flatten(0, 1).to(rows_R.device)
