"""Compiled training of small networks with SGD and cross-entropy; needs numba.

This avoids the cost of Python, dispatch and memory allocation between steps, and keeps a client's weights in a core's
cache. `table` describes the arguments.

K = clients, N = examples of a client, B = examples of a step, O = outputs of a layer, P = all parameters
"""

from hashlib import sha256
from pathlib import Path
from typing import Any

from numba import (
    carray,  # pyright: ignore[reportPrivateImportUsage]: documented under this name
    njit,
    types,
)
from numba.extending import intrinsic

from .arithmetic import Array, add, compiled, copy, fill, matrix, transpose
from .batch_norm import add_batch_norm_gradient, batch_norm_input_gradient, normalize
from .convolution import add_convolution_gradient, add_convolution_input_gradient, convolution
from .max_pool import max_pool, max_pool_input_gradient
from .table import BATCH_NORM, CONVOLUTION, FLATTEN, LINEAR, LOW_RANK, MAX_POOL, RELU
from .vectors import (
    add_linear_gradient,
    add_linear_input_gradient,
    add_low_rank_gradient,
    cross_entropy,
    linear,
    low_rank,
    relu,
    relu_input_gradient,
)

Sgd = tuple[float, float, float, float]  # learning rate, momentum, weight decay, and strength of the proximal term


def _define_pointer(_: Any, address: Any, like: Any) -> Any:
    """Return the signature and code generator of an intrinsic that casts an address to a pointer to `like`'s dtype."""

    def generate_code(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        return builder.inttoptr(arguments[0], context.get_value_type(signature.return_type))

    return types.CPointer(like.dtype)(address, like), generate_code


_pointer: Any = intrinsic(_define_pointer)  # called in compiled code with (address, like)


def _define_train(sources: str) -> Any:
    """Return `train`. Numba's cache notices changes only in this file and in the closure, so that holds all files."""

    @njit(nogil=True, cache=True, fastmath={"contract"})
    def train(
        layers: Array,
        image_layers: int | None,
        clients_K: Array,
        order: Array,
        batch_sizes: Array,
        weight_K: Array,
        start_P: Array,
        correction_P: Array,
        sgd: Sgd,
        memory: tuple[Array, Array, Array, Array, Array],
        total_P: Array,
    ) -> float:
        """Train clients one after the other, and return the sum of their losses.

        No array is returned: numba would call Python to create it, and there lose the exception of a signal that
        arrived meanwhile. Nothing checks the bounds of arrays.

        If the first layer is LOW_RANK, it has the form a W + Cᵀ X of `low_rank.FirstLayer`, with the version's weights
        W, a scale a, the client's examples X and coefficients C (N, O). C comes last in the parameters, and is not part
        of `total_P`. A client's inputs are then the layer's outputs with W, (N, O), and are overwritten with C times
        the client's weight.

        Args:
            image_layers: The number of layers that take images. With None, numba compiles no code for images.
            order: For each client, the numbers of its rows in the order of training.
            batch_sizes: For each client, the number of examples in each step.
            weight_K: Each client's weight in the sum.
            start_P: The parameters from which each client starts, and towards which the proximal term pulls.
            correction_P: A constant that is added to every gradient, or an empty array.
            memory: Space for the parameters, the velocity, the workspace, and twice for the gradient of any layer.
                The last client's parameters stay there.
            total_P: The clients' weighted changes of the parameters are added to this, in float64. It may be empty.
        """
        assert len(sources)
        params_P, velocity_P, work, gradient, spare = memory
        first = layers[0]
        is_low_rank = first.kind == LOW_RANK
        loss = 0.0
        position = 0
        step = 0

        for k in range(len(clients_K)):
            client = clients_K[k]
            width = first.outputs if is_low_rank else first.inputs
            coefficient_rows = client.rows if is_low_rank else 0
            inputs = carray(_pointer(client.inputs_address, start_P), (client.rows, width))
            targets = carray(_pointer(client.targets_address, order), (client.rows,))
            gram_NN = carray(_pointer(client.gram_address, start_P), (coefficient_rows, coefficient_rows))

            used = first.weight + coefficient_rows * width if is_low_rank else len(start_P)
            copy(start_P[:used], params_P)
            fill(start_P.dtype.type(0), velocity_P[:used])
            state = start_P[:used], params_P[:used], velocity_P[:used], correction_P
            for _ in range(client.steps):
                rows = order[position : position + batch_sizes[step]]
                _forward(layers, image_layers, params_P, inputs, gram_NN, rows, work)

                # All gradients include the factor -lr, so a step only adds them.
                last = layers[-1]
                out_BO = matrix(work, last.output, len(rows), last.outputs)
                gradient_BO = matrix(gradient, 0, len(rows), last.outputs)
                loss += cross_entropy(out_BO, targets, rows, gradient_BO, start_P.dtype.type(-sgd[0] / len(rows)))
                _backward_and_step(layers, image_layers, state, sgd, rows, work, gradient, spare)
                position += len(rows)
                step += 1

            for p in range(len(total_P)):
                total_P[p] += weight_K[k] * (params_P[p] - start_P[p])
            for n in range(coefficient_rows):
                for o in range(width):
                    inputs[n, o] = weight_K[k] * params_P[first.weight + n * width + o]
        return loss

    return train


@compiled
def _forward(
    layers: Array, image_layers: int | None, params_P: Array, inputs: Array, gram_NN: Array, rows: Array, work: Array
) -> None:
    """Pass these rows of the inputs through all layers, and leave each layer's output in the workspace."""
    examples = len(rows)
    first = layers[0]
    if first.kind == LINEAR:
        for r in range(examples):
            copy(inputs[rows[r]], work[first.source + r * first.inputs :])
    elif first.kind == CONVOLUTION:
        for r in range(examples):
            for i in range(first.inputs):
                work[first.source + i * examples + r] = inputs[rows[r], i]

    for n in range(len(layers)):
        layer = layers[n]
        values = work[layer.source : layer.source + examples * layer.inputs]
        out = work[layer.output : layer.output + examples * layer.outputs]
        saved = work[layer.saved :]
        if layer.kind == RELU:
            relu(values, out)
        elif image_layers is not None and n < image_layers:
            _forward_images(layer, params_P, values, saved, out, examples)
        else:
            out_BO = matrix(out, 0, examples, layer.outputs)
            if layer.kind == LOW_RANK:
                low_rank(layer, params_P, inputs, gram_NN, rows, saved, out_BO)
            elif layer.kind == LINEAR:
                linear(layer, params_P, matrix(values, 0, examples, layer.inputs), out_BO)
            else:
                normalize(layer, params_P, matrix(values, 0, examples, layer.inputs).T, saved, out_BO.T)


@compiled
def _forward_images(layer: Any, params_P: Array, values: Array, saved: Array, out: Array, examples: int) -> None:
    if layer.kind == CONVOLUTION:
        convolution(layer, params_P, values, saved, out, examples)
    elif layer.kind == MAX_POOL:
        max_pool(layer, values, saved, out, examples)
    elif layer.kind == FLATTEN:
        transpose(matrix(values, 0, layer.inputs, examples), matrix(out, 0, examples, layer.outputs))
    else:
        normalize(layer, params_P, _by_channel(layer, values), saved, _by_channel(layer, out))


@compiled
def _backward_and_step(
    layers: Array,
    image_layers: int | None,
    state: tuple[Array, Array, Array, Array],
    sgd: Sgd,
    rows: Array,
    work: Array,
    gradient: Array,
    spare: Array,
) -> None:
    """Pass the gradient of the output back through all layers, and update their parameters.

    Args:
        state: The parameters at the start of the round, the current ones, the velocity, and the gradient's correction.
        gradient: The gradient of the output, times -lr. It is overwritten.
        spare: Space for another gradient.
    """
    start_P, params_P, velocity_P, correction_P = state
    lr, momentum, decay, mu = sgd
    to_dtype = params_P.dtype.type
    stepped_P = velocity_P if momentum else params_P
    examples = len(rows)

    for n in range(len(layers) - 1, -1, -1):
        layer = layers[n]
        values = work[layer.source : layer.source + examples * layer.inputs]
        out_gradient = gradient[: examples * layer.outputs]
        saved = work[layer.saved :]

        # The previous layer gets its gradient before this layer's parameters change.
        in_gradient = spare[: examples * layer.inputs]
        if layer.kind == RELU:
            relu_input_gradient(work[layer.output : layer.output + len(values)], out_gradient, in_gradient)
        elif image_layers is not None and 0 < n < image_layers:
            _backward_images(layer, params_P, values, out_gradient, saved, in_gradient, examples)
        elif n > 0:
            _backward_vectors(layer, params_P, values, out_gradient, saved, in_gradient, examples)

        part = slice(layer.begin, layer.end)
        if momentum or decay or mu:
            factors = to_dtype(momentum or 1), to_dtype(lr * decay), to_dtype(lr * mu)
            _decay(stepped_P[part], params_P[part], start_P[part], factors)
        add(to_dtype(-lr), correction_P[part], stepped_P[part])

        gradient_BO = matrix(out_gradient, 0, examples, layer.outputs)
        if layer.kind == LOW_RANK:
            add_low_rank_gradient(layer, rows, gradient_BO, stepped_P)
        elif layer.kind == LINEAR:
            add_linear_gradient(layer, matrix(values, 0, examples, layer.inputs), gradient_BO, stepped_P)
        elif layer.kind == BATCH_NORM:
            add_batch_norm_gradient(layer, saved, stepped_P)
        elif image_layers is not None and layer.kind == CONVOLUTION:
            add_convolution_gradient(layer, values, out_gradient, saved, stepped_P, examples)
        gradient, spare = spare, gradient

    add(to_dtype(1), velocity_P, params_P)  # the velocity is empty without momentum


@compiled
def _backward_vectors(
    layer: Any, params_P: Array, values: Array, gradient: Array, saved: Array, in_gradient: Array, examples: int
) -> None:
    """Write the gradient of a layer's input to `in_gradient`."""
    gradient_BO = matrix(gradient, 0, examples, layer.outputs)
    gradient_BI = matrix(in_gradient, 0, examples, layer.inputs)
    if layer.kind == LINEAR:
        fill(gradient.dtype.type(0), in_gradient)
        add_linear_input_gradient(layer, params_P, gradient_BO, gradient_BI)
    else:
        values_BI = matrix(values, 0, examples, layer.inputs)
        batch_norm_input_gradient(layer, params_P, values_BI.T, gradient_BO.T, saved, gradient_BI.T)


@compiled
def _backward_images(
    layer: Any, params_P: Array, values: Array, gradient: Array, saved: Array, in_gradient: Array, examples: int
) -> None:
    """Write the gradient of a layer's input to `in_gradient`."""
    if layer.kind == CONVOLUTION:
        fill(gradient.dtype.type(0), in_gradient)
        add_convolution_input_gradient(layer, params_P, gradient, saved, in_gradient, examples)
    elif layer.kind == MAX_POOL:
        max_pool_input_gradient(layer, gradient, saved, in_gradient, examples)
    elif layer.kind == FLATTEN:
        transpose(matrix(gradient, 0, examples, layer.outputs), matrix(in_gradient, 0, layer.inputs, examples))
    else:
        values_CQ = _by_channel(layer, values)
        gradient_CQ = _by_channel(layer, gradient)
        batch_norm_input_gradient(layer, params_P, values_CQ, gradient_CQ, saved, _by_channel(layer, in_gradient))


@compiled
def _by_channel(layer: Any, images: Array) -> Array:
    return matrix(images, 0, layer.channels, len(images) // layer.channels)


@compiled
def _decay(stepped_P: Array, params_P: Array, start_P: Array, factors: tuple[float, float, float]) -> None:
    """Apply the terms of an SGD step that don't depend on the batch: momentum, weight decay and the proximal term.

    Args:
        stepped_P: The velocity, or without momentum `params_P` itself.
        factors: The momentum or else 1, lr · weight decay, and lr · mu.
    """
    carry, lr_decay, lr_mu = factors
    for p in range(len(params_P)):
        stepped_P[p] = carry * stepped_P[p] - lr_decay * params_P[p] - lr_mu * (params_P[p] - start_P[p])


def _digest_of_sources() -> str:
    files = sorted(Path(__file__).parent.glob("*.py"))
    return sha256(b"".join(file.read_bytes() for file in files)).hexdigest()


train = _define_train(_digest_of_sources())
