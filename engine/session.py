"""A rank's state between jobs: the task with its data, and the model on its device."""

import gc
import logging
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial
from math import ceil
from typing import TYPE_CHECKING, Any

from torch import Tensor, nn
from torch.utils.data import Dataset

from murmur.protocol.errors import OperatorError
from murmur.protocol.recipes.training import Parallel
from murmur.protocol.tensors import read_layout

from .compute.randomness import RandomState
from .compute.ranks import Ranks
from .compute.undo import State, untraced
from .data.batches import EqualSplit, Schedule
from .data.sources import Sets, first_rows
from .loaded_task import LoadedTask
from .loss.objective import LossTraits, Objective
from .loss.state import set_evaluation_mode
from .parallel.mesh import Mesh
from .parallel.script_model import ScriptModel
from .parallel.whole_model import WholeModel
from .shared.tasks import use_values_in
from .task.check_result import Report, log_finding
from .task.job import Job
from .task.kind import is_script
from .task.micro_batch_size import MicroBatchSize
from .task.task import Task

if TYPE_CHECKING:  # takes a second to import, and is only needed for parallel plans
    from .parallel.split_model import SplitModel

log = logging.getLogger(__name__)


@dataclass
class CheckRecord:
    """Which checks a task has been through, by their claims, and what training needs of their results."""

    done: set[str] = field(default_factory=set[str])
    traits: LossTraits = field(default_factory=LossTraits)


class Session:
    """What one site keeps in memory between the jobs of a run. Each rank has one, and it is not thread-safe.

    A site keeps its task with the criterion, its data sets, and its model with all attributes. Each job replaces only
    the model's tensors that are in the version or in the site's local state, and starts a new optimizer. Evaluations
    and trial passes leave no trace. The local state is a file (`engine/task/local_state.py`), so it alone survives a
    restart. A simulated site has a session too.

    Attributes:
        micro_batch: The size that fits into memory, for "auto" in a recipe.
        checked: What has been checked. Simulated clients that share a model also share this.
        findings: The results of the checks so far. All simulated clients share it.
    """

    def __init__(self, ranks: Ranks | None = None, *, enforce: bool = False, findings: Report | None = None) -> None:
        """Start without a task.

        Args:
            enforce: Refuse data that violates its task's contract, as real sites do.
            findings: Gets the results of the checks. By default, the first rank logs them.
        """
        self.ranks = ranks or Ranks.alone()
        self._enforce = enforce
        self.mesh = Mesh.of(Parallel(), self.ranks)
        self.micro_batch = MicroBatchSize()
        self.checked = CheckRecord()
        self.findings = findings or (Report(log_finding) if self.ranks.rank == 0 else Report())
        self._loaded: LoadedTask | None = None
        self._model: WholeModel | SplitModel | None = None
        self._plan: object = None  # the parallel plan of the current model
        self._cuts: list[int] = []  # borders of pipeline stages, if a training has shown better ones

    @property
    def loaded(self) -> LoadedTask:
        assert self._loaded is not None, "load() sets it"
        return self._loaded

    @property
    def task(self) -> Task:
        return self.loaded.task

    @property
    def objective(self) -> Objective:
        """The task's objective, with what the checks of loss and step have found."""
        objective = self.loaded.objective
        objective.traits = self.checked.traits
        return objective

    @property
    def model(self) -> WholeModel | SplitModel:
        assert self._model is not None, "load() builds it"
        return self._model

    @property
    def module(self) -> nn.Module:
        return self.model.module

    def data(self, split: str) -> Dataset[Any] | None:
        """Return the task's data set for this split, loaded once, or None if the site has none."""
        return self.loaded.data(split)

    def batches(
        self, dataset: Dataset[Any], micro_batch_rows: Iterator[Tensor], seed: int
    ) -> Iterator[tuple[Any, Any]]:
        """Yield (input, target) for each tensor of row numbers, on the host, with the task's loader settings."""
        return self.loaded.batches(dataset, micro_batch_rows, seed)

    def load(self, task: Task, job: Job) -> None:
        """Set the job's task, and load the round's version and the site's local parts into the model.

        Raises:
            BadUpdate: The version is not a canonical model file.
            OperatorError: The version or the local parts belong to another model.
        """
        self.open(task, job)
        self.model.load(job)

    def open(self, task: Task, job: Job) -> None:
        """Set the job's task, and build its model unless the session has one for the job's parallel plan."""
        if use_values_in(job.model, task):  # its data and its model may depend on them
            self._forget_task()
        self.set_task(task, job.client)
        self._adopt_plan(job.parallel)
        if isinstance(self._model, ScriptModel) and not self._model.is_for(read_layout(job.model)):
            self._forget_model()
        if self._model is None:
            self._model = self._build_model(task, job)

    def set_task(self, task: Task, client: str = "") -> None:
        """Set the task of the site with this name. Nothing of another task remains."""
        if self._loaded is not None and self._loaded.task is task:
            return
        if self._loaded is not None:
            self._forget_task()
        self._loaded = LoadedTask(task, self.ranks.device, client=client, enforce=self._enforce)

    def _forget_task(self) -> None:
        self.release_model()
        self.checked = CheckRecord()
        self._loaded = None

    def adopt(self, loaded: LoadedTask) -> None:
        """Begin with a task that may already have read its data."""
        self._loaded = loaded

    def release_model(self) -> None:
        """Give up the model, so that it takes no GPU memory even if its task holds it. `load` builds a new one."""
        if isinstance(self._model, WholeModel):
            self._model.release()
        self._model = None

    def take_model(self, other: Session) -> None:
        """Continue with the model of another simulated client, if it has one. It has none afterwards."""
        if other._model is not None:
            self._model = other._model
            self._plan = other._plan
            other._model = None

    def for_another_site(self, *, checked_alike: bool) -> Session:
        """Return a session for a simulated client, with this one's device, memory limit and findings."""
        session = Session(self.ranks, findings=self.findings)
        session.micro_batch = self.micro_batch
        if checked_alike:
            session.checked = self.checked
        return session

    def _adopt_plan(self, plan: Parallel) -> None:
        """Switch to this parallel plan, and discard a model that was distributed by another one."""
        self.mesh = Mesh.of(plan, self.ranks)
        requested_plan = (self.mesh.sizes, plan.schedule, plan.offload, plan.activation_checkpoint)
        if requested_plan != self._plan:
            if self._plan is not None:
                self.checked.done.clear()
            self._plan = requested_plan
            self._cuts = []
            self._forget_model()

    def _forget_model(self) -> None:
        if self._model is not None:
            self._model = None
            gc.collect()  # a distributed model has reference cycles, and there may not be enough memory for two

    def _build_model(self, task: Task, job: Job) -> WholeModel | SplitModel:
        plan = job.parallel
        if not self.mesh.splits_model:
            model_class = partial(ScriptModel, read_layout(job.model)) if is_script(task) else WholeModel
            return model_class(task, plan, self.ranks, self.sample_inputs)
        from .parallel.split_model import SplitModel

        return SplitModel(task, plan, self.mesh, self.sample_inputs, self._cuts)

    def sample_inputs(self) -> Any:
        """Return the inputs of two training examples, or of one if they differ in shape, on the host."""
        dataset = self.data("train")
        size: int = len(dataset) if dataset is not None else 0  # pyright: ignore[reportArgumentType]: data() has checked it
        if dataset is None or not size:
            raise OperatorError('the task\'s data("train") is empty, and parallel.pipeline measures the layers with it')

        rows = first_rows(dataset, 2)[0]
        with untraced(self.loaded.state()):
            inputs, _ = next(self.loaded.batches(dataset, iter([rows]), ragged=True))[0]
        return inputs

    def rebalance(self) -> None:
        """Let the next `load` move layers between pipeline stages, if the last training found them unbalanced."""
        pipeline = self.model.pipeline
        placement = self.model.placement
        cuts = pipeline.better_cuts() if pipeline is not None else None
        if cuts is not None and placement is not None:
            if self.ranks.rank == 0:
                log.info("pipeline stages move", extra={"cut_before": placement.cuts, "cut_after": cuts})
            self._cuts = cuts
            del pipeline, placement
            self._forget_model()

    def schedule(self, job: Job, dataset: Dataset[Any], examples: int) -> Schedule:
        """Return the optimizer steps of a training on this rank, for a data set with this number of examples.

        Raises:
            OperatorError: The job's settings do not fit the data.
        """
        return Schedule(
            job,
            examples,
            self.mesh.replica_ranks,
            sampler=self.loaded.sampler_for(job, dataset),
            sets=dataset if isinstance(dataset, Sets) else None,
            avoid_single_examples=isinstance(self.model, WholeModel)
            and self.model.needs_two_examples(self.loaded, dataset),
            equal_split=self.equal_split(self._split_micro_batch_size(job)),
        )

    def _split_micro_batch_size(self, job: Job) -> int:
        """Return the size of a split model's micro-batches in training, or 0 for the default."""
        if job.train.micro_batch:
            return job.train.micro_batch_size
        placement = self.model.placement
        if self.model.pipeline is not None and placement is not None and placement.normalizes_batch:
            # BatchNorm needs large ones, so a pipeline has only one for each stage.
            return ceil(job.train.batch_size / (self.mesh.replicas * self.mesh.size("pipeline")))
        return 0

    def equal_split(self, size: int) -> EqualSplit | None:
        """Return how to divide batches for a split model, whose ranks communicate in each forward pass; else None.

        `size` is the number of examples in a micro-batch, or 0 for the default.
        """
        return EqualSplit(self.mesh.size("pipeline"), size) if self.mesh.splits_model else None

    def state(self, *, evaluation: bool = False) -> State:
        """Return the site's state, as `LoadedTask.state` does. A split model is not in it, and must be loaded again.

        Nor is a script's, which is in another process.
        """
        self.loaded.objective.traits = self.checked.traits
        has_module = isinstance(self.model, WholeModel) and not isinstance(self.model, ScriptModel)
        return self.loaded.state(self.module if has_module else None, evaluation=evaluation)

    def eval(self) -> None:
        """Put the model in evaluation mode, and the modules of the loss too."""
        self.model.train(False)
        set_evaluation_mode(self.objective.mutable_parts())

    def prepare_training(self, dataset: Dataset[Any], job: Job, *, wrap: bool = True) -> nn.Module:
        """Return the module to train, after `run_checks`. The model's tensors do not change.

        The module is compiled if the job says so, until the next `load`. With `wrap`, it sums the gradients of its
        ranks in the backward pass; without, the ranks sum them themselves.
        """
        if not isinstance(self.model, WholeModel):
            return self.module
        # The compiler draws random numbers, and only in the first job.
        with untraced(RandomState(self.ranks.device)):
            return self.model.prepare_training(self.loaded, dataset, job, wrap=wrap)
