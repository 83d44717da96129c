"""Applies a method's rule in a loop that calls its optimizers itself. The loop has clipped them by then."""

from collections.abc import Callable, Generator
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from ...local.rule import LocalRule, as_descending

Arguments = tuple[tuple[Any, ...], dict[str, Any]]


@contextmanager
def applying(rule: LocalRule) -> Generator[None]:
    """Apply a rule in each optimizer step of the block."""
    if type(rule) is LocalRule:  # FedAvg needs no hooks
        yield
        return

    def loss_term(optimizer: Optimizer) -> Any:
        return rule.loss_term(_stepped_weights(optimizer))

    with before_each_step(partial(_apply, rule), loss_term):
        yield


@contextmanager
def before_each_step(
    change: Callable[[Optimizer], None], loss_term: Callable[[Optimizer], Any] = lambda _: 0
) -> Generator[None]:
    """Let a function change the gradients of each optimizer step in the block."""
    hooks = _Hooks(change, loss_term)
    with register_optimizer_step_pre_hook(hooks.before_step), register_optimizer_step_post_hook(hooks.after_step):
        yield


class _Hooks:
    def __init__(self, change: Callable[[Optimizer], None], loss_term: Callable[[Optimizer], Any]) -> None:
        self._change = change
        self._loss_term = loss_term
        self._open_steps = 0  # an optimizer such as Lookahead calls another one

    def before_step(self, optimizer: Optimizer, arguments: Any, options: dict[str, Any]) -> Arguments | None:
        self._open_steps += 1
        if self._open_steps > 1:
            return None

        # Lightning and LBFGS compute the gradients within the step. The first argument is the optimizer.
        if callable(options.get("closure")):
            return arguments, options | {"closure": self._with_term(options["closure"], optimizer)}
        if len(arguments) > 1 and callable(arguments[1]):
            return (optimizer, self._with_term(arguments[1], optimizer), *arguments[2:]), options
        self._change(optimizer)
        return None

    def after_step(self, *_: object) -> None:
        self._open_steps -= 1

    def _with_term(self, closure: Callable[[], Any], optimizer: Optimizer) -> Callable[[], Any]:
        def loss_with_term() -> Any:
            loss = closure()
            self._change(optimizer)
            if loss is None or not isinstance(optimizer, torch.optim.LBFGS):  # only its line search reads the loss
                return loss
            return loss + self._loss_term(optimizer)

        return loss_with_term


def _apply(rule: LocalRule, optimizer: Optimizer) -> None:
    loss_scale = getattr(optimizer, "grad_scale", None)
    overflow = getattr(optimizer, "found_inf", None)  # a fused optimizer also gets the steps that fp16 skips
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    if isinstance(optimizer, torch.optim.SparseAdam):  # it would refuse a dense gradient for an unused parameter
        parameters = _stepped_weights(optimizer)
    rule.adjust_state(optimizer)
    with as_descending(optimizer.param_groups):
        rule.before_clipping(parameters, loss_scale)
        if loss_scale is None and overflow is not None:  # the script has unscaled the gradients, to clip them
            loss_scale = torch.ones_like(overflow)
        rule.after_clipping(optimizer.param_groups, loss_scale)


def _stepped_weights(optimizer: Optimizer) -> list[nn.Parameter]:
    return [weight for group in optimizer.param_groups for weight in group["params"] if weight.grad is not None]
