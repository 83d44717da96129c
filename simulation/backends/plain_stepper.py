"""Optimizer steps for one client after the other, bit-identical to the engine's `Stepper` but with less overhead."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from torch.optim.sgd import SGD, sgd

from murmur.clients.engine.session import Session
from murmur.clients.engine.training.gradient_hooks import FedAvg, Proximal
from murmur.clients.engine.training.optimizer_step import Stepper, make_dense
from murmur.clients.job import Job

# The options that `sgd` supports.
_SGD = {"weight_decay", "momentum", "lr", "dampening", "nesterov", "maximize", "foreach", "fused"}

_KEPT = 1024  # number of cached initial gradients


class PlainStepper:
    """`Stepper`'s steps for one client after the other; SGD without the overhead of torch's optimizer class."""

    def __init__(self, session: Session, job: Job) -> None:
        local = Proximal(session.model.shared, job.mu) if job.mu else FedAvg(session.model.shared)
        self._inner = Stepper(session.model.parameters, job.train, local, session.ranks.device)
        self._parameters = (*session.model.parameters,)
        self._clip_norm = job.train.clip_norm
        self._factors: dict[float, Tensor] = {}
        optimizer = self._inner.optimizer
        self._sgd: dict[str, Any] | None = None
        self._plain = False
        if type(optimizer) is SGD:
            self._sgd = {name: value for name, value in optimizer.param_groups[0].items() if name in _SGD}
            moves = any(self._sgd[name] for name in ("weight_decay", "momentum", "maximize"))
            self._plain = not (moves or job.mu or self._clip_norm)
        self.begin()

    def begin(self) -> None:
        """Start the next client, without momentum and steps."""
        self._inner.optimizer.state.clear()
        self._inner.taken = self._own = 0
        self._buffers: list[Tensor | None] = [None] * len(self._parameters)

    @property
    def taken(self) -> int:
        return self._inner.taken + self._own

    def backward(self, loss: Tensor, scale: float) -> None:
        """Add the gradients of loss * scale to the step's gradients."""
        if len(self._factors) > _KEPT:  # class weights can produce any number of factors
            self._factors.clear()
        if scale not in self._factors:  # the engine multiplies the loss by this factor; here it is the initial gradient
            self._factors[scale] = torch.ones_like(loss.detach()) * scale
        # `loss.backward` without torch's checks of the arguments, which take a tenth of a small model's step
        engine: Any = torch.autograd.Variable._execution_engine  # pyright: ignore
        engine.run_backward((loss,), (self._factors[scale],), False, False, (), True, accumulate_grad=True)

    def step(self) -> None:
        """The same as `Stepper.step`."""
        if self._sgd is None:
            return self._inner.step()
        if not self._plain:
            make_dense(self._parameters)
            self._inner.local.before_step()
            if self._clip_norm:
                nn.utils.clip_grad_norm_(self._parameters, self._clip_norm)
        grads = [p.grad for p in self._parameters]
        for p in self._parameters:
            p.grad = None
        self._own += 1
        live = [k for k, grad in enumerate(grads) if grad is not None]
        parameters: list[Tensor] = [self._parameters[k] for k in live]
        used = [grad.to_dense() if grad.is_sparse else grad for grad in grads if grad is not None]
        with torch.no_grad():
            if self._plain:  # plain SGD
                # torch's own optimizers use it; there is no public multi-tensor form.
                torch._foreach_add_(parameters, used, alpha=-self._sgd["lr"])  # pyright: ignore
                return None
            buffers = [self._buffers[k] for k in live]
            sgd(parameters, used, buffers, has_sparse_grad=False, **self._sgd)
        for k, buffer in zip(live, buffers, strict=True):
            self._buffers[k] = buffer
        return None
