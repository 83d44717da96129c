"""Gives one site a share of a task's data, so that a single data set can be tried with several sites."""

import logging
import operator
import re
import zlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager, nullcontext
from copy import copy
from functools import partial
from types import SimpleNamespace
from typing import Any, NamedTuple, cast

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.utils.data import Dataset, Subset, TensorDataset

from murmur.protocol.errors import OperatorError
from murmur.protocol.omitted import Omitted
from murmur.protocol.partitions import RANDOM, Partitioning

from .compute.devices import default_device
from .compute.randomness import seeded
from .data.digests import digests
from .data.loaders import LoaderRows
from .data.omitted import read_omitted
from .data.overlap import OVERLAP, OVERLAP_REMEDY, subsets_overlap
from .data.sampling_weights import read_sampling_weights, sampling_weights_of
from .data.sources import Sets, Stream, read, spread_rows
from .shared.tasks import sharer_of
from .task.kind import TaskKind, is_script, kind_of
from .task.task import Task, optional, task_imports

log = logging.getLogger(__name__)

Rows = NDArray[np.int64]
_SEED = 0  # the same at all sites, so that their shares don't overlap
_SAMPLED_ROWS = 16  # of each split, to compare two creations of a task
ONLY_SCRIPTS = "a partition divides the data of one script: for a task or arrays, use murmur.simulation.partitioning"
_REMEDY = "give each site its own data instead"


class Share(NamedTuple):
    """One of several sites that divide the same data. `place` counts from 0."""

    place: int
    sites: int
    partitioning: Partitioning = RANDOM  # only a script has another

    def has(self, people: int) -> NDArray[np.bool_]:
        """Return for each of so many people or examples whether it is at this site."""
        return self.places_of(people) == self.place

    def places_of(self, people: int) -> Rows:
        """Return the place of each one's site."""
        return np.random.default_rng(_SEED).permutation(people) % self.sites

    def rows(self, examples: int) -> Rows:
        """Return this site's training examples."""
        self.require_enough(examples)
        return np.flatnonzero(self.has(examples))

    def require_enough(self, people: int) -> None:
        if people < self.sites:
            raise OperatorError(
                f"the task has too few examples or people for {self.sites} sites, only {people}: use fewer sites"
            )


def create_share(create: Callable[[], Task], share: str, partition: str = "") -> Task:
    """Create a task whose `data`, `labels`, `groups` and `sampling_weights` have only one site's share.

    Each split is divided at random into shares of nearly equal size. If the task has `groups`, people are divided
    instead, so that all examples of a person in a split are at one site.

    Args:
        create: A function that creates the whole task.
        share: The site's number and the number of sites, such as "2/4".
        partition: For a script, another way than at random, such as "dirichlet:0.3".

    Raises:
        OperatorError: The task's data can't be divided. Streams and too few examples are refused when they are read.
    """
    numbers = re.fullmatch(r"(\d+)/(\d+)", share)
    if not numbers or not 1 <= int(numbers[1]) <= int(numbers[2]):
        raise OperatorError(f'{share!r} is not a share of the data: write it like "2/4"')

    site = Share(place=int(numbers[1]) - 1, sites=int(numbers[2]), partitioning=Partitioning.parse(partition or "iid"))
    task = _create_whole(create)
    if is_script(task):
        task.take_share(*site)
        return task
    if site.partitioning != RANDOM:
        raise OperatorError(ONLY_SCRIPTS)
    if kind_of(task) is TaskKind.CUSTOM_LOOP and site.place == 0:
        log.warning("only the examples of data(split) are divided: the task's own loop must read no others")

    # The task keeps its class, and its own methods see the share too, as they would see a site's data.
    site_share = _SharedMethods(task, site)
    vars(task).update(site_share.methods())
    return task


def check_shares(create: Callable[[], Task], run: Callable[[Callable[[], Any]], Any] = operator.call) -> None:
    """Raise OperatorError unless a task has the same examples in the same order each time that it is created.

    Otherwise the sites' shares would overlap, and one site could train on the test data of another.

    Args:
        create: A function that creates the whole task.
        run: Calls a function where a site would create its task, such as in a new process, and returns its result.
    """
    first, second = (run(partial(_sample_data, create)) for _ in range(2))
    if any(second.get(part, digest) != digest for part, digest in first.items()):
        raise OperatorError(
            "the task has other examples, or another order, each time that it is created, so Murmur can't divide its "
            "data: create and seed its random generator inside the task, and don't shuffle a list that outlives it"
        )


def _sample_data(create: Callable[[], Task]) -> dict[str, str]:
    """Create the task, and return hashes of its data. Raise OperatorError if its splits are known to overlap.

    Parts of an example that differ each time they are read, as after a random augmentation, are left out.
    """
    whole = _WholeData(_create_whole(create))
    if subsets_overlap(whole.dataset("train"), whole.dataset("test")):
        raise OperatorError(f"{OVERLAP}: {OVERLAP_REMEDY}")

    once, again = (whole.sample("train") | whole.sample("test") for _ in range(2))
    return dict(once.items() & again.items())


def _create_whole(create: Callable[[], Task]) -> Task:
    """Create the task with the same seed at all sites, and refuse it if its data can't be replaced."""
    with seeded(_SEED, default_device()):
        task = create()
    if kind_of(task) is TaskKind.WORKER:
        raise OperatorError(f"Murmur can't divide the data of a Flower app, which loads it itself: {_REMEDY}")
    if not hasattr(task, "__dict__") and not is_script(task):
        raise OperatorError(f"Murmur can't divide the data of a task with __slots__: remove them, or {_REMEDY}")
    sharer_of(task)  # it replaces `data` first, and so sees the whole data
    return task


class _WholeData:
    """All of a task's data. Each split is read once, in the same order and with the same seeds at all sites."""

    def __init__(self, task: Task, *, has_own_seeds: bool = True) -> None:
        self._task = task
        self._has_own_seeds = has_own_seeds
        self._read_split = task.data
        self._sources: dict[str, Any] = {}
        self._is_reading = False

    def source(self, *arguments: Any, **options: Any) -> Any:
        """Return what the task's own `data` returns. The task's other methods may call it with any arguments."""
        if self._is_reading or options or len(arguments) != 1:
            return self._read_split(*arguments, **options)

        (split,) = arguments
        if split not in self._sources:
            if split != "train":
                self.source("train")  # reading it may change the task
            self._read(split)
        return self._sources[split]

    def dataset(self, split: str) -> Any:
        """Return a split with access by row number, or None."""
        dataset = self._as_dataset(split)
        if isinstance(dataset, Stream):
            raise OperatorError(f"the task's data({split!r}) is a stream, which Murmur can't divide: {_REMEDY}")
        return dataset

    def is_stream(self, split: str) -> bool:
        return isinstance(self._as_dataset(split), Stream)

    def _as_dataset(self, split: str) -> Any:
        # With `examples`, a stream needs no length.
        whole_task = SimpleNamespace(data=self.source, mixed=getattr(self._task, "mixed", False), examples=lambda _: 1)
        with task_imports(self._task):
            return read(cast(Task, whole_task), split)

    def sample(self, split: str) -> dict[str, str]:
        """Return a split's size, and a hash of each part of some examples: of their inputs, their targets and so on."""
        dataset = self.dataset(split)
        sample = {f"{split} size": str(len(dataset or ()))}
        if dataset:
            rows = torch.cat(spread_rows(dataset, _SAMPLED_ROWS)).tolist()
            with task_imports(self._task):
                by_part = zip(*digests(dataset, rows), strict=False)
            sample |= {f"{split} part {number}": b"".join(hashes).hex() for number, hashes in enumerate(by_part)}
        return sample

    def _read(self, split: str) -> None:
        """Read a split with its own seed. With one seed for all, generated test data would copy the training data."""
        self._is_reading = True
        try:
            with seeded(zlib.crc32(split.encode()), default_device()) if self._has_own_seeds else nullcontext():
                self._sources[split] = self._read_split(split)
        finally:
            self._is_reading = False


class SelectingMethods(ABC):
    """The replacements for a task's methods that return examples, or something for each example."""

    def __init__(self, task: Task, *, has_own_seeds: bool) -> None:
        self._task = task
        self._whole = _WholeData(task, has_own_seeds=has_own_seeds)
        replaced = ("model", "labels", "groups", "omitted")
        self._originals = {name: method for name in replaced if (method := optional(task, name))}
        if task_weights := sampling_weights_of(task):
            self._originals["sampling_weights"] = task_weights

    def methods(self) -> dict[str, Callable[..., Any]]:
        return {name: getattr(self, name) for name in ("data", *self._originals)}

    def model(self) -> Any:
        """Return the task's model. It may depend on the data, for example on its classes, and all sites need one."""
        with self._whole_task():
            return self._originals["model"]()

    def data(self, split: str) -> Any:
        with self._whole_task():
            dataset = self._whole.dataset(split)
        if dataset is None:
            return None

        rows = self._rows(split, dataset)
        if isinstance(dataset, Sets):
            return {name: _subset(part, rows[name]) for name, part in zip(dataset.names, dataset.sets, strict=True)}
        if isinstance(dataset, LoaderRows):
            return dataset.part(rows[""].tolist()).as_loader()
        return _subset(dataset, rows[""])

    def labels(self, split: str) -> Any:
        return self._per_example("labels", split)

    def groups(self, split: str) -> Any:
        return self._per_example("groups", split)

    def omitted(self, *arguments: Any, **options: Any) -> Any:
        with self._whole_task():
            return self._originals["omitted"](*arguments, **options)

    def sampling_weights(self, split: str) -> Any:
        with self._whole_task():
            # Weights that don't fit the whole data could fit a share by accident.
            read_sampling_weights(self._task, self._whole.dataset("train"))
        return self._per_example("sampling_weights", split)

    def _per_example(self, method: str, split: str) -> Any:
        """Return this site's part of what a method of the whole task returns for each example."""
        with self._whole_task(), seeded(_SEED, default_device()):
            dataset = self._whole.dataset(split)
            values = self._originals[method](split)
        if dataset is None or values is None:
            return values

        rows = self._rows(split, dataset)
        if isinstance(values, Mapping):  # by data set
            return {name: _take(values[name], rows[name]) for name in values}
        first_rows = dataset.firsts if isinstance(dataset, Sets) else (0,)
        joined_rows = [first + set_rows for first, set_rows in zip(first_rows, rows.values(), strict=True)]
        return _take(values, np.concatenate(joined_rows))

    @abstractmethod
    def _rows(self, split: str, dataset: Any) -> dict[str, Rows]:
        """Return the rows that stay, as `rows_by_set` does."""

    @contextmanager
    def _whole_task(self) -> Generator[None]:
        """Let the task's methods see all the data inside the block, because one of them may call another."""
        fields = vars(self._task)
        replaced = {name: fields[name] for name in self.methods()}
        fields.update(self._originals, data=self._whole.source)
        try:
            yield
        finally:
            fields.update(replaced)


class _SharedMethods(SelectingMethods):
    def __init__(self, task: Task, share: Share) -> None:
        super().__init__(task, has_own_seeds=True)
        self._share = share

    def omitted(self, *arguments: Any, **options: Any) -> Any:
        """Let only the first site report the omitted examples of the whole data, so that they count once."""
        with self._whole_task():
            if self._share.place and not (arguments or options) and read_omitted(self._task) != Omitted():
                return Omitted().model_dump()
            return self._originals["omitted"](*arguments, **options)

    def _rows(self, split: str, dataset: Any) -> dict[str, Rows]:
        person_of_row = self._people(split, len(dataset))
        people = int(person_of_row.max(initial=-1)) + 1
        if split == "train":
            self._share.require_enough(people)
        return rows_by_set(dataset, self._share.has(people)[person_of_row])

    def _people(self, split: str, examples: int) -> Rows:
        """Return the number of each example's person. Without `groups`, each example is a person."""
        with self._whole_task(), seeded(_SEED, default_device()):
            groups = self._originals["groups"](split) if "groups" in self._originals else None
        if groups is None:
            return np.arange(examples)
        if len(groups) != examples:
            raise OperatorError(f"the task's groups({split!r}) has {len(groups)} entries for {examples} examples")
        names = groups.tolist() if isinstance(groups, Tensor) else groups
        return np.unique([str(name) for name in names], return_inverse=True)[1]


def rows_by_set(dataset: Any, stays: NDArray[np.bool_]) -> dict[str, Rows]:
    """Return the rows that stay in each data set, by its name. A single data set has the name ""."""
    if not isinstance(dataset, Sets):
        return {"": np.flatnonzero(stays)}
    by_set = np.split(stays, dataset.firsts[1:])
    return {name: np.flatnonzero(is_in_set) for name, is_in_set in zip(dataset.names, by_set, strict=True)}


def _subset(dataset: Dataset[Any], rows: Rows) -> Dataset[Any]:
    if type(dataset) is TensorDataset:  # stays one, because code may use its tensors
        share = copy(dataset)  # keeps the names of its columns and classes
        share.tensors = tuple(_take(tensor, rows) for tensor in dataset.tensors)
        return share
    return Subset(dataset, rows.tolist())


def _take(values: Any, rows: Rows) -> Any:
    """Return these rows of a tensor, or of an array, a list or a table's column."""
    if isinstance(values, Tensor):
        return values[torch.from_numpy(rows).to(values.device)]
    if isinstance(values, np.ndarray):
        return values[rows]
    listed = list(values)
    return [listed[row] for row in rows]
