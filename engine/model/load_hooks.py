"""Runs what a model does in `load_state_dict`, such as clearing a cache. The engine itself only copies tensors."""

from typing import Any

from torch import nn

from ..compute.snapshot import is_torch_or_python

_METHODS = ("load_state_dict", "_load_from_state_dict")
_HOOKS = ("_load_state_dict_pre_hooks", "_load_state_dict_post_hooks")


def has_load_hooks(module: nn.Module) -> bool:
    """Return whether `load_state_dict` runs any code besides torch's own."""
    for layer in module.modules():
        methods = [getattr(type(layer), name) for name in _METHODS]
        hooks = [_unwrapped(hook) for name in _HOOKS for hook in getattr(layer, name).values()]
        if not all(map(is_torch_or_python, (*methods, *hooks))):
            return True
    return False


def run_load_hooks(module: nn.Module) -> None:
    """Load the model's own tensors into it, as a script would load a version."""
    module.load_state_dict(module.state_dict())


def _unwrapped(hook: Any) -> Any:
    return getattr(hook, "hook", hook)  # torch wraps hooks that run before loading
