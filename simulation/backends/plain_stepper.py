"""Optimizer steps for one client after the other, bit-identical to the engine's `Stepper` but with less overhead."""

from typing import Any

import torch
from torch import Tensor, nn
from torch.optim.sgd import SGD, sgd

from murmur.engine.local.proximal import Proximal
from murmur.engine.local.rule import LocalRule
from murmur.engine.session import Session
from murmur.engine.task.job import Job
from murmur.engine.training.optimizer_step import Stepper, make_dense

# The options of torch.optim.SGD that its functional form `sgd` supports.
_SGD_OPTIONS = {"weight_decay", "momentum", "lr", "dampening", "nesterov", "maximize", "foreach", "fused"}

_MAX_CACHED_GRADIENTS = 1024


class PlainStepper:
    """A replacement for the engine's `Stepper` that all clients of a round use in turn.

    It applies SGD itself, without the overhead of torch's optimizer class. It leaves other optimizers to a `Stepper`.
    """

    def __init__(self, session: Session, job: Job) -> None:
        """Set up the job's optimizer for the session's model, and choose the cheapest way to take its steps."""
        rule = Proximal(session.model.shared.values(), job.mu) if job.mu else LocalRule()
        self._stepper = Stepper(session.model.parameters, job.train, rule, session.ranks.device)
        self._parameters = (*session.model.parameters,)
        self._clip_norm = job.train.clip_norm
        self._initial_gradients: dict[float, Tensor] = {}  # scalar tensors for `backward`, by their value

        optimizer = self._stepper.optimizer
        self._sgd_options: dict[str, Any] | None = None  # None for other optimizers
        self._is_bare_sgd = False  # whether a step only subtracts lr * gradient
        if type(optimizer) is SGD:
            options = optimizer.param_groups[0]
            self._sgd_options = {name: value for name, value in options.items() if name in _SGD_OPTIONS}
            has_extras = any(self._sgd_options[name] for name in ("weight_decay", "momentum", "maximize"))
            self._is_bare_sgd = not (has_extras or job.mu or self._clip_norm)
        self.begin()

    def begin(self) -> None:
        """Reset the optimizer's state and the number of steps for the next client."""
        self._stepper.optimizer.state.clear()
        self._stepper.steps_taken = 0
        self._sgd_steps = 0
        self._momentum_buffers: list[Tensor | None] = [None] * len(self._parameters)

    @property
    def taken(self) -> int:
        """The number of steps that the current client has taken."""
        return self._stepper.steps_taken + self._sgd_steps

    def backward(self, loss: Tensor, scale: float) -> None:
        """Add the gradients of loss * scale to the step's gradients."""
        # The engine multiplies the loss by the scale. Here the backward pass starts with the scale instead of 1.
        if len(self._initial_gradients) > _MAX_CACHED_GRADIENTS:  # class weights can produce any number of scales
            self._initial_gradients.clear()
        if scale not in self._initial_gradients:
            self._initial_gradients[scale] = torch.ones_like(loss.detach()) * scale

        # This is `loss.backward` without torch's checks of the arguments, which take a tenth of a small model's step.
        # The positional arguments after the gradients are keep_graph, create_graph, inputs and allow_unreachable.
        engine: Any = torch.autograd.Variable._execution_engine  # pyright: ignore
        engine.run_backward((loss,), (self._initial_gradients[scale],), False, False, (), True, accumulate_grad=True)

    def step(self) -> None:
        """Update the parameters with their gradients and clear the gradients, exactly like `Stepper.step`.

        The proximal term is added first, then the gradients are clipped. Parameters without a gradient are skipped.
        """
        if self._sgd_options is None:
            return self._stepper.step()

        if not self._is_bare_sgd:
            make_dense(self._parameters)  # converts sparse gradients
            self._stepper.local.before_clipping(self._parameters)  # adds the proximal term, if there is one
            if self._clip_norm:
                nn.utils.clip_grad_norm_(self._parameters, self._clip_norm)

        gradients = [parameter.grad for parameter in self._parameters]
        for parameter in self._parameters:
            parameter.grad = None
        self._sgd_steps += 1

        used_indices = [index for index, grad in enumerate(gradients) if grad is not None]
        used_parameters: list[Tensor] = [self._parameters[index] for index in used_indices]
        dense_gradients = [grad.to_dense() if grad.is_sparse else grad for grad in gradients if grad is not None]
        with torch.no_grad():
            if self._is_bare_sgd:
                # torch's own optimizers use it; there is no public multi-tensor form.
                torch._foreach_add_(used_parameters, dense_gradients, alpha=-self._sgd_options["lr"])  # pyright: ignore
                return None
            buffers = [self._momentum_buffers[index] for index in used_indices]
            sgd(used_parameters, dense_gradients, buffers, has_sparse_grad=False, **self._sgd_options)

        # In a parameter's first step with momentum, `sgd` replaces None in the list by a new buffer.
        for index, buffer in zip(used_indices, buffers, strict=True):
            self._momentum_buffers[index] = buffer
        return None
