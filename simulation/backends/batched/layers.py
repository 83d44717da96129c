"""Runs a model on rows of all clients of a group in one pass, with each client's own weights.

K = clients of the group, A = those still training, B = rows of one client in a step, R = A · B, client after client,
I = inputs of a linear layer, O = its outputs
"""

import copy
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from functools import partial
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.func import functional_call, vmap
from torch.nn import functional
from torch.nn.attention import SDPBackend, sdpa_kernel

from ..base import Unsuited
from .batch_norm import BATCH_NORMS, normalize_by_client
from .conv_prefix import ConvPrefix, Layer
from .dropout import draw_mask
from .group import GroupStep
from .low_rank import LowRank
from .pooled import pooled

Forward = Callable[[Tensor], Tensor]  # (R, …) to (R, …)


@dataclass(kw_only=True, slots=True)
class GroupState:
    """The state that the layers of a batched model share.

    Attributes:
        active: The number of clients in the current step.
        sizes: The number of real examples in each one's batch.
        values: The clients' stacked weights by parameter name, (A, …) each.
        statistics: BatchNorm's buffers by name, (K, …) each.
        low_rank: The linear layers, by path, that use the low-rank form instead of stacked weights.
        generators: Each client's random generator for dropout, on the model's device.
        rows_per_example: How often each layer applies its weights per example, such as once per token or pixel.
        uses: How often each linear layer was called with stacked weights. It is read after the trial step's one pass.
        convolve_at_once: Whether to compute the convolutions of all clients at once, which is faster on GPUs and
            slower on CPUs.
        uses_kernels: Whether convolutions may use compiled code.
    """

    active: int = 0
    sizes: tuple[int, ...] = ()
    values: Mapping[str, Tensor] = field(default_factory=dict[str, Tensor])
    statistics: Mapping[str, Tensor] = field(default_factory=dict[str, Tensor])
    low_rank: dict[str, LowRank] = field(default_factory=dict[str, LowRank])
    generators: tuple[torch.Generator, ...] = ()
    rows_per_example: dict[str, float] = field(default_factory=dict[str, float])
    uses: dict[str, int] = field(default_factory=dict[str, int])
    convolve_at_once: bool = False
    uses_kernels: bool = False

    def set_step(self, step: GroupStep) -> None:
        self.active = step.active
        self.sizes = step.sizes


def by_layers(module: nn.Module, state: GroupState) -> nn.Module:
    """Return a copy of the module that runs the rows of all clients, each with its own weights from `state`.

    Its trained layers, BatchNorm and dropout are replaced by stand-ins that tell the clients' rows apart.

    Raises:
        Unsuited: The module can't be copied, a layer is partly frozen, or a trained parameter is used in two places or
            belongs to something other than a plain linear, convolutional or BatchNorm layer.
    """
    trained_with_duplicates = sum(
        parameter.requires_grad for _, parameter in module.named_parameters(remove_duplicate=False)
    )
    if trained_with_duplicates > sum(parameter.requires_grad for parameter in module.parameters()):
        raise Unsuited("its layers share parameters")
    try:
        batched = copy.deepcopy(module).train()
    except Exception as error:
        raise Unsuited(f"the model cannot be copied: {error}") from None

    for path, layer in [*batched.named_modules()]:
        parameters = dict(layer.named_parameters(recurse=False))
        trained = [f"{path}.{name}".lstrip(".") for name, parameter in parameters.items() if parameter.requires_grad]
        if not trained and not isinstance(layer, (nn.Dropout, *BATCH_NORMS)):
            continue

        stand_in = _make_stand_in(path, layer, state)
        if stand_in is None:
            if trained:
                raise Unsuited(f"{trained[0]!r} belongs to a {type(layer).__name__}")
            continue
        if len(trained) < len(parameters):
            raise Unsuited(f"only a part of {path!r} is trained")
        if not path:  # the layer is the whole model
            return stand_in
        parent, _, name = path.rpartition(".")
        setattr(batched.get_submodule(parent), name, stand_in)
    # On a CPU, the first convolutions are combined into one module that runs client by client.
    return batched if state.convolve_at_once else _with_prefix(module, batched, state)


def _with_prefix(module: nn.Module, batched: nn.Module, state: GroupState) -> nn.Module:
    """Combine the first convolutions of a sequential model, and the layers between them, in one `ConvPrefix`.

    The prefix runs client by client, so that a client's activations stay in the processor's cache. Within it,
    convolution, ReLU and max-pooling are fused or reordered.

    Args:
        module: The original model.
        batched: Its copy with stand-ins. It is returned as it is if the prefix would have no convolution.
    """
    prefix = list[tuple[Layer, tuple[str, ...]]]()  # each layer with the names of its weights
    remaining = [layer for _, layer in chain(batched)]
    convolution: nn.Module | None = None  # the original of the last convolution, until its ReLU has been max-pooled
    for (path, original), layer in zip(chain(module), [*remaining], strict=True):
        previous_layer, previous_weight_names = prefix[-1] if prefix else (None, ())
        if isinstance(layer, _Convolution):
            prefix.append((layer.forward_client, tuple(f"{path}.{name}" for name in layer.parameter_names)))
            convolution = original
        elif type(layer) is nn.ReLU and convolution and previous_weight_names:  # directly after a convolution
            prefix.append((functional.relu_, ()))  # in place, because no other layer uses these values
        elif type(layer) in _MAX_POOLS and convolution and previous_layer is functional.relu_:
            # `pooled` returns one function for convolution, ReLU and pooling, or None if it does not support them.
            if state.uses_kernels and (fused := pooled(convolution, layer)):  # replaces the convolution and its ReLU
                _, weight_names = prefix[-2]
                prefix[-2:] = [(fused, weight_names)]
            else:
                # ReLU after pooling gives the same values and gradients with fewer operations
                prefix.insert(-1, (layer, ()))
            convolution = None
        elif type(layer) in _WEIGHTLESS_PREFIX_LAYERS:
            prefix.append((layer, ()))
        else:
            break
        remaining = remaining[1:]

    if not any(names for _, names in prefix):
        return batched
    return nn.Sequential(ConvPrefix(prefix, lambda: (state.active, state.values)), *remaining)


def by_vmap(module: nn.Module, state: GroupState) -> Forward:
    """Return a function that maps the unmodified module over the clients and their weights, with torch.func.vmap."""

    def forward_client(weights: dict[str, Tensor], rows_B: Tensor) -> Any:
        return functional_call(module, weights, (rows_B,))

    def forward(rows_R: Tensor) -> Tensor:
        with attention_by_products():
            rows_AB = rows_R.unflatten(0, (state.active, -1))
            return vmap(forward_client)(dict(state.values), rows_AB).flatten(0, 1)

    return forward


def attention_by_products() -> AbstractContextManager[Any]:
    """Use the only implementation of torch's attention that vmap supports; others run client by client."""
    return sdpa_kernel(SDPBackend.MATH)


def first_linear(module: nn.Module) -> str | None:
    """Return the path of the linear layer that takes the flattened examples, if the model starts with one."""
    for path, layer in chain(module):
        if type(layer) is nn.Linear:
            return path
        if not isinstance(layer, nn.Identity) and not flattens(layer):
            return None
    return None


def layers_after(module: nn.Module, name: str) -> nn.Sequential:
    """Return the layers of a sequential model that follow the one with this path."""
    layers = [*chain(module)]
    start = next(index for index, (path, _) in enumerate(layers) if path == name) + 1
    return nn.Sequential(*(layer for _, layer in layers[start:]))


def chain(module: nn.Module, path: str = "") -> Iterator[tuple[str, nn.Module]]:
    """Yield the path and the module of each layer in nested Sequentials. Any other module counts as one layer."""
    if type(module) is not nn.Sequential:
        yield path, module
        return
    for name, layer in module._modules.items():  # pyright: ignore[reportPrivateUsage]: children() leaves out repetitions
        yield from chain(layer, f"{path}.{name}".lstrip("."))


def flattens(layer: nn.Module) -> bool:
    """Return whether the layer flattens each example to a vector."""
    return type(layer) is nn.Flatten and layer.start_dim == 1 and layer.end_dim == -1


def _make_stand_in(path: str, layer: nn.Module, state: GroupState) -> nn.Module | None:
    """Return the layer's replacement for the rows of many clients, or None if there is none."""
    if type(layer) is nn.Linear:
        return _Linear(path, state)
    if type(layer) in _CONVOLUTIONS and layer.padding_mode == "zeros":
        return _Convolution(path, cast(Any, layer), state)
    if type(layer) in BATCH_NORMS:
        return _BatchNorm(path, cast(Any, layer), state)
    if type(layer) is nn.Dropout:
        return _Dropout(layer, state) if layer.p else nn.Identity()
    return None


class _StandIn(nn.Module):
    """A replacement for a trained layer, which looks up the clients' weights under the layer's path."""

    def __init__(self, path: str, state: GroupState) -> None:
        super().__init__()
        self._path = path
        self._state = state

    def _stacked_parameter(self, name: str) -> Tensor | None:
        return self._state.values.get(f"{self._path}.{name}".lstrip("."))


class _Linear(_StandIn):
    """A linear layer with each client's own weights, either stacked or in the low-rank form."""

    def forward(self, rows: Tensor) -> Tensor:
        rows_ABI = rows.reshape(self._state.active, -1, rows.shape[-1])
        low_rank = self._state.low_rank.get(self._path)
        out_ABO = low_rank(rows_ABI) if low_rank is not None else self._apply_stacked(rows_ABI)
        return out_ABO.reshape(*rows.shape[:-1], out_ABO.shape[-1])

    def _apply_stacked(self, rows_ABI: Tensor) -> Tensor:
        """Apply each client's stacked weights to its rows, and record how the layer is used."""
        weight_AOI = self._stacked_parameter("weight")
        bias_AO = self._stacked_parameter("bias")
        assert weight_AOI is not None
        self._state.rows_per_example[self._path] = rows_ABI.shape[1] / max(self._state.sizes)
        self._state.uses[self._path] = self._state.uses.get(self._path, 0) + 1
        out_ABO: Any = _Products.apply(rows_ABI, weight_AOI, bias_AO)
        return out_ABO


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
        rows_ABI, weight_AOI = ctx.saved_tensors
        (gradient_ABO,) = gradients
        rows_gradient_ABI = torch.bmm(gradient_ABO, weight_AOI) if ctx.needs_input_grad[0] else None
        bias_gradient_AO = gradient_ABO.sum(1) if ctx.needs_input_grad[2] else None
        weight_gradient_AOI = torch.bmm(gradient_ABO.mT, rows_ABI)
        return rows_gradient_ABI, weight_gradient_AOI, bias_gradient_AO


_CONVOLUTIONS: dict[type[nn.Module], Callable[..., Tensor]] = {
    nn.Conv1d: functional.conv1d,
    nn.Conv2d: functional.conv2d,
}
_ACTIVATIONS = nn.ReLU, nn.Tanh, nn.Sigmoid, nn.GELU, nn.SiLU, nn.LeakyReLU, nn.ELU, nn.Identity
_MAX_POOLS = nn.MaxPool1d, nn.MaxPool2d
_POOLS = *_MAX_POOLS, nn.AvgPool1d, nn.AvgPool2d, nn.AdaptiveAvgPool2d
_WEIGHTLESS_PREFIX_LAYERS = frozenset({*_ACTIVATIONS, *_POOLS, nn.Flatten})


class _Convolution(_StandIn):
    """A 1-D or 2-D convolution with each client's own weights."""

    def __init__(self, path: str, layer: nn.Conv1d | nn.Conv2d, state: GroupState) -> None:
        super().__init__(path, state)
        self._convolve = _CONVOLUTIONS[type(layer)]
        self._groups = layer.groups
        self._options: dict[str, Any] = {"stride": layer.stride, "padding": layer.padding, "dilation": layer.dilation}
        self.parameter_names = tuple(name for name, _ in layer.named_parameters())

    def forward_client(self, rows_B: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
        """Convolve one client's rows with its weights."""
        return self._convolve(rows_B, weight, bias, groups=self._groups, **self._options)

    def forward(self, rows_R: Tensor) -> Tensor:
        """Convolve each client's rows with its weights: one client at a time on a CPU, and all at once on a GPU."""
        active = self._state.active
        rows_AB = rows_R.unflatten(0, (active, -1))
        weight_A = self._stacked_parameter("weight")
        bias_A = self._stacked_parameter("bias")
        assert weight_A is not None
        if not self._state.convolve_at_once:
            # Convolve client by client.
            biases = [None] * active if bias_A is None else bias_A.unbind()
            per_client = zip(rows_AB.unbind(), weight_A.unbind(), biases, strict=True)
            out_R = torch.cat([self.forward_client(rows_B, weight, bias) for rows_B, weight, bias in per_client])
            self._state.rows_per_example[self._path] = out_R[0, 0].numel()  # the positions of one output channel
            return out_R

        is_2d = rows_R.ndim == 4
        if self._groups == 1 and is_2d and not isinstance(self._options["padding"], str):
            return self._by_products(rows_R, weight_A, bias_A)

        # Run one grouped convolution, in which each client has its own channels.
        side_by_side = rows_AB.transpose(0, 1).flatten(1, 2)  # (B, A · channels, …)
        bias = None if bias_A is None else bias_A.flatten()
        out = self._convolve(side_by_side, weight_A.flatten(0, 1), bias, groups=active * self._groups, **self._options)
        return out.unflatten(1, (active, -1)).transpose(0, 1).flatten(0, 1)

    def _by_products(self, rows_R: Tensor, weight_A: Tensor, bias_A: Tensor | None) -> Tensor:
        """Compute a 2-D convolution as matrix products: cuDNN's grouped convolutions are slow, especially backward.

        F = numbers in the patch under the kernel, P = positions of the output, O = output channels
        """
        kernel_size = weight_A.shape[3:]
        patches_RFP = functional.unfold(rows_R, kernel_size, **self._options)
        weight_A1OF = weight_A.flatten(2).unsqueeze(1)
        out_ABOP = weight_A1OF @ patches_RFP.unflatten(0, (self._state.active, -1))
        if bias_A is not None:
            out_ABOP += bias_A[:, None, :, None]

        # Arrange the positions as an image, whose height follows from the formula in the documentation of nn.Conv2d.
        stride, padding, dilation = (self._options[name][0] for name in ("stride", "padding", "dilation"))
        height = (rows_R.shape[2] + 2 * padding - dilation * (kernel_size[0] - 1) - 1) // stride + 1
        return out_ABOP.flatten(0, 1).unflatten(2, (height, -1))


class _BatchNorm(_StandIn):
    """BatchNorm with each client's own batch, weights and running statistics."""

    def __init__(self, path: str, layer: nn.BatchNorm1d, state: GroupState) -> None:
        super().__init__(path, state)
        self._options: dict[str, Any] = {"momentum": layer.momentum, "eps": layer.eps}

    def forward(self, rows_R: Tensor) -> Tensor:
        if not self.training:
            raise Unsuited("BatchNorm is in evaluation mode during training")
        mean_KC, variance_KC, steps_K = (
            self._state.statistics[f"{self._path}.{name}".lstrip(".")]
            for name in ("running_mean", "running_var", "num_batches_tracked")
        )
        steps_K[: self._state.active] += 1
        tensors = mean_KC, variance_KC, self._stacked_parameter("weight"), self._stacked_parameter("bias")
        return normalize_by_client(rows_R, self._state.sizes, tensors, **self._options)


class _Dropout(nn.Module):
    """Dropout with each client's own generator, with the same masks as when it trains alone."""

    def __init__(self, layer: nn.Dropout, state: GroupState) -> None:
        super().__init__()
        self._draw_mask = partial(draw_mask, drop_probability=layer.p, inplace=layer.inplace)
        self._state = state

    def forward(self, rows_R: Tensor) -> Tensor:
        """Draw each client's mask for its real rows only, so that padding uses no random numbers and becomes zero."""
        mask_AB = rows_R.new_zeros(rows_R.shape).unflatten(0, (self._state.active, -1))
        for mask_B, size, generator in zip(mask_AB, self._state.sizes, self._state.generators, strict=False):
            mask_B[:size] = self._draw_mask(mask_B[:size], generator)
        return rows_R * mask_AB.flatten(0, 1)
