"""Compiled passes through convolutions; needs numba.

`layer` is a `table.Layer`. Images are flat arrays in the order (channels, height, width, examples), so a line of all
examples is one run of numbers, and a line of a convolution's output is a sum of such runs. They are not copied.

B = examples of a step, C = input channels, O = output channels, H = lines of the output, R = numbers in such a line,
D and X = places in a kernel, down and to the right, P = all parameters
"""

from typing import Any

from numpy.lib.stride_tricks import as_strided

from .arithmetic import Array, add, compiled, copy, fill, matrix, sum_of
from .products import add_dot_products, add_products


@compiled
def convolution(layer: Any, params_P: Array, images: Array, saved: Array, out: Array, examples: int) -> None:
    zero = images.dtype.type(0)
    if layer.padding:
        fill(zero, saved[: _padded_length(layer, examples)])
        _move_padded(layer, images, saved, examples, backward=False)
    patches_HCDXR = _patches(layer, saved if layer.padding else images, examples)
    weight_CDXO = _as_weight(layer, params_P[layer.weight :]).transpose(1, 2, 3, 0)
    out_OHR = _as_output(layer, out, examples)

    for y in range(layer.out_height):
        for channel in range(layer.out_channels):
            bias: Any = params_P[layer.bias + channel] if layer.bias < layer.end else zero
            fill(bias, out_OHR[channel, y])
        add_products(weight_CDXO, patches_HCDXR[y], out_OHR[:, y])


@compiled
def add_convolution_input_gradient(
    layer: Any, params_P: Array, gradient: Array, saved: Array, input_gradient: Array, examples: int
) -> None:
    padded_length = _padded_length(layer, examples)
    padded_gradient = saved[padded_length : 2 * padded_length]
    fill(gradient.dtype.type(0), padded_gradient)
    patches_HCDXR = _patches(layer, padded_gradient if layer.padding else input_gradient, examples)
    weight_OCDX = _as_weight(layer, params_P[layer.weight :])
    gradient_OHR = _as_output(layer, gradient, examples)

    for y in range(layer.out_height):
        for down in range(layer.window):
            for right in range(layer.window):
                add_products(weight_OCDX[:, :, down, right], gradient_OHR[:, y], patches_HCDXR[y, :, down, right])
    if layer.padding:
        _move_padded(layer, input_gradient, padded_gradient, examples, backward=True)


@compiled
def add_convolution_gradient(
    layer: Any, images: Array, gradient: Array, saved: Array, stepped_P: Array, examples: int
) -> None:
    to_dtype = gradient.dtype.type
    patches_HCDXR = _patches(layer, saved if layer.padding else images, examples)
    gradient_OHR = _as_output(layer, gradient, examples)

    # The lines' small gradients are summed first. Added to the weight one by one, they would be rounded more.
    weight_gradient = saved[2 * _padded_length(layer, examples) :][: layer.bias - layer.weight]
    fill(to_dtype(0), weight_gradient)
    sum_CDXO = _as_weight(layer, weight_gradient).transpose(1, 2, 3, 0)
    for y in range(layer.out_height):
        for channel in range(layer.channels):
            for down in range(layer.window):
                add_dot_products(patches_HCDXR[y, channel, down], gradient_OHR[:, y], sum_CDXO[channel, down])
    add(to_dtype(1), weight_gradient, stepped_P[layer.weight :])

    if layer.bias < layer.end:
        gradient_by_channel = matrix(gradient, 0, layer.out_channels, len(gradient) // layer.out_channels)
        for channel in range(layer.out_channels):
            stepped_P[layer.bias + channel] += sum_of(gradient_by_channel[channel])


@compiled
def _patches(layer: Any, padded: Array, examples: int) -> Array:
    """Return a view (H, C, D, X, R) of images: for each line of the output, what each place of the kernel sees."""
    number = padded.itemsize
    pixel = examples * number
    line = (layer.width + 2 * layer.padding) * pixel
    channel = (layer.height + 2 * layer.padding) * line
    shape = layer.out_height, layer.channels, layer.window, layer.window, layer.out_width * examples
    return as_strided(padded, shape, (line, channel, line, pixel, number))


@compiled
def _as_weight(layer: Any, numbers: Array) -> Array:
    return numbers[: layer.bias - layer.weight].reshape(layer.out_channels, layer.channels, layer.window, layer.window)


@compiled
def _as_output(layer: Any, numbers: Array, examples: int) -> Array:
    return numbers.reshape(layer.out_channels, layer.out_height, layer.out_width * examples)


@compiled
def _padded_length(layer: Any, examples: int) -> int:
    """Return the length of the images' padded copy, or 0 if they need none.

    A convolution saves that copy, its gradient, and the gradient of the weight, in this order.
    """
    if not layer.padding:
        return 0
    return layer.channels * (layer.height + 2 * layer.padding) * (layer.width + 2 * layer.padding) * examples


@compiled
def _move_padded(layer: Any, images: Array, padded: Array, examples: int, backward: bool) -> None:
    """Copy the images to the middle of the padded ones, or with `backward` add that middle to the images."""
    run = layer.width * examples
    for line in range(layer.channels * layer.height):
        channel, y = divmod(line, layer.height)
        padded_line = channel * (layer.height + 2 * layer.padding) + layer.padding + y
        start = (padded_line * (layer.width + 2 * layer.padding) + layer.padding) * examples
        image_run = images[line * run : (line + 1) * run]
        padded_run = padded[start : start + run]
        if backward:
            add(images.dtype.type(1), padded_run, image_run)
        else:
            copy(image_run, padded_run)
