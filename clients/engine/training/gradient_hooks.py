"""Local algorithms as hooks: they change gradients before the optimizer's steps, and the update at the end.

A hook is created while the model has the round's version. `before_step` is called before each optimizer step, after
gradients were summed over ranks and micro-batches and unscaled, and before clipping. Every rank calls it for its part
of each parameter. `finish` is called once on every rank with the number of actual steps: without those that fp16
skipped, and including those before a kill.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor, nn

from murmur.aggregation.control_variates import CONTROL, controls
from murmur.protocol.errors import BadUpdate, OperatorError
from murmur.protocol.recipe_sections import Train
from murmur.protocol.tensors import Layout, read_layout

from ...job import Job
from ..state import map_tensors
from .training_step import Piece

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class LocalOutcome:
    """Additional results of a local algorithm.

    tensors: new values of the version's tensors that do not belong to the model, by name. own: local state for the
    site's next round. scale: for the parameters' difference. effective_steps: as in `Result`.
    """

    tensors: dict[str, Tensor] = field(default_factory=dict[str, Tensor])
    own: dict[str, Tensor] = field(default_factory=dict[str, Tensor])
    scale: float = 1.0
    effective_steps: float = 0.0


class FedAvg:
    """FedAvg: only the optimizer's steps; base class of the others. batch: of the current step."""

    batch: Sequence[Piece] = ()

    def __init__(self, named: Mapping[str, nn.Parameter]) -> None:
        """named: the trained parameters."""
        self.named = named
        self.weights = [shard(p.detach()) for p in named.values()]

    def before_step(self) -> None: ...

    def gradients(self) -> list[Tensor]:
        """The gradient of each parameter. One that the batch did not use gets zeros, so that a hook can move it."""
        for p in self.named.values():
            if p.grad is None:
                p.grad = torch.zeros_like(p)
        return [shard(p.grad) for p in self.named.values() if p.grad is not None]

    def finish(self, steps: int) -> LocalOutcome:
        """steps: number of optimizer steps."""
        return LocalOutcome()


class Proximal(FedAvg):
    """FedProx: adds the gradient of mu/2 * |w - anchor|^2, where the anchor is the round's version.

    Adding it to the gradients once per step, instead of to the loss, needs no graph and no repetition per micro-batch.
    Source: Li et al. 2020, "Federated Optimization in Heterogeneous Networks", arXiv:1812.06127.
    """

    def __init__(self, named: Mapping[str, nn.Parameter], mu: float) -> None:
        super().__init__(named)
        self.mu = mu
        self.anchors = [w.clone() for w in self.weights]

    @torch.no_grad()
    def before_step(self) -> None:
        if grads := self.gradients():
            # torch's own optimizers use these functions; there is no public multi-tensor form.
            torch._foreach_add_(grads, self.weights, alpha=self.mu)  # pyright: ignore[reportPrivateUsage, reportPrivateImportUsage]: see above
            torch._foreach_sub_(grads, self.anchors, alpha=self.mu)  # pyright: ignore[reportPrivateUsage, reportPrivateImportUsage]: see above


class Scaffold(FedAvg):
    """SCAFFOLD with option II: steps along g + c - c_i, where c_i is this client's mean gradient.

    x is the version and y the result of K steps with learning rate lr, so (x - y) / (K lr) is the mean of g + c - c_i:

        sent to the server   c_i' - c_i  =  (x - y) / (K lr) - c
        kept at the site     c_i'        =  (x - y) / (K lr) - (c - c_i)

    Both are valid only for SGD without momentum and clipping. The version contains c, the client's last round left c_i.
    Source: Karimireddy et al. 2020, "SCAFFOLD: Stochastic Controlled Averaging for Federated Learning", algorithm 1,
    arXiv:1910.06378.
    """

    def __init__(self, named: Mapping[str, nn.Parameter], job: Job, layout: Layout) -> None:
        """layout: of the version's file."""
        super().__init__(named)
        self.lr = job.train.lr
        self.version = map_tensors(job.model, layout)
        self.own = _own(job, layout)
        self.correction = {
            name: (self.version[CONTROL + name] - self.own[CONTROL + name]).to(p.device) for name, p in named.items()
        }

    @torch.no_grad()
    def before_step(self) -> None:
        torch._foreach_add_(self.gradients(), list(self.correction.values()))  # pyright: ignore[reportPrivateUsage, reportPrivateImportUsage]: as in Proximal

    @torch.no_grad()
    def finish(self, steps: int) -> LocalOutcome:
        after = {name: tensor for name, tensor in self.version.items() if name.startswith(CONTROL)}
        if not steps:  # fp16 skipped all steps, so nothing is known about the gradient
            return LocalOutcome(tensors=after, own=self.own)
        own = dict(self.own)
        for (name, correction), y in zip(self.correction.items(), self.weights, strict=True):
            x = self.version[name].to(y.device)
            control = CONTROL + name
            mean = (x.to(correction.dtype) - y.to(correction.dtype)) / (steps * self.lr)
            after[control] = mean  # the difference to c is sent
            own[control] = (mean - correction).cpu()
        return LocalOutcome(tensors=after, own=own)


class Normalized(FedAvg):
    """FedNova: the update is divided by the effective number of steps, so that clients with more steps do not dominate.

    K steps of SGD add up to lr * G a, where a has one weight for each gradient in G. The update is divided by the sum
    of a, which is K without momentum.
    Source: Wang et al. 2020, "Tackling the Objective Inconsistency Problem in Heterogeneous Federated Optimization",
    section 4 and appendix C, arXiv:2007.07481.
    """

    def __init__(self, named: Mapping[str, nn.Parameter], train: Train) -> None:
        super().__init__(named)
        self.train = train

    def finish(self, steps: int) -> LocalOutcome:
        effective = effective_steps(steps, self.train)
        return LocalOutcome(scale=1 / effective if effective else 1.0, effective_steps=effective)


def effective_steps(steps: int, train: Train) -> float:
    """The sum of FedNova's a: how far SGD moves in this many steps with gradients and learning rate 1."""
    options = train.optimizer_options
    momentum = float(options.get("momentum", 0))
    fresh = 1 - float(options.get("dampening", 0))
    nesterov = bool(options.get("nesterov", False))
    if not momentum:
        return float(steps)
    buffer = total = 0.0
    for step in range(steps):
        buffer = momentum * buffer + (fresh if step else 1)  # torch does not dampen the first gradient
        total += 1 + momentum * buffer if nesterov else buffer
    return total


def local_algorithm(job: Job, named: Mapping[str, nn.Parameter], *, personal: bool) -> FedAvg:
    """The job's local algorithm, for a model with the job's version.

    named: the parameters that are sent, to which it applies. personal: other trained parameters stay at the site.
    """
    layout = read_layout(job.model)
    if bool(controls(layout)) != (job.algorithm == "scaffold"):
        has = "has" if controls(layout) else "lacks"
        raise OperatorError(f"the run's model {has} control variates, and its algorithm is {job.algorithm!r}")
    if job.algorithm == "scaffold":
        if job.parallel.local:
            raise OperatorError(
                f'parallel.reduce = "{job.parallel.reduce}" at this site lets the weights of processes diverge, '
                'which SCAFFOLD does not support: set it to "allreduce" in client.toml'
            )
        if personal:
            raise OperatorError("SCAFFOLD does not support `local` parts: remove them from the task")
        return Scaffold(named, job, layout)
    if job.algorithm == "fednova":
        return Normalized(named, job.train)
    return Proximal(named, job.mu) if job.mu else FedAvg(named)


def shard(tensor: Tensor) -> Tensor:
    """This process's part of a tensor: all of it, or the local part of a DTensor, without copying."""
    return tensor.to_local() if hasattr(tensor, "to_local") else tensor  # pyright: ignore[reportCallIssue, reportAttributeAccessIssue]: a DTensor's


def _own(job: Job, version: Layout) -> dict[str, Tensor]:
    """The client's control variates from its last round, zero before the first."""
    layout = own_layout(version)
    if job.own is None:
        return {t.name: torch.zeros(t.shape, dtype=torch.float64 if t.dtype == "F64" else None) for t in layout.tensors}
    try:
        stored = read_layout(job.own)
        if Layout(tuple(t for t in stored.tensors if t.name.startswith(CONTROL))) != layout:
            raise BadUpdate("they are not those of this model")
    except BadUpdate as error:
        # Not replaced by zero: the server's c contains what this client added, and would remain wrong by that.
        raise OperatorError(
            f"the site's control variates for this run are unusable ({error.detail}): restore {job.own.name} from "
            "a backup, or delete it and start a new run"
        ) from None
    return {name: tensor for name, tensor in map_tensors(job.own, stored).items() if name.startswith(CONTROL)}


def own_layout(version: Layout) -> Layout:
    """Layout of a site's local state for SCAFFOLD."""
    return Layout(controls(version))
