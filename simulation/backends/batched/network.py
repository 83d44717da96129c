"""Describes a small sequential model for the compiled code, and arranges its parameters and its memory."""

import math
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from .kernels.table import (
    BATCH_NORM,
    BATCH_NORM_SAVED,
    CONVOLUTION,
    FLATTEN,
    LINE,
    LINEAR,
    LOW_RANK,
    MAX_POOL,
    RELU,
    Layer,
)
from .layers import chain, flattens

Shape = tuple[int, ...]  # of one example: (numbers,) or (channels, height, width)

# Input channels times output channels of a convolution. Above this, torch's convolutions are faster.
MAX_CHANNEL_PAIRS = 512


@dataclass(frozen=True, slots=True)
class Arrangement:
    """The places of a network's values for one call of the compiled code.

    Attributes:
        layers: The layers, with their places.
        spans: Where each parameter and running statistic is among the flat parameters, by name.
        summed: The length of the flat parameters, without the coefficients of a low-rank layer.
        parameters: Their length with these coefficients.
        workspace: The length of the workspace.
        gradient: The length of the largest gradient of a layer.
    """

    layers: list[Layer]
    spans: dict[str, slice]
    summed: int
    parameters: int
    workspace: int
    gradient: int


class Network:
    """A chain of linear layers, 2-D convolutions, BatchNorm, ReLU and max-pooling that returns a vector.

    Attributes:
        layers: The layers, without their places.
        tensors: The model's parameters and running statistics by name. They are not copies.
        first_names: The names of the first layer's weight and, if it has one, its bias.
        counters: The names of the buffers in which BatchNorm counts its steps.
        image_layers: The number of layers that take images.
    """

    def __init__(self, layers: list[tuple[str, nn.Module, Layer]]) -> None:
        """Wrap the layers, each with its path and its module."""
        self.layers = [layer for _, _, layer in layers]
        self._tensors_by_layer = [_tensors_of(path, module) for path, module, _ in layers]
        self.tensors = {name: tensor for tensors in self._tensors_by_layer for name, tensor in tensors.items()}
        self.first_names = [*self._tensors_by_layer[0]]
        self.counters = [f"{path}.num_batches_tracked" for path, _, layer in layers if layer.kind == BATCH_NORM]
        self.image_layers = sum(layer.height > 0 for layer in self.layers)

    @staticmethod
    def of(module: nn.Module, example: Shape) -> Network | None:
        """Describe a model for examples of this shape. Return None if the compiled code does not support it.

        The model must start with a linear layer or a convolution, after an optional Flatten. All parameters must be
        trained, used once, and float32 or float64.
        """
        layers: list[tuple[str, nn.Module, Layer]] = []
        shape = example
        for path, part in chain(module):
            if type(part) is nn.Identity:
                continue
            if flattens(part) and (not layers or len(shape) == 1):  # the numbers stay in their order
                shape = (math.prod(shape),)
                continue

            layer = _describe(part, shape)
            if layer is None:
                return None
            layers.append((path, part, layer))
            _pool_before_relu(layers)
            is_image = layer.out_height > 0
            shape = (layer.out_channels, layer.out_height, layer.out_width) if is_image else (layer.outputs,)

        if not layers or layers[0][2].kind not in (LINEAR, CONVOLUTION) or len(shape) != 1:
            return None
        parameters = [parameter for _, parameter in module.named_parameters(remove_duplicate=False)]
        shares_parameters = len({*parameters}) < len(parameters)
        if shares_parameters or not all(parameter.requires_grad for parameter in parameters):
            return None

        network = Network(layers)
        dtypes = {tensor.dtype for tensor in network.tensors.values()}
        return network if dtypes in ({torch.float32}, {torch.float64}) else None

    def arrange(self, batch_size: int, coefficient_rows: int = 0) -> Arrangement:
        """Give every layer its places, each at the start of a cache line.

        Args:
            batch_size: The most examples in a step.
            coefficient_rows: The most examples of a client, if the first layer has the low-rank form; otherwise 0.
        """
        layers: list[Layer] = []
        spans: dict[str, slice] = {}
        parameter_end = 0
        source = 0
        work_end = _whole_lines(batch_size * self.layers[0].inputs)
        for layer, tensors in zip(self.layers, self._tensors_by_layer, strict=True):
            if coefficient_rows and not layers:
                layer = layer._replace(kind=LOW_RANK)
                saved_length = batch_size * coefficient_rows
            else:
                layer, layer_spans = _place_parameters(layer, tensors, parameter_end)
                spans |= layer_spans
                parameter_end = _whole_lines(parameter_end + sum(tensor.numel() for tensor in tensors.values()))
                saved_length = _saved_length(layer, batch_size)

            saved = work_end + _whole_lines(batch_size * layer.outputs)
            layers.append(layer._replace(source=source, output=work_end, saved=saved))
            source = work_end
            work_end = saved + _whole_lines(saved_length)

        # A low-rank layer comes last: a line that starts with its scale, then its coefficients.
        summed = parameter_end
        if coefficient_rows:
            summed += LINE
            end = summed + coefficient_rows * layers[0].outputs
            layers[0] = layers[0]._replace(begin=parameter_end, bias=parameter_end, weight=summed, end=end)
            parameter_end = end

        widest = max(max(layer.inputs, layer.outputs) for layer in layers)
        return Arrangement(layers, spans, summed, parameter_end, work_end, batch_size * widest)


def _pool_before_relu(layers: list[tuple[str, nn.Module, Layer]]) -> None:
    """Swap the last two layers if they are ReLU and max-pooling. The result is the same, and ReLU has less to do."""
    if [layer.kind for _, _, layer in layers[-2:]] == [RELU, MAX_POOL]:
        path, relu, _ = layers.pop(-2)
        pool = layers[-1][2]
        pooled = pool.out_channels, pool.out_height, pool.out_width
        layers.append((path, relu, _layer(RELU, pooled, pooled)))


def _describe(module: Any, shape: Shape) -> Layer | None:
    """Return a layer for inputs of this shape, or None if it is not supported or does not fit them."""
    kind = type(module)
    if kind is nn.ReLU and len(shape) in (1, 3):
        return _layer(RELU, shape, shape)
    if (kind, len(shape)) in ((nn.BatchNorm1d, 1), (nn.BatchNorm2d, 3)):
        is_usual = module.affine and module.track_running_stats and module.momentum is not None
        if not is_usual or module.num_features != shape[0]:
            return None
        return _layer(BATCH_NORM, shape, shape)._replace(epsilon=module.eps, momentum=module.momentum)
    if kind is nn.Linear and shape == (module.in_features,):
        return _layer(LINEAR, shape, (module.out_features,))
    if len(shape) != 3:
        return None

    if flattens(module):
        return _layer(FLATTEN, shape, (math.prod(shape),))
    if kind is nn.Conv2d:
        return _describe_convolution(module, shape)
    return _describe_max_pool(module, shape) if kind is nn.MaxPool2d else None


def _describe_convolution(module: nn.Conv2d, shape: Shape) -> Layer | None:
    """Support small convolutions with a square kernel, equal padding with zeros, and no stride, dilation or groups."""
    channels, height, width = shape
    window = _side(module.kernel_size)
    padding = _side(module.padding)
    is_usual = module.stride == module.dilation == (1, 1) and module.groups == 1 and module.padding_mode == "zeros"
    is_small = module.in_channels * module.out_channels <= MAX_CHANNEL_PAIRS
    if window is None or padding is None or not (is_usual and is_small) or module.in_channels != channels:
        return None

    growth = 2 * padding - window + 1
    out_shape = module.out_channels, height + growth, width + growth
    return (
        _layer(CONVOLUTION, shape, out_shape)._replace(window=window, padding=padding) if min(out_shape) > 0 else None
    )


def _describe_max_pool(module: nn.MaxPool2d, shape: Shape) -> Layer | None:
    """Support square windows that tile the image."""
    channels, height, width = shape
    window = _side(module.kernel_size)
    tiles = _side(module.stride) == window and _side(module.padding) == 0 and _side(module.dilation) == 1
    if window is None or not tiles or module.ceil_mode or module.return_indices or min(height, width) < window:
        return None
    return _layer(MAX_POOL, shape, (channels, height // window, width // window))._replace(window=window)


def _side(size: Any) -> int | None:
    """Return the side of a square, which is given as one number or two equal ones; otherwise None."""
    sides = {*size} if isinstance(size, tuple | list) else {size}
    side = sides.pop()
    return side if isinstance(side, int) and not sides else None


def _layer(kind: int, shape: Shape, out_shape: Shape) -> Layer:
    channels, height, width = (*shape, 0, 0)[:3]
    out_channels, out_height, out_width = (*out_shape, 0, 0)[:3]
    inputs = math.prod(shape)
    outputs = math.prod(out_shape)
    return Layer(kind, inputs, outputs, channels, height, width, out_channels, out_height, out_width)


def _tensors_of(path: str, module: nn.Module) -> dict[str, Tensor]:
    """Return a layer's tensors by their names in the model, in the order in which the compiled code expects them."""
    tensors = {name: getattr(module, name, None) for name in ("weight", "bias", "running_mean", "running_var")}
    return {f"{path}.{name}".lstrip("."): tensor.detach() for name, tensor in tensors.items() if tensor is not None}


def _place_parameters(layer: Layer, tensors: dict[str, Tensor], begin: int) -> tuple[Layer, dict[str, slice]]:
    """Put a layer's tensors in a row from `begin` on. Return the layer with these places, and the tensors' spans."""
    spans: dict[str, slice] = {}
    end = begin
    for name, tensor in tensors.items():
        spans[name] = slice(end, end + tensor.numel())
        end += tensor.numel()

    trained = [*spans.values()][:2] or [slice(begin, begin)]  # the weight and any bias
    return layer._replace(begin=begin, weight=begin, bias=trained[0].stop, end=trained[-1].stop), spans


def _saved_length(layer: Layer, batch_size: int) -> int:
    """Return how many numbers a layer keeps for its backward pass."""
    if layer.kind == CONVOLUTION:  # any padded images and their gradient, and the gradient of the weight
        padded_pixels = (layer.height + 2 * layer.padding) * (layer.width + 2 * layer.padding) if layer.padding else 0
        return layer.channels * (2 * batch_size * padded_pixels + layer.out_channels * layer.window**2)
    if layer.kind == MAX_POOL:  # the place of each maximum
        return batch_size * layer.outputs
    return BATCH_NORM_SAVED * layer.channels if layer.kind == BATCH_NORM else 0


def _whole_lines(length: int) -> int:
    return length + -length % LINE
