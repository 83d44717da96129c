"""One optimizer step: the optimizer, its precision, and the rule of the run's method."""

import weakref
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Protocol

import torch
from torch import Tensor, nn

from murmur.aggregation.optimizers import build
from murmur.protocol.recipes.training import Train

from ..compute.precision import Precision, resolve_precision
from ..local.rule import LocalRule, as_descending
from ..task.local_state import SCALER

SMALLEST_SCALE = 2.0**-24  # the smallest fp16 number; at 0, the scale could never grow again


def make_dense(parameters: Sequence[nn.Parameter]) -> None:
    """Convert sparse gradients, as of nn.Embedding(sparse=True): most optimizers and clipping need dense ones."""
    for parameter in parameters:
        if parameter.grad is not None and parameter.grad.is_sparse:
            parameter.grad = parameter.grad.to_dense()


class SplitParameters(Protocol):
    """Parameters that are parts of larger ones on other ranks: see `placement.Placement`."""

    def collect(self) -> None: ...
    def spread_overflow(self) -> None: ...
    def clip(self, limit: float) -> None: ...
    def zero_grad(self) -> None: ...


class Stepper:
    """Applies gradients to weights: unscale, local algorithm, clip, step, reset.

    Attributes:
        steps_taken: The number of optimizer steps, without those that were skipped because fp16 overflowed.
        exchange_state: What this rank's exchange of gradients or weights keeps between steps. Checkpoints store it
            and restore it in place.
    """

    def __init__(
        self,
        parameters: Sequence[nn.Parameter],
        train: Train,
        local: LocalRule,
        device: torch.device,
        parts: SplitParameters | None = None,
        optimizer: torch.optim.Optimizer | None = None,
    ) -> None:
        """Create the optimizer and the loss scaler for fp16, and clear any gradients.

        Args:
            parameters: The trained parameters.
            train: The recipe's training settings.
            local: The method's rule, which may change the gradients before each step.
            device: Where the model computes.
            parts: The owner of the parameters, if each rank has only a part of the model.
            optimizer: An optimizer of the parameters. By default, it is the one that `train` names.
        """
        self.precision: Precision = resolve_precision(train.precision, device)
        self.parameters = parameters
        self.clip_norm = train.clip_norm
        self.steps_taken = 0
        # With `foreach=None`, torch chooses whether to step all tensors at once.
        self.optimizer = optimizer or build(
            train.optimizer, parameters, train.lr, train.optimizer_options, foreach=None
        )
        # In a reference cycle, the optimizer's state would stay on the GPU until the garbage collector runs.
        _innermost(self.optimizer).register_step_post_hook(partial(_count_step, weakref.proxy(self)))
        self.local = local

        # Use the gradients' device, which is the CPU with parallel.offload. A scale on the GPU would be copied
        # asynchronously, and gradients divided by an undefined value.
        gradient_device = parameters[0].device if parameters else device
        self.scaler = torch.amp.GradScaler(gradient_device.type, enabled=self.precision == "fp16")
        self.scaler.scale(torch.zeros((), device=gradient_device))  # initializes the scaler even if no loss is scaled

        self.exchange_state: dict[str, Tensor] = {}
        self._parts = parts
        self._clear_gradients()  # a cancelled job may have left gradients

    def restore_scale(self, stored: Mapping[str, Tensor]) -> None:
        """Start with the loss scale of the client's last round, if there is one."""
        if stored and self.scaler.is_enabled():
            scale = float(stored["scale"])
            growth = int(stored["growth"])
            self.scaler.load_state_dict(self.scaler.state_dict() | {"scale": scale, "_growth_tracker": growth})

    def scale(self) -> dict[str, Tensor]:
        """Return the loss scale and the steps since its last change as tensors to store; empty unless in fp16."""
        if not self.scaler.is_enabled():
            return {}
        state = self.scaler.state_dict()
        scale = torch.tensor(max(state["scale"], SMALLEST_SCALE), dtype=torch.float32)
        return {f"{SCALER}scale": scale, f"{SCALER}growth": torch.tensor(state["_growth_tracker"])}

    @property
    def must_repeat_step(self) -> bool:
        """Whether to repeat a step that fp16 skipped: none was taken yet, and the loss scale can still shrink."""
        return not self.steps_taken and self.scaler.is_enabled() and self.scaler.get_scale() > SMALLEST_SCALE

    def scaled(self, loss: Tensor, scale: float) -> Tensor:
        """Return the loss times the given scale, and in fp16 also times the loss scale."""
        return self.scaler.scale(loss * scale)

    def backward(self, loss: Tensor, scale: float) -> None:
        """Add the gradients of loss * scale to the step's gradients."""
        self.scaled(loss, scale).backward()

    def step(self) -> None:
        """Apply the accumulated gradients and clear them. If the model is split, all ranks call this together."""
        if self._parts:
            # Move the gradients from the split model to `parameters`. If fp16 overflowed on one rank, make it so on
            # all.
            self._parts.collect()
            if self.scaler.is_enabled():
                self._parts.spread_overflow()

        make_dense(self.parameters)
        self.scaler.unscale_(self.optimizer)
        with as_descending(self.optimizer.param_groups):
            self._change_gradients()

        self.scaler.step(self.optimizer)  # skips the step on all ranks if fp16 overflowed
        self.scaler.update()
        self._clear_gradients()

    def _change_gradients(self) -> None:
        self.local.adjust_state(self.optimizer)
        self.local.before_clipping(self.parameters)
        if self.clip_norm:
            if self._parts:
                self._parts.clip(self.clip_norm)
            else:
                nn.utils.clip_grad_norm_(self.parameters, self.clip_norm)
        self.local.after_clipping(self.optimizer.param_groups)

    def _clear_gradients(self) -> None:
        for parameter in self.parameters:  # a task's optimizer may have only some
            parameter.grad = None
        if self._parts:
            self._parts.zero_grad()


def _innermost(optimizer: torch.optim.Optimizer) -> torch.optim.Optimizer:
    """Return the optimizer inside a wrapper such as Lookahead, which may not support hooks; else the optimizer."""
    wrapped = (value for value in vars(optimizer).values() if isinstance(value, torch.optim.Optimizer))
    return next(map(_innermost, wrapped), optimizer)


def _count_step(stepper: Stepper, *_: object) -> None:
    stepper.steps_taken += 1
