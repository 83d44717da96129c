"""Lets a divided model use in-place operations wherever the whole model can.

torch's wrappers for sharding, tensor parallelism and checkpointing pass on views or keep their inputs. Changing these
in place is an error, or silently loses gradients, so the model's own code gets copies.
"""

from collections.abc import Generator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from ..compute.trees import change_tensors, tensors_of


def copy_output_views(module: nn.Module) -> None:
    """Let the module return copies instead of views, after the hooks that it has so far."""
    module.register_forward_hook(lambda _module, _inputs, output: _without_views(output))


@contextmanager
def wrapping(block: nn.Module) -> Generator[None]:
    """Hide the block's changes to its first argument from the wrappers that are added inside this context.

    The block works on a copy. If it changes the copy, the caller's tensor gets the new values after the wrappers have
    finished, because a skip connection may read it.
    """
    forward = block.forward
    current_call: dict[str, Tensor] = {}  # empty while a checkpoint computes the block again

    def remember_input(_block: nn.Module, args: tuple[Any, ...]) -> None:
        current_call.clear()
        if needs_copy(args):
            current_call["original"] = args[0]

    def forward_on_copy(*args: Any, **kwargs: Any) -> Any:
        if not needs_copy(args):
            return forward(*args, **kwargs)
        copy = args[0].clone()
        output = forward(copy, *args[1:], **kwargs)
        if current_call and copy._version:
            current_call["changed"] = copy
        return output

    def pass_change_on(*_: Any) -> None:
        if "changed" in current_call:
            current_call["original"].copy_(current_call["changed"])
        current_call.clear()

    block.forward = forward_on_copy
    yield
    block.register_forward_pre_hook(remember_input, prepend=True)
    block.register_forward_hook(pass_change_on)


def needs_copy(args: tuple[Any, ...]) -> bool:
    """Return whether a block's first argument must be copied. The compiler handles in-place operations itself."""
    has_tensor = bool(args) and isinstance(args[0], Tensor)
    return has_tensor and torch.is_grad_enabled() and not torch.compiler.is_compiling()


def _without_views(output: Any) -> Any:
    if not any(map(_is_trained_view, tensors_of(output))):
        return output
    return change_tensors(output, lambda tensor: tensor.clone() if _is_trained_view(tensor) else tensor)


def _is_trained_view(tensor: Tensor) -> bool:
    return tensor.requires_grad and tensor._base is not None  # pyright: ignore[reportPrivateUsage]: torch has no public test
