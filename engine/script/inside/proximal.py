"""FedProx for a loop that calls its optimizers itself."""

from __future__ import annotations

from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from murmur.protocol.errors import OperatorError

Arguments = tuple[tuple[Any, ...], dict[str, Any]]


@contextmanager
def proximal_term(model: nn.Module, mu: float) -> Generator[None]:
    """Add the gradient of mu/2 * |w - anchor|^2 in each optimizer step of the block. The anchor is the current model.

    The loop has clipped its gradients by then, so the term is not clipped.

    Raises:
        OperatorError: No optimizer of torch has changed the model, so the term had no effect.
    """
    term = _Term(model, mu)
    with register_optimizer_step_pre_hook(term.before_step), register_optimizer_step_post_hook(term.after_step):
        yield
    if not term.was_added and term.has_model_changed():
        raise OperatorError("FedProx needs a script that trains with an optimizer of torch.optim: use FedAvg")


class _Term:
    def __init__(self, model: nn.Module, mu: float) -> None:
        self._mu = mu
        # A frozen parameter gets its anchor in its first step, before which it can't have moved.
        self._parameters = set(model.parameters())
        self._anchors = {weight: weight.detach().clone() for weight in self._parameters if weight.requires_grad}
        self._open_steps = 0  # an optimizer such as Lookahead calls another one
        self.was_added = False

    def has_model_changed(self) -> bool:
        return not all(weight.equal(anchor) for weight, anchor in self._anchors.items())

    def before_step(self, optimizer: Optimizer, arguments: Any, options: dict[str, Any]) -> Arguments | None:
        self._open_steps += 1
        if self._open_steps > 1:
            return None

        # Lightning and LBFGS compute the gradients within the step. The first argument is the optimizer.
        if callable(options.get("closure")):
            return arguments, options | {"closure": self._with_term(options["closure"], optimizer)}
        if len(arguments) > 1 and callable(arguments[1]):
            return (optimizer, self._with_term(arguments[1], optimizer), *arguments[2:]), options
        self._add_to_gradients(optimizer)
        return None

    def after_step(self, *_: object) -> None:
        self._open_steps -= 1

    def _with_term(self, closure: Callable[[], Any], optimizer: Optimizer) -> Callable[[], Any]:
        def loss_with_term() -> Any:
            loss = closure()
            self._add_to_gradients(optimizer)
            if loss is None or not isinstance(optimizer, torch.optim.LBFGS):  # only its line search reads the loss
                return loss
            weights = self._stepped_weights(optimizer)
            distances = ((weight.detach() - self._anchors[weight]).square().sum() for weight in weights)
            return loss + self._mu / 2 * sum(distances)

        return loss_with_term

    @torch.no_grad()
    def _add_to_gradients(self, optimizer: Optimizer) -> None:
        loss_scale = getattr(optimizer, "grad_scale", None)  # a fused optimizer unscales fp16's gradients itself
        for weight in self._stepped_weights(optimizer):
            if weight not in self._anchors:
                self._anchors[weight] = weight.detach().clone()
            pull = (weight - self._anchors[weight]) * self._mu
            if loss_scale is not None:
                pull *= loss_scale.to(pull.device)

            assert weight.grad is not None, "`_stepped_weights` returns no others"
            weight.grad += pull.sparse_mask(weight.grad.coalesce()) if weight.grad.is_sparse else pull
            self.was_added = True

    def _stepped_weights(self, optimizer: Optimizer) -> list[nn.Parameter]:
        """Return the model's parameters that this step changes."""
        weights = (weight for group in optimizer.param_groups for weight in group["params"])
        return [weight for weight in weights if weight in self._parameters and weight.grad is not None]
