"""The gradient of each example of a batch, which Opacus' hooks compute for DP-SGD.

B = examples of a micro-batch
"""

import warnings
from collections.abc import Generator
from contextlib import contextmanager
from typing import Any

from torch import Tensor, nn

from murmur.protocol.errors import OperatorError


@contextmanager
def recording_example_gradients(module: nn.Module, frozen: set[nn.Module]) -> Generator[None]:
    """Let the block's backward passes compute `per_example_gradients`. Afterwards, the model has no gradients.

    The modules in `frozen` have no trained parameters or changing buffers.

    Raises:
        OperatorError: Opacus is missing, or a layer is not supported.
    """
    hooks = _add_opacus_hooks(module, frozen)
    try:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "Full backward hook is firing")  # a first layer's input has no gradient
            yield
    finally:
        hooks.cleanup()
        _forget_unfinished_pass(module)
        module.zero_grad()


NO_EXAMPLE_GRADIENTS = "a layer of the model has no per-example gradients, which local differential privacy needs"


def per_example_gradients(name: str, parameter: nn.Parameter, examples: int) -> Tensor | None:
    """Return a parameter's gradients per example from Opacus' hooks, (B, *its shape), or None if it was not used.

    Raises:
        OperatorError: The parameter has a gradient, but not one for each example.
    """
    per_example: Any = getattr(parameter, "grad_sample", None)
    if per_example is None and parameter.grad is None:
        return None
    if not isinstance(per_example, Tensor):
        raise OperatorError(
            f"{describe_layer(name)} of the model has no per-example gradients, which local differential privacy "
            f"needs: its parameter {name!r} is used outside of its own layer's forward()",
            summary=NO_EXAMPLE_GRADIENTS,
        )
    if len(per_example) != examples:
        raise OperatorError(
            f"{describe_layer(name)} of the model saw {len(per_example)} rows for {examples} examples. Local "
            "differential privacy bounds what an example adds, so each layer's input must have one row per example, in "
            "its first dimension",
            summary=NO_EXAMPLE_GRADIENTS,
        )
    return per_example


def trained_parameters(module: nn.Module) -> list[tuple[str, nn.Parameter]]:
    return [(name, parameter) for name, parameter in module.named_parameters() if parameter.requires_grad]


def clear_gradients(parameter: nn.Parameter) -> None:
    parameter.grad = None
    parameter.grad_sample = None  # pyright: ignore[reportAttributeAccessIssue]: Opacus keeps it there


def describe_layer(parameter_name: str) -> str:
    layer = parameter_name.rpartition(".")[0]
    return f"the layer {layer!r}" if layer else "the top level"


def _add_opacus_hooks(module: nn.Module, frozen: set[nn.Module]) -> Any:
    """Check that every layer supports DP-SGD, add Opacus' hooks to the model, and return their handle.

    The modules in `frozen` have no trained parameters or changing buffers, and are not checked.

    Raises:
        OperatorError: Opacus is missing, or a layer is not supported.
    """
    try:
        from opacus.grad_sample import GradSampleHooks
        from opacus.validators import ModuleValidator
    except ImportError:
        raise OperatorError("local differential privacy needs Opacus: pip install opacus") from None

    for name, layer in module.named_modules():
        if layer in frozen:
            continue
        where = f"the layer {name!r} ({type(layer).__name__})" if name else f"the model ({type(layer).__name__})"
        if isinstance(layer, nn.modules.batchnorm._BatchNorm):  # pyright: ignore[reportPrivateUsage]: all its kinds
            raise OperatorError(
                f"{where} normalizes an example by the others of its batch, so no bound holds for what one example "
                "adds: use GroupNorm, at all clients and in the model that the run starts from",
                summary="a layer normalizes by its batch, which local differential privacy forbids: use GroupNorm",
            )

        opacus_check: Any = ModuleValidator.VALIDATORS.get(type(layer))
        if opacus_check is not None and (errors := opacus_check(layer)):
            raise OperatorError(
                f"{where} cannot be trained with local differential privacy. Opacus says: {errors[0]}",
                summary=NO_EXAMPLE_GRADIENTS,
            )

        buffers = [buffer_name for buffer_name, _ in layer.named_buffers()] if _is_trained(layer) else []
        if buffers:
            raise OperatorError(
                f"{where} has parameters and the buffer {buffers[0]!r}: Opacus cannot compute its per-example "
                "gradients",
                summary=NO_EXAMPLE_GRADIENTS,
            )
    return GradSampleHooks(module, loss_reduction="sum")


def _forget_unfinished_pass(module: nn.Module) -> None:
    """Delete what Opacus keeps on a layer between the passes. It remains if they fail, for example without memory."""
    for layer in module.modules():
        if _is_trained(layer):
            vars(layer).pop("activations", None)
            vars(layer).pop("max_batch_len", None)


def _is_trained(layer: nn.Module) -> bool:
    return any(parameter.requires_grad for parameter in layer.parameters(recurse=False))
