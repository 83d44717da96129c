"""Lets a custom loop call Opacus' `make_private` in every round, although the site keeps its model between rounds."""

from collections.abc import Generator
from contextlib import contextmanager
from typing import Any

from torch import nn

HOOKS = "autograd_grad_sample_hooks"  # the attribute in which Opacus keeps the handles of a model's hooks


@contextmanager
def replacing_opacus_hooks(model: nn.Module) -> Generator[None]:
    """Within the block, let Opacus replace the hooks of an earlier round instead of refusing to add new ones.

    They can't simply be removed after each round, because a task may keep its private model and optimizer.
    """
    hooked_modules = [module for module in model.modules() if hasattr(module, HOOKS)]
    if not hooked_modules:
        yield
        return

    from opacus import GradSampleModule

    owner: Any = next(base for base in GradSampleModule.__mro__ if "add_hooks" in vars(base))
    add_hooks = owner.add_hooks

    def replace_hooks(wrapper: Any, **options: Any) -> None:
        if wrapper._module in hooked_modules:
            hooked_modules.remove(wrapper._module)  # a second call in this round is the task's mistake
            for handle in vars(wrapper._module).pop(HOOKS, ()):
                handle.remove()
        add_hooks(wrapper, **options)

    owner.add_hooks = replace_hooks
    try:
        yield
    finally:
        owner.add_hooks = add_hooks
