"""Compiled gradients of a convolution followed by max-pooling and ReLU; needs numba.

Only positive maxima of a pooling window have a gradient, at most one in four with 2 × 2 windows. For each, rows of the
inputs or of the weights are added, as long as the kernel is wide.

B = examples, H, W = size of the convolution's input, h, w = windows, I = input channels, O = output channels,
k = size of the kernel
"""

from typing import Any

import numpy as np
from numba import njit

Array = np.ndarray[Any, Any]
BLOCK = 5  # rows added in one pass
compiled = njit(nogil=True, cache=True, fastmath={"contract"})


@compiled
def gradients(
    grad_BhwO: Array,
    out_BhwO: Array,
    argmax_BhwO: Array,
    rows_BHWI: Array,
    weight_OkkI: Array,
    padding: int,
    weight_grad_OkkI: Array,
    bias_grad_O: Array,
    rows_grad_BHWI: Array,
) -> None:
    """Compute the gradients of relu(max_pool(convolution(rows))), visiting only the positive maxima.

    Each maximum came from one k × k patch of the padded input. Its gradient times that patch goes to its channel's
    weights, and its gradient times these weights goes to the patch. With the channels last, each of a patch's k lines
    is a run of k · I consecutive numbers, so all the work is adding such runs.

    Args:
        grad_BhwO: The gradient of the output.
        out_BhwO: The output, after ReLU.
        argmax_BhwO: The index of each maximum in its flattened image of the convolution's output.
        rows_BHWI: The convolution's input.
        weight_OkkI: Its weights.
        padding: The zeros that it adds on each side of the input.
        weight_grad_OkkI: The gradient of the weights is added to this.
        bias_grad_O: The gradient of the bias is added to this.
        rows_grad_BHWI: The gradient of the input is written to this, unless it is empty.
    """
    examples, pooled_height, pooled_width, out_channels = grad_BhwO.shape
    _, height, width, in_channels = rows_BHWI.shape
    k = weight_OkkI.shape[1]
    padded_height = height + 2 * padding
    padded_width = width + 2 * padding
    convolved_width = padded_width - k + 1
    line_stride = padded_width * in_channels  # from one line of a padded image to the next
    run_length = k * in_channels  # one line of a patch or of a channel's weights

    padded = np.zeros((examples, padded_height, padded_width, in_channels), rows_BHWI.dtype)
    for n in range(examples):
        for y in range(height):
            _copy(rows_BHWI[n, y], padded[n, padding + y][padding : padding + width])
    needs_rows_grad = len(rows_grad_BHWI) > 0
    padded_grad = np.zeros_like(padded) if needs_rows_grad else padded[:0]
    flat_input = padded.reshape(-1)
    flat_input_grad = padded_grad.reshape(-1)
    flat_weights = weight_OkkI.reshape(-1)

    # For each channel, the list of its positive maxima: where their patches start in `flat_input`, and their gradients.
    # Lists that are passed to `_add_runs` have BLOCK spare entries.
    capacity = examples * pooled_height * pooled_width + BLOCK
    patch_starts_O = np.empty((out_channels, capacity), np.int64)
    grads_O = np.empty((out_channels, capacity), flat_input.dtype)
    count_O = np.zeros(out_channels, np.int64)
    # For the current window, the positive maxima whose gradient has not reached the input yet.
    pending_starts = np.empty(out_channels, np.int64)
    pending_channels = np.empty(out_channels, np.int64)
    # For those of them that share a patch, where their channels start in `flat_weights`, and their gradients.
    weight_starts = np.empty(out_channels + BLOCK, np.int64)
    patch_grads = np.empty(out_channels + BLOCK, flat_input.dtype)

    for n in range(examples):
        for row in range(pooled_height):
            for column in range(pooled_width):
                # List the positive maxima of this window.
                pending = 0
                for channel in range(out_channels):
                    if out_BhwO[n, row, column, channel] > 0:
                        y, x = divmod(argmax_BhwO[n, row, column, channel], convolved_width)
                        patch_start = ((n * padded_height + y) * padded_width + x) * in_channels
                        entry = count_O[channel]
                        patch_starts_O[channel, entry] = patch_start
                        grads_O[channel, entry] = grad_BhwO[n, row, column, channel]
                        count_O[channel] = entry + 1
                        pending_starts[pending] = patch_start
                        pending_channels[pending] = channel
                        pending += 1

                # Add to the input's gradient patch by patch, for all channels with their maximum at the same place.
                while needs_rows_grad and pending:
                    patch_start = pending_starts[0]
                    sharing = 0
                    still_pending = 0
                    for j in range(pending):
                        if pending_starts[j] == patch_start:
                            weight_starts[sharing] = pending_channels[j] * k * run_length
                            patch_grads[sharing] = grad_BhwO[n, row, column, pending_channels[j]]
                            sharing += 1
                        else:
                            pending_starts[still_pending] = pending_starts[j]
                            pending_channels[still_pending] = pending_channels[j]
                            still_pending += 1
                    pending = still_pending
                    for y in range(k):
                        line_start = patch_start + y * line_stride
                        patch_line = flat_input_grad[line_start : line_start + run_length]
                        _add_runs(patch_line, patch_grads, weight_starts, sharing, y * run_length, flat_weights)

    # Add each channel's patches to the gradient of its weights.
    for channel in range(out_channels):
        count = count_O[channel]
        for y in range(k):
            weight_line = weight_grad_OkkI[channel, y].reshape(-1)
            _add_runs(weight_line, grads_O[channel], patch_starts_O[channel], count, y * line_stride, flat_input)
        bias_grad_O[channel] += grads_O[channel, :count].sum()

    if needs_rows_grad:  # without the padding
        for n in range(examples):
            for y in range(height):
                _copy(padded_grad[n, padding + y][padding : padding + width], rows_grad_BHWI[n, y])


@compiled
def _copy(source_WI: Array, to_WI: Array) -> None:
    """Copy source_WI to to_WI. For `to_WI[:] = source_WI`, numba takes seconds to compile the error message."""
    for x in range(source_WI.shape[0]):
        for i in range(source_WI.shape[1]):
            to_WI[x, i] = source_WI[x, i]


@compiled
def _add_runs(total: Array, factors: Array, starts: Array, count: int, offset: int, source: Array) -> None:
    """Add factors[j] times the run of `source` that begins at starts[j] + offset to `total`, for each j below `count`.

    A run is as long as `total`. The loop is unrolled to add BLOCK runs in one pass. To fill the last block, zeros are
    written after the first `count` entries of `factors` and `starts`, which need space for them.
    """
    length = len(total)
    for j in range(count, count + -count % BLOCK):
        factors[j] = 0
        starts[j] = 0

    for j in range(0, count, BLOCK):
        f0 = factors[j]
        f1 = factors[j + 1]
        f2 = factors[j + 2]
        f3 = factors[j + 3]
        f4 = factors[j + 4]
        start0 = starts[j]
        start1 = starts[j + 1]
        start2 = starts[j + 2]
        start3 = starts[j + 3]
        start4 = starts[j + 4]
        run0 = source[start0 + offset :][:length]
        run1 = source[start1 + offset :][:length]
        run2 = source[start2 + offset :][:length]
        run3 = source[start3 + offset :][:length]
        run4 = source[start4 + offset :][:length]
        for i in range(length):
            total[i] += f0 * run0[i] + f1 * run1[i] + f2 * run2[i] + f3 * run3[i] + f4 * run4[i]
