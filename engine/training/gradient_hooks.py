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
from pathlib import Path

import torch
from torch import Tensor, nn

from murmur.protocol.controls import CONTROL, controls
from murmur.protocol.errors import BadUpdate, OperatorError
from murmur.protocol.recipes.training import Train
from murmur.protocol.tensors import Layout, read_layout

from ..compute.micro_batch import MicroBatch
from ..model.files import map_tensors
from ..task.job import Job
from .correction import Correction

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class LocalOutcome:
    """The results of a local algorithm, in addition to the trained weights.

    Attributes:
        tensors: New values of the version's tensors that do not belong to the model, by name.
        local_state: The local state for the site's next round.
        scale: The factor for the parameters' change in the update.
        effective_steps: FedNova's effective number of steps; 0 for other algorithms.
    """

    tensors: dict[str, Tensor] = field(default_factory=dict[str, Tensor])
    local_state: dict[str, Tensor] = field(default_factory=dict[str, Tensor])
    scale: float = 1.0
    effective_steps: float = 0.0


class FedAvg:
    """FedAvg, which leaves the optimizer's steps unchanged, and the base class of the other hooks.

    Attributes:
        batch: The micro-batches of the current step.
        named: The trained parameters by name.
        weights: This rank's part of each, detached but sharing its memory.
        state: The tensors that change from step to step. Checkpoints restore them in place.
    """

    batch: Sequence[MicroBatch] = ()

    def __init__(self, named: Mapping[str, nn.Parameter]) -> None:
        """Set up the hook for the trained parameters, given by name."""
        self.named = named
        self.weights = [shard(parameter.detach()) for parameter in named.values()]
        self.state: dict[str, Tensor] = {}

    def before_step(self) -> None: ...

    def after_clipping(self, optimizer: torch.optim.Optimizer) -> None: ...

    def gradients(self) -> list[Tensor]:
        """Return each parameter's gradient. One that the batch did not use gets zeros, so that a hook can move it."""
        for parameter in self.named.values():
            if parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter)
        return [shard(parameter.grad) for parameter in self.named.values() if parameter.grad is not None]

    def finish(self, steps: int) -> LocalOutcome:
        """Return the additional results of a training that took `steps` optimizer steps."""
        return LocalOutcome()


class Proximal(FedAvg):
    """FedProx: adds the gradient of mu/2 * |w - anchor|^2, where the anchor is the round's version.

    Adding it to the gradients once per step, instead of to the loss, needs no graph and no repetition per micro-batch.
    Source: Li et al. 2020, "Federated Optimization in Heterogeneous Networks", arXiv:1812.06127.
    """

    def __init__(self, named: Mapping[str, nn.Parameter], mu: float) -> None:
        super().__init__(named)
        self.mu = mu
        self.anchors = [weight.clone() for weight in self.weights]

    @torch.no_grad()
    def before_step(self) -> None:
        if grads := self.gradients():
            # torch's own optimizers use these functions; there is no public multi-tensor form.
            torch._foreach_add_(grads, self.weights, alpha=self.mu)  # pyright: ignore[reportPrivateUsage, reportPrivateImportUsage]: see above
            torch._foreach_sub_(grads, self.anchors, alpha=self.mu)  # pyright: ignore[reportPrivateUsage, reportPrivateImportUsage]: see above


class Scaffold(FedAvg):
    """SCAFFOLD with option II: steps along g + c - c_i, where c_i is this client's mean gradient.

    x is the version and y the result of K effective steps with learning rate lr, so (x - y) / (K lr) is the mean of
    g + c - c_i. With momentum, that mean gives each step's gradient the weight with which it moved the model.

        sent to the server   c_i' - c_i  =  (x - y) / (K lr) - c
        kept at the site     c_i'        =  (x - y) / (K lr) - (c - c_i)

    Both are valid only for SGD without clipping. The version contains c, the client's last round left c_i.
    Source: Karimireddy et al. 2020, "SCAFFOLD: Stochastic Controlled Averaging for Federated Learning", algorithm 1,
    arXiv:1910.06378.
    """

    def __init__(self, named: Mapping[str, nn.Parameter], job: Job, layout: Layout) -> None:
        """Read c from the version's file, which has the given layout, and c_i from the site's local state."""
        super().__init__(named)
        self.train = job.train
        self.version = map_tensors(job.model, layout)
        self.site_controls = read_site_controls(job.own, layout)
        self.correction = {  # c - c_i
            name: (self.version[CONTROL + name] - self.site_controls[CONTROL + name]).to(parameter.device)
            for name, parameter in named.items()
        }

    @torch.no_grad()
    def before_step(self) -> None:
        torch._foreach_add_(self.gradients(), list(self.correction.values()))  # pyright: ignore[reportPrivateUsage, reportPrivateImportUsage]: as in Proximal

    @torch.no_grad()
    def finish(self, steps: int) -> LocalOutcome:
        """Return the new control variates: those from which the update is computed, and c_i' for the site."""
        sent_controls = {name: tensor for name, tensor in self.version.items() if name.startswith(CONTROL)}
        if not steps:  # fp16 skipped all steps, so nothing is known about the gradient
            return LocalOutcome(tensors=sent_controls, local_state=self.site_controls)

        distance = effective_steps(steps, self.train) * self.train.lr  # how far a gradient of 1 would have moved
        site_controls = dict(self.site_controls)
        for (name, correction), trained in zip(self.correction.items(), self.weights, strict=True):
            initial = self.version[name].to(trained.device)
            mean_step = (initial.to(correction.dtype) - trained.to(correction.dtype)) / distance
            sent_controls[CONTROL + name] = mean_step  # the update holds its difference from c
            site_controls[CONTROL + name] = (mean_step - correction).cpu()
        return LocalOutcome(tensors=sent_controls, local_state=site_controls)


class Auto(FedAvg):
    """The correction of `auto`. It follows the clipping, as it does in a script."""

    def __init__(self, named: Mapping[str, nn.Parameter], job: Job) -> None:
        super().__init__(named)
        if job.clip_value and not has_common_steps(job):  # the sum of the control variates would lack only this site
            raise OperatorError(
                "auto would reveal the update of a site that splits its model or averages locally: remove [parallel] "
                "from this site's client.toml, or train with --strategy fedavg"
            ).without_data()
        self._correction = Correction(job, named if has_common_steps(job) else {})
        self.state = self._correction.state

    def after_clipping(self, optimizer: torch.optim.Optimizer) -> None:
        for group in optimizer.param_groups:
            self._correction.apply(group)

    def finish(self, steps: int) -> LocalOutcome:
        sent, kept = self._correction.finish()
        return LocalOutcome(tensors=sent, local_state=kept)


def has_common_steps(job: Job) -> bool:
    """Return whether each process has the whole gradient of each step. A site's own [parallel] may rule that out."""
    return job.parallel.model == 1 and not job.parallel.local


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
    """Return how far SGD moves in this many steps if every gradient and the learning rate are 1.

    This is the sum of FedNova's vector a. Without momentum, it equals the number of steps.
    """
    options = train.optimizer_options
    momentum = float(options.get("momentum", 0))
    undampened_share = 1 - float(options.get("dampening", 0))
    nesterov = bool(options.get("nesterov", False))
    if not momentum:
        return float(steps)

    velocity = 0.0
    total = 0.0
    for step in range(steps):
        gradient = undampened_share if step else 1  # torch does not dampen the first gradient
        velocity = momentum * velocity + gradient
        total += (1 + momentum * velocity) if nesterov else velocity
    return total


def local_algorithm(job: Job, named: Mapping[str, nn.Parameter], *, personal: bool) -> FedAvg:
    """Return the hook of the job's local algorithm. The model must have the job's version.

    Args:
        job: The job, which names the algorithm.
        named: The parameters that are sent, to which the algorithm applies.
        personal: Whether the model also has local parts that stay at the site.

    Raises:
        OperatorError: The version does not match the algorithm, or SCAFFOLD can't work with the site's settings.
    """
    layout = read_layout(job.model)
    has_controls = bool(controls(layout))
    if has_controls != (job.algorithm == "scaffold"):
        verb = "has" if has_controls else "lacks"
        raise OperatorError(f"the run's model {verb} control variates, and its algorithm is {job.algorithm!r}")

    if job.algorithm == "scaffold":
        # With local SGD or gossip, each rank takes its own steps.
        if job.parallel.local:
            raise OperatorError(
                f'parallel.reduce = "{job.parallel.reduce}" at this site lets the weights of processes diverge, '
                'which SCAFFOLD does not support: set it to "allreduce" in client.toml'
            )
        if personal:
            raise OperatorError("SCAFFOLD does not support `local` parts: remove them from the task")
        return Scaffold(named, job, layout)
    if job.algorithm == "auto":
        return Auto(named, job)
    if job.algorithm == "fednova":
        return Normalized(named, job.train)
    return Proximal(named, job.mu) if job.mu else FedAvg(named)


def shard(tensor: Tensor) -> Tensor:
    """Return this process's part of a tensor without copying: all of it, or the local part of a DTensor."""
    return tensor.to_local() if hasattr(tensor, "to_local") else tensor  # pyright: ignore[reportCallIssue, reportAttributeAccessIssue]: a DTensor's


def read_site_controls(state: Path | None, version: Layout) -> dict[str, Tensor]:
    """Return the site's control variates c_i from its last round, or zeros before its first.

    Args:
        state: The file with the site's local state, in which the names of control variates start with CONTROL.

    Raises:
        OperatorError: The stored ones are damaged, or do not match those of the version's layout.
    """
    layout = own_layout(version)
    if state is None:
        return {
            spec.name: torch.zeros(spec.shape, dtype=torch.float64 if spec.dtype == "F64" else None)
            for spec in layout.tensors
        }

    try:
        stored = read_layout(state)
        stored_controls = Layout(tuple(spec for spec in stored.tensors if spec.name.startswith(CONTROL)))
        if stored_controls != layout:
            raise BadUpdate("they are not those of this model")
    except BadUpdate as error:
        # Not replaced by zero: the server's c contains what this client added, and would remain wrong by that.
        raise OperatorError(
            f"the site's control variates for this run are unusable ({error.detail}): restore {state.name} from "
            "a backup, or delete it and start a new run"
        ) from None
    return {name: tensor for name, tensor in map_tensors(state, stored).items() if name.startswith(CONTROL)}


def own_layout(version: Layout) -> Layout:
    """Return the layout of a site's local state for SCAFFOLD."""
    return Layout(controls(version))
