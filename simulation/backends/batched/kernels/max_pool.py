"""Compiled passes through max-pooling; needs numba. Images are stored as `convolution` describes.

C = channels, H and W = height and width of the output, D and X = places in a window, down and to the right,
B = examples of a step
"""

from math import inf
from typing import Any

from numpy.lib.stride_tricks import as_strided

from .arithmetic import Array, compiled, fill
from .instructions import Code, Vectors, as_intrinsic


@compiled
def max_pool(layer: Any, images: Array, saved: Array, out: Array, examples: int) -> None:
    """Write the maximum of each window to `out`, and its place in the window to `saved`. Of equal ones, the first."""
    place_CHWB = _as_output(layer, saved, examples)
    _take_maxima(_windows(layer, images, examples), place_CHWB, _as_output(layer, out, examples))


@compiled
def max_pool_input_gradient(layer: Any, gradient: Array, saved: Array, input_gradient: Array, examples: int) -> None:
    """Write each maximum's gradient to its place in `input_gradient`, and zeros to all other places."""
    if layer.height % layer.window or layer.width % layer.window:  # the last pixels are in no window
        fill(gradient.dtype.type(0), input_gradient)

    place_CHWB = _as_output(layer, saved, examples)
    _put_gradients(_as_output(layer, gradient, examples), place_CHWB, _windows(layer, input_gradient, examples))


@compiled
def _windows(layer: Any, images: Array, examples: int) -> Array:
    """Return a view (C, H, W, D, X, B) of images."""
    number = images.itemsize
    pixel = examples * number
    line = layer.width * pixel
    channel = layer.height * line
    shape = layer.channels, layer.out_height, layer.out_width, layer.window, layer.window, examples
    return as_strided(images, shape, (channel, layer.window * line, layer.window * pixel, line, pixel, number))


@compiled
def _as_output(layer: Any, numbers: Array, examples: int) -> Array:
    return numbers[: layer.outputs * examples].reshape(layer.channels, layer.out_height, layer.out_width, examples)


def _write_take_maxima(code: Code, windows_CHWDXB: Vectors, place_CHWB: Vectors, maximum_CHWB: Vectors) -> None:
    *pixels, examples = maximum_CHWB.shape
    for pixel in code.indices(pixels):
        for run in code.blocks(examples, sizes=maximum_CHWB.run_lengths):
            zeros = place_CHWB.constant(0, len(run))
            place = code.variable(zeros)
            best_place = code.variable(zeros)
            best = code.variable(maximum_CHWB.constant(-inf, len(run)))

            for in_window in code.indices(windows_CHWDXB.shape[3:5]):
                value = windows_CHWDXB.load([*pixel, *in_window], run)
                is_greater = code.compare(value, ">", code.read(best))
                is_best = code.either(is_greater, code.is_nan(value))  # as in torch, a NaN is never hidden
                code.write(code.where(is_best, value, code.read(best)), to=best)
                code.write(code.where(is_best, code.read(place), code.read(best_place)), to=best_place)
                code.count(place)

            maximum_CHWB.store(pixel, run, code.read(best))
            place_CHWB.store(pixel, run, code.read(best_place))


def _write_put_gradients(code: Code, gradient_CHWB: Vectors, place_CHWB: Vectors, windows_CHWDXB: Vectors) -> None:
    *pixels, examples = gradient_CHWB.shape
    for pixel in code.indices(pixels):
        for run in code.blocks(examples, sizes=gradient_CHWB.run_lengths):
            zeros = place_CHWB.constant(0, len(run))
            place = code.variable(zeros)
            best_place = place_CHWB.load(pixel, run)
            gradient = gradient_CHWB.load(pixel, run)

            for in_window in code.indices(windows_CHWDXB.shape[3:5]):
                is_best = code.compare(code.read(place), "==", best_place)
                windows_CHWDXB.store([*pixel, *in_window], run, code.where(is_best, gradient, zeros))
                code.count(place)


_take_maxima = as_intrinsic(_write_take_maxima)
_put_gradients = as_intrinsic(_write_put_gradients)
