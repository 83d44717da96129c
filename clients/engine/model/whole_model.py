"""A model with a complete copy on each rank: created once, and loaded for every job."""

from __future__ import annotations

import inspect
import logging
from collections.abc import Generator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import Dataset

from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe_sections import Parallel
from murmur.protocol.tensors import read_layout

from ...job import Job
from ...task import Task
from ..data.batches import copied, move
from ..data.sources import samples
from ..loaded_task import LoadedTask
from ..parallel.gradient_exchange import hook
from ..parallel.ranks import Ranks
from ..parallel.splitting import blocks, keep_inputs_only
from ..randomness import seeded
from ..state import built, named_tensors, parts_of, read_model
from ..training.optimizer_step import Precision, autocast, resolve_precision
from .compiled import Graphs
from .interface import not_empty
from .local_state import read_local
from .side_effects import SMALL, UnsentTensors, attributes, renormalizes, restoring
from .tensor_roles import TensorRoles, extra_state, local_of, set_extra_state, still

log = logging.getLogger(__name__)


class WholeModel:
    """The module on this rank's device; see `Model`.

    roles: which tensors are sent in this job, frozen, or stay at the site.
    unsent: the tensors that training must not change; set by `load`.
    independent_for: the task for which DP-SGD has verified that examples do not influence each other.
    """

    placement = pipeline = None

    def __init__(self, task: Task, plan: Parallel, ranks: Ranks) -> None:
        self._ranks = ranks
        self.module = built(task, ranks.device).to(ranks.device)
        for block in blocks(task, self.module) if plan.activation_checkpoint else ():
            keep_inputs_only(block)
        self._graphs = Graphs(self.module)
        self._built = self.roles = parts_of(self.module, local_of(task))
        travels = set(self.roles.travels)
        local = set(self.roles.local)
        # Initial local tensors and buffers that are not sent, which every job starts with.
        self._first = {n: b.clone() for n, b in self.module.named_buffers() if n not in travels}
        self._first |= {n: p.detach().clone() for n, p in self.module.named_parameters() if n in local}
        self._first |= {n: t.clone() for n, t in extra_state(self.module).items() if n in local}
        self._wrapped: tuple[str, nn.Module] | None = None  # for this gradient exchange
        self._needs_company: bool | None = None
        self.independent_for: Task | None = None
        self._attributes = attributes(self.module)
        self._names = {*self.module.state_dict()}
        self._shapes = {name: b.shape for name, b in self.module.named_buffers()}

    @property
    def held(self) -> nn.Module:
        return self.module

    @property
    def parameters(self) -> list[nn.Parameter]:
        return not_empty([p for p in self.module.parameters() if p.requires_grad])

    @property
    def shared(self) -> dict[str, nn.Parameter]:
        local = set(self.roles.local)
        return {n: p for n, p in self.module.named_parameters() if p.requires_grad and n not in local}

    @property
    def local(self) -> dict[str, Tensor]:
        tensors = named_tensors(self.module) if self.roles.local else {}
        return {name: tensors[name] for name in self.roles.local}

    @property
    def statistics(self) -> list[Tensor]:
        moved = {*self.roles.travels, *self.roles.local}
        return [b for n, b in self.module.named_buffers() if n in moved and b.is_floating_point()]

    def load(self, job: Job) -> None:
        self._graphs.off()
        with torch.no_grad():
            for name, tensor in (*self.module.named_buffers(), *self.module.named_parameters()):
                if name in self._first and tensor.shape == self._first[name].shape:
                    tensor.copy_(self._first[name])
        set_extra_state(self.module, self._first)
        self.roles = self._built.fitting(read_layout(job.model))
        read_model(self.module, job.model, self.roles)
        if job.own is not None and self.roles.local:
            read_local(self.module, job.own, self.roles)
        self.unsent = UnsentTensors(self.module, self.roles)

    @property
    def remembers(self) -> bool:
        """Whether it has stored something that `load` does not reset, such as a cache of a site's data."""
        buffers = dict(self.module.named_buffers())
        resized = any(name not in self._shapes or b.shape != self._shapes[name] for name, b in buffers.items())
        return resized or attributes(self.module) != self._attributes

    def trained(self, job: Job) -> Mapping[str, Tensor]:
        self.unsent.check()
        tensors = named_tensors(self.module)
        if new := [name for name in tensors if name not in self._names]:
            raise OperatorError(
                f"training created {new[0]!r}, which would be lost: create it with its shape in model(), or use a "
                "plain attribute if it is only a cache"
            )
        return tensors

    def train(self, mode: bool = True) -> None:
        self.module.train(mode)
        for module in still(self.module, self.roles) if mode else ():
            module.training = False

    def outputs(self, inputs: list[Any], precision: Precision) -> list[Any]:
        with autocast(precision, self._ranks.device):
            return [self.module(move(value, self._ranks.device)) for value in inputs]

    def exchange(self, wrapped: nn.Module, now: bool) -> AbstractContextManager[None]:
        return nullcontext() if now else wrapped.no_sync()  # pyright: ignore[reportCallIssue]: only DDP is ever told to wait

    def needs_company(self, task: LoadedTask, dataset: Dataset[Any]) -> bool:
        """Whether a batch of one example is impossible, because BatchNorm would have no variance."""
        if self._needs_company is None:
            norms = (m for m in self.module.modules() if isinstance(m, nn.modules.batchnorm._BatchNorm))  # pyright: ignore[reportPrivateUsage]: all its kinds
            self._needs_company = any(norms) and not self._trains_one(task, dataset)
        return self._needs_company

    def _trains_one(self, task: LoadedTask, dataset: Dataset[Any]) -> bool:
        inputs, _ = next(task.batches(dataset, iter([torch.zeros(1, dtype=torch.int64)]), 0))
        with seeded(0, self._ranks.device), self._rehearsal(), torch.no_grad():
            try:
                self.module(move(inputs, self._ranks.device))
            except ValueError as error:
                return "more than 1 value per channel" not in str(error)
        return True

    def ready(self, task: LoadedTask, dataset: Dataset[Any], job: Job, *, wrap: bool) -> nn.Module:
        """The module to train, compiled if the job says so; the model's tensors do not change.

        wrap: its ranks sum gradients in the backward pass.
        """
        module = self.module
        reduce = job.parallel.reduce
        if wrap and self._ranks.world > 1:
            if self._wrapped is None or self._wrapped[0] != reduce:
                self._wrapped = None  # released before the new one, which would need memory for the same gradients
                self._wrapped = reduce, self._wrap(task, dataset, reduce)
            module = self._wrapped[1]
        if job.dp.mode != "local":
            rehearse = lambda: self._rehearse(module, task, dataset, job)  # noqa: E731
            self._graphs.on(job.train.compile, self._ranks, rehearse)
        elif job.train.compile:
            log.warning("the model trains as it is", extra={"why": "DP-SGD needs gradients by example"})
        return module

    def _wrap(self, task: LoadedTask, dataset: Dataset[Any], reduce: str) -> nn.Module:
        """DDP, with support for unused parameters only if needed, because searching for them costs time."""
        unused = 0
        device = self._ranks.device
        for inputs, target in task.batches(dataset, iter(samples(dataset, 4)), 0):
            with self._rehearsal():
                task.objective.loss(self.module(move(inputs, device)), move(target, device)).backward()
                unused += sum(p.grad is None for p in self.parameters)
        # Every rank keeps its own statistics, which are averaged at the end. The option was renamed in torch 2.13.
        renamed = "forward_sync_buffers" in inspect.signature(DistributedDataParallel).parameters
        own_buffers: Any = {"forward_sync_buffers" if renamed else "broadcast_buffers": False}
        wrapped = DistributedDataParallel(
            self.module,
            device_ids=[device.index] if device.type == "cuda" else None,
            **own_buffers,
            gradient_as_bucket_view=True,
            init_sync=not self.roles.frozen,  # all ranks have read the same files; writing would unmap a mapped base
            find_unused_parameters=self._ranks.sum([unused])[0] > 0,
        )
        if (narrowed := hook(reduce)) is not None:
            wrapped.register_comm_hook(None, lambda _, bucket: narrowed(bucket))
        return wrapped

    def _rehearse(self, module: nn.Module, task: LoadedTask, dataset: Dataset[Any], job: Job) -> None:
        """One forward and backward pass of the usual size, without exchange or side effects."""
        device = self._ranks.device
        share = -(-job.train.batch_size // self._ranks.world)
        size = min(share, job.train.piece, len(dataset))  # pyright: ignore[reportArgumentType]: data() has checked it
        inputs, target = next(task.batches(dataset, iter([torch.arange(size)]), 0))
        quiet = module.no_sync() if isinstance(module, DistributedDataParallel) else nullcontext()
        with self._rehearsal(), quiet:
            with autocast(resolve_precision(job.train.precision, device), device):
                loss = task.objective.loss(module(move(inputs, device)), move(target, device))
            loss.backward()

    def only_computes(self, inputs: Any) -> bool:
        """Whether forward passes in both modes change nothing in the model, and return a tensor with rows."""
        with seeded(0, self._ranks.device), torch.no_grad():
            saved = [(p, p.clone()) for p in self.parameters]
            for p, _ in saved:  # an EMA copy only moves if it differs from the weights
                p.add_(torch.rand_like(p), alpha=0.01)
            everything = UnsentTensors(self.module, TensorRoles(travels=(), buffers=frozenset()))
            self.train(False)
            self.module(move(copied(inputs), self._ranks.device))
            self.train()
            output = self.module(move(copied(inputs), self._ranks.device))
            changed = everything.changed() or self.remembers or any(map(renormalizes, self.module.modules()))
            for p, value in saved:
                p.copy_(value)
        return isinstance(output, Tensor) and output.ndim > 0 and not changed

    @contextmanager
    def _rehearsal(self) -> Generator[None]:
        """Use training mode inside the block, without a lasting effect."""
        self.train()
        with self.restoring():
            yield

    @property
    def changing(self) -> dict[str, Tensor]:
        """What a forward pass may change: buffers, and trainable parameters (as an EMA copy) if they are few."""
        trainable = {name: p for name, p in self.module.named_parameters() if p.requires_grad}
        few = sum(p.numel() for p in trainable.values()) <= SMALL
        return {**dict(self.module.named_buffers()), **(trainable if few else {})}

    @contextmanager
    def restoring(self) -> Generator[None]:
        """Restore the model (see `side_effects.restoring`) and remove gradients at the end of the block."""
        try:
            with restoring(self.module):
                yield
        finally:
            self.module.zero_grad()
