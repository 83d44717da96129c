"""The interface of a method at a site. By itself, it is FedAvg, which changes nothing."""

from collections.abc import Generator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from ..compute.micro_batch import MicroBatch
from ..task.check_result import CheckResult

Group = Mapping[str, Any]  # one of an optimizer's `param_groups`

# torch's own optimizers and DDP use these functions; there is no public form for several tensors.
_times: Any = torch._foreach_mul  # pyright: ignore
_flatten: Any = torch._utils._flatten_dense_tensors  # pyright: ignore
_unflatten: Any = torch._utils._unflatten_dense_tensors  # pyright: ignore


@dataclass(frozen=True)
class LocalOutcome:
    """The results of a rule, in addition to the trained weights.

    Attributes:
        tensors: The new control variates that the site sends, by name.
        local_state: The local state for the site's next round.
        scale: The factor for the parameters' change in the update.
        effective_steps: The number of steps that the site reports, if the server needs it; otherwise 0.
    """

    tensors: dict[str, Tensor] = field(default_factory=dict[str, Tensor])
    local_state: dict[str, Tensor] = field(default_factory=dict[str, Tensor])
    scale: float = 1.0
    effective_steps: float = 0.0


class LocalRule:
    """Changes the gradients before each optimizer step. It is created while the model has the round's version.

    The gradients have been summed over ranks and micro-batches, and every rank calls the rule for its part of each
    parameter. A script has already clipped its gradients, so it calls both steps in turn. If it has a fused optimizer,
    the gradients still have fp16's `loss_scale`.

    Attributes:
        batch: The micro-batches of a task's current step.
        state: The tensors that change from step to step. Checkpoints restore them in place.
        was_applied: Whether the rule has changed a gradient.
        findings: What the site's staff should know about this training.
    """

    batch: Sequence[MicroBatch] = ()

    def __init__(self) -> None:
        self.state: dict[str, Tensor] = {}
        self.was_applied = False
        self.findings = set[CheckResult]()

    def before_clipping(self, parameters: Sequence[nn.Parameter], loss_scale: Tensor | None = None) -> None:
        """Change the gradients of the parameters that the step trains."""

    def after_clipping(self, groups: Sequence[Group], loss_scale: Tensor | None = None) -> None:
        """Change the gradients of the optimizer's groups."""

    def adjust_state(self, optimizer: Optimizer) -> None:
        """Change the optimizer's own state. Each step calls it first."""

    def loss_term(self, parameters: Sequence[nn.Parameter]) -> Tensor | float:
        """Return the term of the loss whose gradient the rule adds. Only the line search of L-BFGS needs it."""
        return 0.0

    def finish(self, steps: int) -> LocalOutcome:
        """Return the results. `steps` includes those before a kill, and not those that fp16 skipped."""
        return LocalOutcome()


@contextmanager
def as_descending(groups: Sequence[Group]) -> Generator[None]:
    """Give the block the gradients that an optimizer descends. With `maximize`, it negates those that it gets."""
    maximized = [parameter for group in groups if group.get("maximize") for parameter in group["params"]]

    def negate() -> None:
        for parameter in maximized:
            if parameter.grad is not None:
                parameter.grad.neg_()

    negate()
    yield
    negate()


def gradient_of(parameter: nn.Parameter) -> Tensor:
    """Return this rank's part of a gradient. A parameter that the batch did not use gets zeros, so that it can move."""
    if parameter.grad is None:
        parameter.grad = torch.zeros_like(parameter)
    return shard(parameter.grad)


def shard(tensor: Tensor) -> Tensor:
    """Return this process's part of a tensor without copying: all of it, or the local part of a DTensor."""
    return tensor.to_local() if hasattr(tensor, "to_local") else tensor  # pyright: ignore[reportCallIssue, reportAttributeAccessIssue]: a DTensor's


def laid_out_like(parameter: nn.Parameter, offset: Tensor) -> Tensor:
    """Return an offset with its gradient's device and strides, without which a GPU needs a call for each tensor."""
    if parameter.is_contiguous():
        return offset.to(parameter.device)
    return torch.empty_like(parameter, dtype=offset.dtype).copy_(offset)


def add_offsets(
    gradients: list[Tensor], offsets: list[Tensor], loss_scale: Tensor | None, totals: list[Tensor]
) -> None:
    """Add offsets to gradients that may have a loss scale, and add the unscaled results to any `totals`."""
    if loss_scale is None:
        add_to_each(gradients, offsets)
        add_to_each(totals, gradients)
        return

    for device, dtype in {(gradient.device, gradient.dtype) for gradient in gradients}:
        places = [place for place, each in enumerate(gradients) if (each.device, each.dtype) == (device, dtype)]
        alike = [gradients[place] for place in places]
        scale = loss_scale.to(device).reshape(())
        add_to_each(alike, _times([offsets[place] for place in places], scale))
        if totals:
            unscaled = _flatten(alike).nan_to_num(0.0, 0.0, 0.0).to(totals[places[0]]).div_(scale)  # fp16 may overflow
            add_to_each([totals[place] for place in places], [*_unflatten(unscaled, alike)])


def add_to_each(targets: list[Tensor], terms: list[Tensor], factor: float = 1.0) -> None:
    """Add factor * term to each target, with one call for all of them."""
    if targets:
        # torch's own optimizers use this function; there is no public form for several tensors.
        torch._foreach_add_(targets, terms, alpha=factor)  # pyright: ignore[reportPrivateUsage, reportPrivateImportUsage]: see above
