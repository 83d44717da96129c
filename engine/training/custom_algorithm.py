"""Runs a custom algorithm at a site: `use` before evaluation, `work` instead of plain training."""

import weakref
from collections.abc import Generator, Iterable, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from fnmatch import fnmatchcase
from time import monotonic
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from murmur.aggregation.algorithm.base import Algorithm, Gradients
from murmur.aggregation.algorithm.declared import declaration_of, to_update, wire_dtype
from murmur.aggregation.algorithm.files import pack, read_version, unpack
from murmur.aggregation.algorithm.installed import included_name, load
from murmur.aggregation.algorithm.tensors import Tensors
from murmur.aggregation.algorithm.user_code import user_code
from murmur.protocol.errors import OperatorError
from murmur.protocol.messages import TRAIN_LOSS
from murmur.protocol.metrics import Totals
from murmur.protocol.recipes.training import changed_train
from murmur.protocol.run_kinds import RunKind

from ..compute.devices import CPU, move
from ..compute.randomness import derive_seed, seeded
from ..compute.ranks import out_of_memory
from ..data.sources import as_tensors, example_count
from ..data.stream_reader import STREAM, Bookmark
from ..local.fednova import effective_steps
from ..local.rule import LocalRule
from ..model.files import assign, named_tensors, write_tensors
from ..model.local_state import LOCAL, read_local_state, write_local_state
from ..session import Session
from ..task.job import Job, Result
from ..task.kind import TaskKind, kind_of
from ..task.task import Task, task_imports
from .evaluation import evaluate, evaluation_batches
from .own_randomness import own_randomness
from .progress_watch import Watch
from .rank_training import Term, train_model, training_data

STATE = "state/"  # prefix of an algorithm's state in the client's local state
BUFFERS = "buffers/"  # prefix of the model's buffers that the algorithm does not send


def custom_algorithm(job: Job, task: Task) -> Algorithm | None:
    """Return the run's custom algorithm, or None if the site trains as usual.

    Raises:
        OperatorError: The task, the parallel plan or DP-SGD rules out the algorithm, or the site's file differs from
            the run's.
    """
    if job.custom is None:
        return None

    algorithm = job.code if isinstance(job.code, Algorithm) else load(str(job.code), job.custom)
    algorithm_name = type(algorithm).__name__
    if kind_of(task) is TaskKind.CUSTOM_LOOP and job.run_kind not in (RunKind.EVALUATION, RunKind.SHARED):
        raise OperatorError(
            f"{algorithm_name} needs Murmur's own training loop, and the task trains by itself"
        ).without_data()
    if not job.parallel.has_common_steps:
        raise OperatorError(
            f"{algorithm_name} needs the whole model on each process: leave parallel.shard, tensor and pipeline at 1, "
            'and parallel.reduce at "allreduce"'
        ).without_data()
    if job.dp.mode == "local":
        raise OperatorError(
            f'{algorithm_name} does not support DP-SGD: dp.mode = "local" covers only plain training'
        ).without_data()
    return algorithm


def compute(task: Task, job: Job, session: Session, started: float) -> Result:
    """Run a job of a task without a model: the job's algorithm computes only from the data."""
    algorithm = custom_algorithm(job, task)
    if algorithm is None:
        raise OperatorError("the task has data and no model: only algorithms that need none can use it")

    session.set_task(task, job.client)
    seed = derive_seed("job", job.seed, job.round, job.client, 0)
    with task_imports(task), seeded(seed, session.ranks.device):
        site = EngineSite(algorithm, job, session, has_model=False)
        site.state |= job.disclosure
        train = session.data("train") if job.kind != "evaluate" else None
        examples = example_count(train)
        if job.kind == "train":
            site.work(examples)
    update = job.update if job.kind == "train" else None
    return Result(update=update, examples=examples, steps=0, metrics={}, seconds=monotonic() - started)


class EngineSite:
    """The `Site` that an algorithm's `use` and `work` get, backed by the engine's session.

    `murmur.aggregation.algorithm.base.Site` documents the interface. Every rank has one and makes the same calls.
    """

    def __init__(self, algorithm: Algorithm, job: Job, session: Session, *, has_model: bool) -> None:
        """Read the round's version and the site's state.

        `has_model` says that `session` has loaded the task's model. Otherwise the site computes only from data.
        """
        self._algorithm = algorithm
        self._job = job
        self._session = session
        self._has_model = has_model
        self.client = job.client
        self.round = job.round
        self.lr = job.train.lr

        device = session.ranks.device if has_model else CPU
        # A statistic is computed from the data alone, which may not fit into a GPU's memory.
        self._data_device = CPU if job.custom is not None and job.custom.is_statistic else device
        self._version = read_version(job.model)
        self.sent = {name: tensors.to(device) for name, tensors in self._version.sent.items()}
        self.before = self.weights if has_model else self._version.model.to(device)

        # Restore what the site kept from its last round.
        self.state: dict[str, Any] = {}
        if job.own is not None:
            stored_state, _ = unpack(read_local_state(job.own, STATE))
            self.state = move(stored_state, device)
        if has_model and job.own is not None:
            assign(session.module, read_local_state(job.own, BUFFERS))

        self.steps = 0
        self.examples = 0
        self.effective_steps = 0.0
        self._train_calls = 0
        self._loss_sum = 0.0
        self._loss_count = 0.0
        self._bookmark: Bookmark | None = None  # where this job's last training stopped in a stream
        self._hook: _AlgorithmHook | None = None  # set during `train`
        self._watch: Watch | None = None  # set during `work`, if there is a model to train

    @property
    def algorithm_name(self) -> str:
        """The name of the algorithm's class, for error messages."""
        return type(self._algorithm).__name__

    @property
    def module(self) -> nn.Module:
        self._require_model()
        return self._session.module

    def _require_model(self) -> None:
        if not self._has_model:
            raise OperatorError(
                f"{self.algorithm_name} uses the task's model, and the task has data only"
            ).without_data()

    @property
    def _parameters(self) -> dict[str, nn.Parameter]:
        self._require_model()
        return self._session.model.shared

    @property
    def weights(self) -> Tensors:
        return Tensors({name: parameter.detach().clone() for name, parameter in self._parameters.items()})

    @weights.setter
    def weights(self, values: Mapping[str, Tensor]) -> None:
        parameters = self._parameters
        if unknown := next((name for name in values if name not in parameters), None):
            raise OperatorError(f"{self.algorithm_name} sets the weights {unknown!r}, which the model does not train")
        if self._hook is not None:
            self._hook.copy_lent_weights()
        with torch.no_grad():
            for name, value in values.items():
                parameters[name].copy_(value)

    @property
    def change(self) -> Tensors:
        return self._changes_since(self._version.model)

    def _changes_since(self, start: Tensors) -> Tensors:
        """Return the model's current tensors minus those in `start`, in the dtypes of an update, without booleans."""
        self._require_model()
        current = self._session.model.trained(self._job)
        changes = Tensors()
        for name, start_tensor in start.items():
            if start_tensor.dtype == torch.bool:
                continue
            dtype = wire_dtype(start_tensor)
            after = current[name].detach().to(dtype)
            before = start_tensor.to(current[name].device, dtype)
            # Unchanged elements are set to 0, because the -inf of a mask would give NaN.
            changes[name] = (after - before).masked_fill_(after == before, 0)
        return changes

    def data(self, split: str = "train") -> Dataset[Any] | None:
        return self._session.data(split)

    def tensors(self, split: str = "train") -> tuple[Tensor, ...]:
        """Return a split as tensors with one row per example. Raise OperatorError if it is empty or not tensors."""
        dataset = self.data(split)
        count = example_count(dataset)
        if dataset is None or not count:
            raise OperatorError(
                f'the task\'s data("{split}") is empty: this client has nothing to compute from'
            ).without_data()

        if (backing := as_tensors(dataset)) is not None:
            columns, rows = backing  # a TensorDataset's tensors, and the rows of a Subset of it or None for all
            return tuple(move(column if rows is None else column[rows], self._data_device) for column in columns)

        # Any other data set is loaded as a single batch.
        batch = next(self._session.batches(dataset, iter([torch.arange(count)]), seed=0))
        if not all(isinstance(column, Tensor) for column in batch):
            raise OperatorError(
                f"the task's examples are not tensors: read them from site.data({split!r})"
            ).without_data()
        return move(tuple(batch), self._data_device)

    def loss(self, split: str = "train") -> float:
        """Return the task's mean loss on a split, with the current weights and in evaluation mode."""
        dataset = self.data(split)
        if dataset is None or not example_count(dataset):
            raise OperatorError(f'the task\'s data("{split}") is empty: this client has no loss on it').without_data()
        return self._mean_loss(dataset, self._watch or Watch(self._session.ranks, 0))

    def measure_training_data(self, watch: Watch) -> Totals:
        """Return the loss on the training data, counted by examples, if the algorithm wants it of this job."""
        if self._job.kind != "evaluate" or not self._algorithm.measures_training_data:
            return {}
        dataset = self.data("train")
        examples = example_count(dataset)
        if dataset is None or not examples:
            return {}
        return {TRAIN_LOSS: (self._mean_loss(dataset, watch) * examples, examples)}

    def _mean_loss(self, dataset: Dataset[Any], watch: Watch) -> float:
        session = self._session
        was_training = self.module.training
        watch.steps += evaluation_batches(self._job, dataset, session.mesh)
        total, count = evaluate(session, replace(self._job, metrics=()), dataset, watch)["loss"]
        session.model.train(was_training)
        return total / count

    def gradients(self) -> Tensors:
        """Compute the gradients of the current step's batch again, at the current weights.

        Only the function given to `train` may call this. It needs a single process, and a single micro-batch if the
        loss depends on the whole batch.
        """
        hook = self._hook
        session = self._session
        if hook is None or not hook.batch:
            raise OperatorError(
                f"{self.algorithm_name} calls site.gradients() outside of the function given to train()"
            ).without_data()
        if session.ranks.world > 1 or (session.objective.needs_whole_batch and len(hook.batch) > 1):
            raise OperatorError(
                f"{self.algorithm_name} computes gradients again: train with train.micro_batch = 0 in one process"
            ).without_data()

        total = Tensors({name: torch.zeros_like(parameter) for name, parameter in hook.chosen.items()})
        for micro_batch in hook.batch:
            inputs, target = move((micro_batch.inputs, micro_batch.target), session.ranks.device)
            with torch.enable_grad():
                # The loss is a micro-batch's sum, and `scale` makes it its share of the batch's mean.
                loss = session.objective.loss(self.module(inputs), target) * micro_batch.scale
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
        """Train the model on the site's data from its current weights, and add to the site's steps and loss.

        Args:
            gradients: Called before each step with the gradients and the weights; returns the gradients to use.
            term: Computes a mean from inputs, target and output, which is added to the task's loss.
            only: A shell-style pattern. Only parameters whose names match it are trained.
            but: A shell-style pattern for parameters that are not trained.
            **settings: Settings of the recipe's `train` to override for this call.

        Raises:
            OperatorError: It is called outside of `work`, or the patterns leave no parameter.
        """
        self._require_model()
        if self._watch is None:
            raise OperatorError(f"{self.algorithm_name}.use trains: do that in work()").without_data()
        train = changed_train(self._job.train, settings, f"{self.algorithm_name}.work")

        # Each further training in a round gets a new seed, so that it does not repeat the batches of the first.
        self._train_calls += 1
        seed = self._job.seed if self._train_calls == 1 else derive_seed("again", self._job.seed, self._train_calls)

        chosen = {name for name in self._parameters if _is_chosen(name, only, but)}
        if not chosen:
            raise OperatorError(f"{self.algorithm_name} trains no parameter: only={only!r}, but={but!r} leave none")

        job = replace(self._job, train=train, seed=seed)
        session = self._session
        dataset, examples = training_data(session, job)
        schedule = session.schedule(job, dataset, examples)
        self._watch.steps += schedule.steps
        self._hook = _AlgorithmHook(self._parameters, gradients, chosen, self.algorithm_name)
        trained = train_model(
            session, job, dataset, schedule, watch=self._watch, local=self._hook, term=term, bookmark=self._bookmark
        )
        self._bookmark = trained.bookmark
        self._hook = None
        # Average the floating-point buffers, such as BatchNorm's running means, over the ranks.
        session.mesh.average(session.model.statistics)

        self.steps += trained.steps
        self.effective_steps += effective_steps(trained.steps, train)
        loss_sum, loss_count = trained.loss
        self._loss_sum += loss_sum
        self._loss_count += loss_count

    @contextmanager
    def own_weights(self) -> Generator[None]:
        """Within the block, give the model the weights that the algorithm's `use` chooses for this site."""
        with self._running("use"):
            self._algorithm.use(self)
        try:
            yield
        finally:
            self.weights = self.before

    def work(self, examples: int, watch: Watch | None = None) -> tuple[int, dict[str, tuple[float, float]]]:
        """Run the algorithm's `work`, and write the update and the site's local state on rank 0.

        Args:
            examples: The number of the site's training examples, which the algorithm can read.
            watch: Tracks the job's progress and cancellation. None if there is no model to train.

        Returns:
            The number of optimizer steps, and the training loss as a metric if the algorithm trained.

        Raises:
            OperatorError: The algorithm would send other tensors than the run declares.
        """
        job = self._job
        custom = self._job.custom
        assert custom is not None, "the job has an algorithm"
        self._watch = watch
        self.examples = examples

        # The algorithm must declare the same tensors here as it did when the run started.
        with user_code(self._algorithm, "sends"):
            # Only "options", "model" and "sends" are computed again. The other fields are copied from the run's.
            identity = custom.model_dump(exclude={"options", "model", "sends"})
            declared_here = declaration_of(self._algorithm, self._version, **identity)
        if declared_here != custom:
            raise OperatorError(
                f"{custom.name} would send other tensors at this site than the run declares: sends() must follow from "
                "the names and shapes of the model and the algorithm's options alone"
            ).without_data()

        with self._running("work"):
            returned = self._algorithm.work(self)
        # Check the result against the declaration, and convert it to the update's dtypes and units.
        update = to_update(custom, returned, self._version, self.algorithm_name)

        # The changes of the model's buffers join the update, except those that the declaration leaves out.
        # `custom.model` names the model's tensors whose change is sent: None for all, and none for a statistic.
        buffers = self._version.buffers if self._has_model and not custom.is_statistic else Tensors()
        unsent = {name for name in buffers if custom.model is not None and name not in custom.model}
        if buffers:
            sent_buffers = Tensors({name: buffer for name, buffer in buffers.items() if name not in unsent})
            update |= self._changes_since(sent_buffers)

        if self._session.ranks.rank == 0:
            write_tensors(update, job.update)
            self._write_local_state(buffers, unsent)

        metrics = {"train_loss": (self._loss_sum, self._loss_count)} if self._loss_count else {}
        return self.steps, metrics

    @contextmanager
    def _running(self, function: str) -> Generator[None]:
        """Run one of the algorithm's functions. A user's may add privacy noise; those included in Murmur add none."""
        job = self._job
        may_add_noise = job.secret and not included_name(str(job.code))
        randomness = own_randomness(self._session, job, function) if may_add_noise else nullcontext()
        with randomness, _site_code(self._algorithm, function):
            yield

    def _write_local_state(self, version_buffers: Tensors, unsent: set[str]) -> None:
        """Store for the next round: the algorithm's state, unsent buffers that changed, and the model's local parts."""
        write_local_state(self._job, STATE, pack(self.state, f"{self.algorithm_name}.work"))
        if self._bookmark is not None:
            write_local_state(self._job, STREAM, self._bookmark.to_tensors())
        if unsent:
            current = {name: tensor for name, tensor in named_tensors(self.module).items() if name in unsent}
            changed = {
                name: buffer for name, buffer in current.items() if not buffer.cpu().equal(version_buffers[name])
            }
            write_local_state(self._job, BUFFERS, changed)
        if self._has_model and self._session.model.local:
            write_local_state(self._job, LOCAL, self._session.model.local)


class _AlgorithmHook(LocalRule):
    """Changes gradients before each step; removes those of parameters that are not selected, to freeze them."""

    def __init__(
        self, named: Mapping[str, nn.Parameter], gradients: Gradients | None, chosen: Iterable[str], algorithm_name: str
    ) -> None:
        super().__init__()
        self._change_gradients = gradients
        self._algorithm_name = algorithm_name
        self.chosen = {name: named[name] for name in chosen}
        self._frozen = [parameter for name, parameter in named.items() if name not in self.chosen]
        self._lent_weights: list[weakref.ref[Tensor]] = []

    @torch.no_grad()
    def before_clipping(self, parameters: Sequence[nn.Parameter], loss_scale: Tensor | None = None) -> None:
        """Drop the gradients of frozen parameters, and let the algorithm's function replace the others."""
        for parameter in self._frozen:
            parameter.grad = None
        if self._change_gradients is None:
            return

        for parameter in self.chosen.values():
            if parameter.grad is None:  # unused, but the function may change it
                parameter.grad = torch.zeros_like(parameter)
        gradients = Tensors(
            {name: parameter.grad for name, parameter in self.chosen.items() if parameter.grad is not None}
        )

        changed = self._change_gradients(gradients, self._lend_weights())
        self.copy_lent_weights()
        if not isinstance(changed, Mapping) or changed.keys() != gradients.keys():  # pyright: ignore[reportUnnecessaryIsInstance]: users write it
            raise OperatorError(
                f"{self._algorithm_name}: the function given to train() must return all gradients, changed"
            ).without_data()
        for name, gradient in gradients.items():
            gradient.copy_(changed[name])

    def _lend_weights(self) -> Tensors:
        """Return views of the parameters. Most algorithms only read them, so a copy in each step would be wasted."""
        weights = Tensors({name: parameter.detach() for name, parameter in self.chosen.items()})
        self._lent_weights = [weakref.ref(tensor) for tensor in weights.values()]
        return weights

    def copy_lent_weights(self) -> None:
        """Turn the views that the algorithm still holds into copies. Call it before the parameters change."""
        for reference in self._lent_weights:
            if (tensor := reference()) is not None:
                tensor.data = tensor.clone()
        self._lent_weights = []


@contextmanager
def _site_code(algorithm: Algorithm, function: str) -> Generator[None]:
    """Blame errors on the algorithm, except for a lack of memory, which a smaller micro-batch may cure."""
    try:
        with user_code(algorithm, function):
            yield
    except OperatorError as error:
        if error.__cause__ is not None and out_of_memory(error.__cause__):
            raise error.__cause__ from None
        raise


def _is_chosen(name: str, only: str | None, but: str | None) -> bool:
    """Return whether a parameter's name matches the pattern `only` and not the pattern `but`; both are optional."""
    return fnmatchcase(name, only or "*") and not (but and fnmatchcase(name, but))
