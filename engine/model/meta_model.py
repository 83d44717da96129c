"""Creates a task's model without allocating its weights, which are loaded from the round's file anyway."""

from collections.abc import Generator
from contextlib import contextmanager

import torch
from torch import Tensor, nn
from torch.utils.weak import WeakIdKeyDictionary

from murmur.protocol.errors import OperatorError

from ..task.task import Task
from .files import build_model
from .side_effects import attributes


def build_without_weights(task: Task) -> nn.Module:
    """Build the task's model with its parameters on the meta device, and with its normal buffers.

    Initial values are not drawn then, so random attributes and buffers that are not sent would differ from those of a
    normal model. Models that have such values, and those that read their weights in the constructor, are created
    normally and then emptied.
    """
    try:
        with parameters_on_meta():
            model = build_model(task, seed="model")
            other = build_model(task, seed="another")
        has_random_attributes = attributes(model) != attributes(other)
    except NotImplementedError, RuntimeError, OperatorError:  # the last one is raised for a base that must be mapped
        return _drop_weights(build_model(task))

    state = model.state_dict(keep_vars=True)
    unsent_buffers = [(name, buffer) for name, buffer in model.named_buffers() if name not in state]
    has_random_buffers = any(not torch.equal(buffer, other.get_buffer(name)) for name, buffer in unsent_buffers)
    return _drop_weights(build_model(task)) if has_random_buffers or has_random_attributes else model


@contextmanager
def parameters_on_meta() -> Generator[None]:
    """Move every parameter that any module registers inside the block to the meta device."""
    register = nn.Module.register_parameter
    replacements = WeakIdKeyDictionary()

    def on_meta(self: nn.Module, name: str, param: nn.Parameter | None) -> None:
        if param is not None and not param.is_meta:
            if param not in replacements:  # keep tied weights tied
                replacements[param] = nn.Parameter(param.to("meta"), requires_grad=param.requires_grad)
            param = replacements[param]
        register(self, name, param)

    nn.Module.register_parameter = on_meta
    try:
        yield
    finally:
        nn.Module.register_parameter = register


def _drop_weights(module: nn.Module) -> nn.Module:
    """Replace the module's parameters by ones on the meta device, keeping tied ones tied, and return the module."""
    # The original is stored as well, so that no other parameter gets its id.
    replacements: dict[int, tuple[Tensor, nn.Parameter]] = {}
    for part in module.modules():
        for name, original in part.named_parameters(recurse=False, remove_duplicate=False):
            if id(original) not in replacements:
                on_meta = nn.Parameter(original.to("meta"), requires_grad=original.requires_grad)
                replacements[id(original)] = original, on_meta
            _, replacement = replacements[id(original)]
            setattr(part, name, replacement)
    return module
