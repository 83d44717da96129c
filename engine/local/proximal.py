"""FedProx at a site: each step adds the gradient of mu/2 * |w - anchor|^2, where the anchor is the round's version.

The server's step is that of FedAvg (`aggregation/server.py`).

Source: Li et al. 2020, "Federated Optimization in Heterogeneous Networks", arXiv:1812.06127.
"""

from collections.abc import Iterable, Sequence

import torch
from torch import Tensor, nn

from murmur.protocol.errors import OperatorError

from .rule import LocalOutcome, LocalRule, add_to_each, gradient_of, shard


class Proximal(LocalRule):
    """Adds the term to the gradients. Unlike a term in the loss, that needs no graph, and only one call per step.

    Like a term in the loss, it also pulls a parameter that the batch did not use, and leaves a frozen one alone.
    """

    def __init__(self, parameters: Iterable[nn.Parameter], mu: float) -> None:
        super().__init__()
        self._mu = mu
        self._parameters = set(parameters)
        self._anchors: dict[nn.Parameter, Tensor] = {}
        self._anchor(parameter for parameter in self._parameters if parameter.requires_grad)

    @torch.no_grad()
    def before_clipping(self, parameters: Sequence[nn.Parameter], loss_scale: Tensor | None = None) -> None:
        trained = (parameter for parameter in parameters if parameter.requires_grad or parameter.grad is not None)
        pulled = [parameter for parameter in trained if parameter in self._parameters]
        self._anchor(pulled)
        self.was_applied |= bool(pulled)

        gradients = [gradient_of(parameter) for parameter in pulled]
        if loss_scale is None and all(map(_is_dense_and_precise, gradients)):
            add_to_each(gradients, [_weights_of(parameter) for parameter in pulled], self._mu)
            add_to_each(gradients, [self._anchors[parameter] for parameter in pulled], -self._mu)
            return

        for parameter, gradient in zip(pulled, gradients, strict=True):
            pull = (_weights_of(parameter) - self._anchors[parameter]) * self._mu
            if loss_scale is not None:
                pull *= loss_scale.to(pull.device)
            gradient += pull.sparse_mask(gradient.coalesce()) if gradient.is_sparse else pull

    @torch.no_grad()
    def loss_term(self, parameters: Sequence[nn.Parameter]) -> Tensor | float:
        anchored = (parameter for parameter in parameters if parameter in self._anchors)
        return self._mu / 2 * sum((parameter - self._anchors[parameter]).square().sum() for parameter in anchored)

    def finish(self, steps: int) -> LocalOutcome:
        """Raise OperatorError if the model has changed without the term."""
        has_moved = (not _weights_of(parameter).equal(anchor) for parameter, anchor in self._anchors.items())
        if not self.was_applied and any(has_moved):
            raise OperatorError("FedProx needs a script that trains with an optimizer of torch.optim: use FedAvg")
        return LocalOutcome()

    def _anchor(self, parameters: Iterable[nn.Parameter]) -> None:
        """Give each parameter its anchor. A frozen one gets it in its first step, before which it can't have moved."""
        for parameter in parameters:
            if parameter not in self._anchors:
                self._anchors[parameter] = _weights_of(parameter).clone()


def _weights_of(parameter: nn.Parameter) -> Tensor:
    """Return this rank's part of a parameter. Don't keep it: after `weight.data = ...`, it would have old values."""
    return shard(parameter.detach())


def _is_dense_and_precise(gradient: Tensor) -> bool:
    """Return whether the gradient survives adding mu * w and subtracting mu * anchor, which needs no further memory."""
    return not gradient.is_sparse and gradient.element_size() >= 4
