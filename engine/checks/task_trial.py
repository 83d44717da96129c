"""What a check gets: a session with its task and model, and what the job is about to do with them."""

import gc
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

import torch
from torch.utils.data import Dataset

from murmur.protocol.recipes.training import Parallel

from ..compute.precision import Precision, resolve_precision
from ..compute.ranks import Ranks
from ..compute.snapshot import SMALL
from ..compute.undo import untraced
from ..data.sources import Stream, example_count
from ..loss.objective import Objective
from ..parallel.whole_model import WholeModel
from ..session import Session
from ..task.job import Job
from ..task.task import Task
from .fixed_examples import fixed_examples

EXAMPLES = 4  # at most, in a step; their gradients must fit into memory together


@dataclass
class TaskTrial:
    """A task that is about to be trained or measured, on one rank.

    Attributes:
        trains: Whether the engine's own loop is about to train.
        measured: The data on which the engine is about to measure the model, if any.
    """

    session: Session
    job: Job
    trains: bool
    measured: Dataset[Any] | None
    _whole_copy: WholeModel | None = field(default=None, init=False)
    _has_built_copy: bool = field(default=False, init=False)  # also if that has failed

    @property
    def task(self) -> Task:
        return self.session.task

    @property
    def objective(self) -> Objective:
        return self.session.objective

    @property
    def device(self) -> torch.device:
        return self.session.ranks.device

    @property
    def precision(self) -> Precision:
        return resolve_precision(self.job.train.precision, self.device)

    def learn(self, **traits: Any) -> None:
        """Set some of the `LossTraits`, for later checks and for training."""
        record = self.session.checked
        record.traits = replace(record.traits, **traits)
        self.objective.traits = record.traits

    # Data

    @cached_property
    def training_data(self) -> Dataset[Any] | None:
        """The training data, or None if there is none, or if it can't be read. A training reports why."""
        with suppress(Exception):
            dataset = self.session.data("train")
            if dataset is not None and example_count(dataset):
                return dataset
        return None

    @property
    def dataset(self) -> Dataset[Any]:
        """The data to try the task with. Results also hold for training, so that is the training data if possible."""
        dataset = self.measured if self.training_data is None else self.training_data
        assert dataset is not None, "a check that needs data applies only if there is some"
        return dataset

    @cached_property
    def examples(self) -> Dataset[Any]:
        """A few examples of `dataset`, which are the same each time they are read."""
        with untraced(self.session.loaded.state()):
            return fixed_examples(self.dataset, EXAMPLES)

    @property
    def measured_split(self) -> str:
        return "train" if self.measured is None else self.session.loaded.split_of(self.measured)

    # Batches

    @property
    def examples_per_pass(self) -> int:
        return self.job.train.examples_per_pass(self.session.mesh.replicas)

    @property
    def examples_per_fp32_pass(self) -> int:
        """How many examples fit into memory in fp32, which needs about twice that of half precision."""
        return self.examples_per_pass if self.precision == "fp32" else max(1, self.examples_per_pass // 2)

    @property
    def divides_batches(self) -> bool:
        """Whether a step's batch is divided among ranks or into micro-batches."""
        train = self.job.train
        ranks_step_alone = self.job.parallel.local
        ranks_share_batches = self.session.ranks.world > 1 and not ranks_step_alone
        return ranks_share_batches or train.micro_batch_size < train.batch_size

    @property
    def accumulates(self) -> bool:
        """Whether a step has several forward passes on one rank."""
        train = self.job.train
        has_micro_batches = train.micro_batch_size * self.session.mesh.replicas < train.batch_size
        return has_micro_batches or self.session.model.pipeline is not None

    # The model

    @property
    def can_have_whole_model(self) -> bool:
        """Whether the model is whole, or small enough for a whole copy to take its place."""
        placement = self.session.model.placement
        return placement is None or (placement.size <= SMALL and not isinstance(self.dataset, Stream))

    @property
    def whole_model(self) -> WholeModel:
        """The session's model, or a whole copy of a split one, which this rank can run alone."""
        session = self.session
        if isinstance(session.model, WholeModel):
            return session.model
        if self._whole_copy is None:
            self._has_built_copy = True
            alone = Ranks.alone(str(self.device))
            copy = WholeModel(self.task, Parallel(), alone, session.sample_inputs)
            copy.load(self.job)
            self._whole_copy = copy
        return self._whole_copy

    def close(self) -> None:
        """Give the memory of a whole copy to the split model."""
        placement = self.session.model.placement
        if placement is not None and self._has_built_copy:
            self._whole_copy = None
            self._has_built_copy = False
            placement.withhold_weights(self.task)  # the task may hold the copy
            gc.collect()
