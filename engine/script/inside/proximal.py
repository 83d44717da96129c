"""FedProx for a loop that calls its optimizers itself."""

from __future__ import annotations

from collections.abc import Generator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from murmur.protocol.errors import OperatorError

from .own_steps import adding


@contextmanager
def proximal_term(model: nn.Module, mu: float) -> Generator[None]:
    """Add the gradient of mu/2 * |w - anchor|^2 in each optimizer step of the block. The anchor is the current model.

    The loop has clipped its gradients by then, so the term is not clipped.

    Raises:
        OperatorError: No optimizer of torch has changed the model, so the term had no effect.
    """
    term = _Term(model, mu)
    with adding(term):
        yield
    if not term.was_added and term.has_model_changed():
        raise OperatorError("FedProx needs a script that trains with an optimizer of torch.optim: use FedAvg")


class _Term:
    def __init__(self, model: nn.Module, mu: float) -> None:
        self._mu = mu
        # A frozen parameter gets its anchor in its first step, before which it can't have moved.
        self._parameters = set(model.parameters())
        self._anchors = {weight: weight.detach().clone() for weight in self._parameters if weight.requires_grad}
        self.was_added = False

    def has_model_changed(self) -> bool:
        return not all(weight.equal(anchor) for weight, anchor in self._anchors.items())

    @torch.no_grad()
    def apply(self, group: dict[str, Any], loss_scale: Tensor | None) -> None:
        for weight in group["params"]:
            if weight not in self._parameters or weight.grad is None:
                continue
            if weight not in self._anchors:
                self._anchors[weight] = weight.detach().clone()
            pull = (weight - self._anchors[weight]) * self._mu
            if loss_scale is not None:
                pull *= loss_scale.to(pull.device)

            weight.grad += pull.sparse_mask(weight.grad.coalesce()) if weight.grad.is_sparse else pull
            self.was_added = True

    @torch.no_grad()
    def value(self, parameters: Sequence[nn.Parameter]) -> Tensor | float:
        anchored = (weight for weight in parameters if weight in self._anchors)
        return self._mu / 2 * sum((weight - self._anchors[weight]).square().sum() for weight in anchored)
