"""Runs a custom algorithm at a site: `use` before evaluation, `work` instead of plain training."""

from __future__ import annotations

from collections.abc import Generator, Iterable, Mapping
from contextlib import contextmanager
from dataclasses import replace
from fnmatch import fnmatchcase
from time import monotonic
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from murmur.aggregation.algorithm.base import Algorithm, Gradients
from murmur.aggregation.algorithm.declared import declared, to_update, wire_dtype
from murmur.aggregation.algorithm.files import pack, read_version, unpack
from murmur.aggregation.algorithm.installed import load
from murmur.aggregation.algorithm.tensors import Tensors
from murmur.aggregation.algorithm.user_code import user_code
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe_sections import changed_train
from murmur.protocol.run_kinds import RunKind

from ...job import Job, Result
from ...task import Task, optional, task_imports
from ..data.batches import move
from ..data.sources import as_tensors, sizes
from ..evaluation import evaluate, evaluation_batches
from ..model.local_state import LOCAL, read_own, write_own
from ..parallel.mesh import Mesh
from ..progress_watch import Watch
from ..randomness import derive_seed, seeded
from ..session import Session
from ..state import assign, named_tensors, write_tensors
from .gradient_hooks import FedAvg, effective_steps
from .rank_training import Term, train_model, training_data

STATE = "state/"  # prefix of an algorithm's state in the client's local state
BUFFERS = "buffers/"  # the same for the model's buffers that the algorithm does not send


def custom_algorithm(job: Job, task: Task, mesh: Mesh) -> Algorithm | None:
    """The run's custom algorithm; None if the site trains as usual.

    Raises OperatorError for an unsupported task or plan, and if the site's file differs from the run's.
    """
    if job.custom is None:
        if all(optional(task, name) is None for name in ("model", "work")):
            raise OperatorError("the task has data and no model: only algorithms that need none can use it")
        return None
    algorithm = job.code if isinstance(job.code, Algorithm) else load(str(job.code), job.custom)
    who = type(algorithm).__name__
    own_loop = optional(task, "train") is not None and not isinstance(task, nn.Module)
    if optional(task, "work") is not None or (own_loop and job.run_kind is not RunKind.EVALUATION):
        raise OperatorError(f"{who} needs Murmur's own training loop, and the task trains by itself")
    if mesh.splits_model or job.parallel.local:
        raise OperatorError(
            f"{who} needs the whole model on each process: leave parallel.shard, tensor and pipeline at 1, and "
            'parallel.reduce at "allreduce"'
        )
    if job.dp.mode == "local":
        raise OperatorError(f'{who} does not support DP-SGD: dp.mode = "local" covers only plain training')
    return algorithm


def compute(algorithm: Algorithm, task: Task, job: Job, session: Session, started: float) -> Result:
    """Run a job of a task without a model: the algorithm computes only from the data."""
    session.set_task(task)
    with task_imports(task), seeded(derive_seed("job", job.seed, job.round, job.client, 0), session.ranks.device):
        site = EngineSite(algorithm, job, session, has_model=False)
        site.state |= job.disclosure
        train = session.data("train") if job.kind != "evaluate" else None
        examples = sum(sizes(train)) if train is not None else 0
        if job.kind == "train":
            site.work(examples)
    update = job.update if job.kind == "train" else None
    return Result(update=update, examples=examples, steps=0, metrics={}, seconds=monotonic() - started)


class EngineSite:
    """`murmur.aggregation.algorithm.base.Site` with the engine's session. All ranks have one and do the same."""

    def __init__(self, algorithm: Algorithm, job: Job, session: Session, *, has_model: bool) -> None:
        """has_model: `session` has loaded the task's model; otherwise sites compute only from data."""
        self._algorithm = algorithm
        self._job = job
        self._session = session
        self._has_model = has_model
        self.client = job.client
        self.round = job.round
        self.lr = job.train.lr
        device = session.ranks.device
        self._version = read_version(job.model)
        self.sent = {name: tensors.to(device) for name, tensors in self._version.sent.items()}
        self.before = self.weights if has_model else self._version.model.to(device)
        self.state: dict[str, Any] = {}
        if job.own is not None:
            self.state = {name: _on(device, v) for name, v in unpack(read_own(job.own, STATE))[0].items()}
        self._hook: _Hook | None = None  # during `train`
        if has_model and job.own is not None:
            assign(session.module, read_own(job.own, BUFFERS))
        self.steps = self.examples = self._trainings = 0
        self.effective_steps = 0.0
        self._watch: Watch | None = None  # of a training, during `work`
        self._loss = 0.0, 0.0

    @property
    def who(self) -> str:
        return type(self._algorithm).__name__

    @property
    def module(self) -> nn.Module:
        if not self._has_model:
            raise OperatorError(f"{self.who} uses the task's model, and the task has data only")
        return self._session.module

    @property
    def _parameters(self) -> dict[str, nn.Parameter]:
        _ = self.module
        return self._session.model.shared

    @property
    def weights(self) -> Tensors:
        return Tensors({name: p.detach().clone() for name, p in self._parameters.items()})

    @weights.setter
    def weights(self, values: Mapping[str, Tensor]) -> None:
        parameters = self._parameters
        if unknown := next((name for name in values if name not in parameters), None):
            raise OperatorError(f"{self.who} sets the weights {unknown!r}, which the model does not train")
        with torch.no_grad():
            for name, value in values.items():
                parameters[name].copy_(value)

    @property
    def change(self) -> Tensors:
        return self._moved(self._version.model)

    def _moved(self, start: Tensors) -> Tensors:
        """The changes of the model's tensors, in the dtypes of an update."""
        _ = self.module
        now = self._session.model.trained(self._job)
        found = Tensors()
        for name, before in start.items():
            if before.dtype != torch.bool:
                dtype = wire_dtype(before)
                after = now[name].detach().to(dtype)
                start_value = before.to(now[name].device, dtype)
                found[name] = (after - start_value).masked_fill_(after == start_value, 0)  # also for a mask of -inf
        return found

    def data(self, split: str = "train") -> Dataset[Any] | None:
        return self._session.data(split)

    def tensors(self, split: str = "train") -> tuple[Tensor, ...]:
        dataset = self.data(split)
        if dataset is None or not (count := sum(sizes(dataset))):
            raise OperatorError(f'the task\'s data("{split}") is empty: this client has nothing to compute from')
        if (whole := as_tensors(dataset)) is not None:
            return tuple(t if whole[1] is None else t[whole[1]] for t in whole[0])
        found = next(self._session.batches(dataset, iter([torch.arange(count)]), 0))
        if not all(isinstance(t, Tensor) for t in found):
            raise OperatorError(f"the task's examples are not tensors: read them from site.data({split!r})")
        return tuple(found)

    def loss(self, split: str = "train") -> float:
        dataset = self.data(split)
        session = self._session
        training = self.module.training
        if dataset is None or not sum(sizes(dataset)):
            raise OperatorError(f'the task\'s data("{split}") is empty: this client has no loss on it')
        watch = self._watch or Watch(session.ranks, 0)
        watch.steps += evaluation_batches(self._job, dataset, session.mesh)
        total, count = evaluate(session, replace(self._job, metrics=()), dataset, watch)["loss"]
        session.model.train(training)
        return total / count

    def gradients(self) -> Tensors:
        hook = self._hook
        session = self._session
        if hook is None or not hook.batch:
            raise OperatorError(f"{self.who} calls site.gradients() outside of the function given to train()")
        if session.ranks.world > 1 or (session.objective.whole and len(hook.batch) > 1):
            raise OperatorError(f"{self.who} computes gradients again: train with train.micro_batch = 0 in one process")
        total = Tensors({name: torch.zeros_like(p) for name, p in hook.chosen.items()})
        for piece in hook.batch:
            inputs, target = move((piece.inputs, piece.target), session.ranks.device)
            with torch.enable_grad():
                loss = session.objective.loss(self.module(inputs), target) * piece.scale
                gradients = torch.autograd.grad(loss, [*hook.chosen.values()], materialize_grads=True)
            for summed, gradient in zip(total.values(), gradients, strict=True):
                summed += gradient
        return total

    def train(
        self,
        gradients: Gradients | None = None,
        *,
        term: Term | None = None,
        only: str | None = None,
        but: str | None = None,
        **settings: Any,
    ) -> None:
        _ = self.module
        if self._watch is None:
            raise OperatorError(f"{self.who}.use trains: do that in work()")
        train = changed_train(self._job.train, settings, f"{self.who}.work")
        self._trainings += 1
        seed = self._job.seed if self._trainings == 1 else derive_seed("again", self._job.seed, self._trainings)
        chosen = {n for n in self._parameters if fnmatchcase(n, only or "*") and not (but and fnmatchcase(n, but))}
        if not chosen:
            raise OperatorError(f"{self.who} trains no parameter: only={only!r}, but={but!r} leave none")
        job = replace(self._job, train=train, seed=seed)
        session = self._session
        dataset, examples = training_data(session, job)
        schedule = session.schedule(job, dataset, examples)
        self._watch.steps += schedule.steps
        self._hook = _Hook(self._parameters, gradients, chosen, self.who)
        trained = train_model(session, job, dataset, schedule, watch=self._watch, local=self._hook, term=term)
        self._hook = None
        session.mesh.average(session.model.statistics)
        self.steps += trained.steps
        self.effective_steps += effective_steps(trained.steps, train)
        self._loss = self._loss[0] + trained.loss[0], self._loss[1] + trained.loss[1]

    @contextmanager
    def own_weights(self) -> Generator[None]:
        """A block in which the model has the weights that the algorithm uses at this site."""
        with user_code(self._algorithm, "use"):
            self._algorithm.use(self)
        try:
            yield
        finally:
            self.weights = self.before

    def work(self, examples: int, watch: Watch | None = None) -> tuple[int, dict[str, tuple[float, float]]]:
        """Run the algorithm's `work`, and write its results and state on rank 0; returns steps and training loss.

        watch: of the job; None if there is no model to train.
        """
        job = self._job
        custom = self._job.custom
        assert custom is not None, "the job has an algorithm"
        self._watch = watch
        self.examples = examples
        with user_code(self._algorithm, "sends"):
            about = custom.model_dump(exclude={"options", "model", "sends"})
            mine = declared(self._algorithm, self._version, **about)
        if mine != custom:
            raise OperatorError(
                f"{custom.name} would send other tensors at this site than the run declares: sends() must follow from "
                "the names and shapes of the model and the algorithm's options alone"
            )
        with user_code(self._algorithm, "work"):
            given = self._algorithm.work(self)
        update = to_update(custom, given, self._version, self.who)
        buffers = self._version.buffers if self._has_model and not custom.is_statistic else Tensors()
        kept = {name for name in buffers if custom.model is not None and name not in custom.model}
        if buffers:
            update |= self._moved(Tensors({name: value for name, value in buffers.items() if name not in kept}))
        if self._session.ranks.rank == 0:
            write_tensors(update, job.update)
            write_own(job, STATE, pack(self.state, f"{self.who}.work"))
            if kept:
                now = {name: tensor for name, tensor in named_tensors(self.module).items() if name in kept}
                write_own(job, BUFFERS, {n: b for n, b in now.items() if not b.cpu().equal(buffers[n])})
            if self._has_model and self._session.model.local:
                write_own(job, LOCAL, self._session.model.local)
        return self.steps, {"train_loss": self._loss} if self._loss[1] else {}


class _Hook(FedAvg):
    """Changes gradients before each step; removes those of parameters that are not selected, to freeze them."""

    def __init__(
        self, named: Mapping[str, nn.Parameter], gradients: Gradients | None, chosen: Iterable[str], who: str
    ) -> None:
        super().__init__(named)
        self._gradients = gradients
        self._who = who
        self.chosen = {name: named[name] for name in chosen}
        self._left = [p for name, p in named.items() if name not in self.chosen]

    @torch.no_grad()
    def before_step(self) -> None:
        for p in self._left:
            p.grad = None
        if self._gradients is None:
            return
        for p in self.chosen.values():
            if p.grad is None:  # unused, but the function may change it
                p.grad = torch.zeros_like(p)
        found = Tensors({name: p.grad for name, p in self.chosen.items() if p.grad is not None})
        changed = self._gradients(found, Tensors({name: p.detach() for name, p in self.chosen.items()}))
        if not isinstance(changed, Mapping) or changed.keys() != found.keys():  # pyright: ignore[reportUnnecessaryIsInstance]: users write it
            raise OperatorError(f"{self._who}: the function given to train() must return all gradients, changed")
        for name, gradient in found.items():
            gradient.copy_(changed[name])


def _on(device: torch.device, value: Any) -> Any:
    return value.to(device) if isinstance(value, Tensor | Tensors) else value
