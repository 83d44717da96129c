"""A task with its data sets and its objective, loaded once."""

import copy
from collections.abc import Iterator
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import cached_property
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from murmur.protocol.row_hashes import Rows

from .compute.randomness import RandomState, data_seed, seed_all
from .compute.snapshot import Snapshot
from .compute.undo import State, States, untraced
from .data.batches import load
from .data.collating import collate_for, collates_by_split
from .data.contract_check import check_contract
from .data.loaders import LoaderRows, LoaderSettings, loader_settings
from .data.review import DataReview, review_data
from .data.row_hashes import Workers, hash_dataset
from .data.sampling import Sampler, sampler_for
from .data.sampling_weights import read_sampling_weights
from .data.sources import Sets, Stream, as_tensors, classes, example_count, read, target_of
from .data.state import DataState, data_parts
from .data.validation import read_validation
from .loss.criterion import criterion_of
from .loss.objective import Objective
from .model.dict_inputs import SelectKeys, select_keys
from .model.side_effects import ModelState
from .task.job import Job
from .task.kind import TaskKind, is_script, kind_of
from .task.script_members import collate_of
from .task.task import Task, optional


class LoadedTask:
    """A task with its loaded data; reused for several jobs."""

    def __init__(self, task: Task, device: torch.device, *, client: str = "", enforce: bool = False) -> None:
        """Wrap a task; its data is read on first use.

        Args:
            device: The device for computing. Batches are loaded on the host.
            client: The site's name, from which `data` gets its seed.
            enforce: Refuse data that violates the task's contract.
        """
        self.task = task
        self._device = device
        self._client = client
        self._enforce = enforce
        self._has_criterion = criterion_of(task) is not None
        self._splits: dict[str, Dataset[Any] | None] = {}
        self._data_parts: list[Any] = []
        self._rows: dict[str, Rows] = {}
        self._tried_splits: set[str] = set()  # those in which `data` has looked for further keys
        self._selected_keys: SelectKeys | None = None
        self._classes: Tensor | None = None  # of the training data, if a recipe balances them

    @cached_property
    def objective(self) -> Objective:
        """The objective after the task has read its data, from which it may compute class weights."""
        if self._has_criterion:
            self.read_splits()
        return Objective(self.task)

    def read_splits(self, *, keep_random_state: bool = True) -> None:
        """Read the training and the test data now, unless that fails. A job that needs them then reports the error.

        Args:
            keep_random_state: Restore the global generators. A caller with many clients does so once for all.
        """
        if "test" not in self._splits:
            with untraced(RandomState(self._device)) if keep_random_state else nullcontext(), suppress(Exception):
                self._read("test")

    @cached_property
    def review(self) -> DataReview:
        """The names in the training and test data, and their likely mistakes."""
        train = self._as_read("train")  # first, because its violations of a contract matter most
        test = self._as_read("test")
        with untraced(DataState(self._data_parts)):
            return review_data(self.task, train, test)

    def counts_examples(self, dataset: Dataset[Any]) -> bool:
        """Return whether the loss's denominator is the number of examples in each batch."""
        # With `collate`, which may add rows, the stored targets say nothing about the batches.
        targets = None if collate_of(self.task) else target_of(dataset)
        return self.objective.counts_examples(targets)

    def data(self, split: str) -> Dataset[Any] | None:
        """Return the task's data set for this split, read once, or None if the site has none.

        The training data is always read first, as in a script, because the task may fit its preprocessing to it.

        Raises:
            OperatorError: The task returns something that can't be used as a data set.
            ContractViolated: The contract is enforced, and the data violates it.
        """
        dataset = self._as_read(split)
        if split not in self._tried_splits:
            self._tried_splits.add(split)
            self._splits[split] = self._without_further_keys(dataset)
        return self._splits[split]

    def rows(self, split: str, key: str, expected: Rows | None = None) -> Rows:
        """Return the hashes of a split's rows. A script has its own, because each start of it reads the data again."""
        if is_script(self.task):
            return self.task.hash_rows(split, key, expected)
        if split not in self._rows:
            dataset = self.data(split)
            workers = Workers(self._workers_for(dataset))
            rows = hash_dataset(dataset, example_count(dataset), key, workers=workers, expected=expected)
            self._rows[split] = rows._replace(owners=self._owners(split, rows.examples, key))
        return self._rows[split]

    def held_out_splits(self, *, with_validation: bool) -> list[str]:
        """Return the splits from which metrics may come."""
        if is_script(self.task):
            return self.task.held_out_splits()
        return ["test", "validation"] if with_validation else ["test"]

    def _owners(self, split: str, examples: int, key: str) -> bytes:
        groups = optional(self.task, "groups")
        with untraced(RandomState(self._device)), suppress(Exception):  # it may only know the test data's
            if groups and examples and len(people := groups(split)) == examples:
                names = people.tolist() if isinstance(people, Tensor) else people
                return Rows.of((str(name).encode() for name in names), examples, bytes.fromhex(key)).content
        return b""

    def _workers_for(self, source: Dataset[Any] | None) -> int:
        settings = loader_settings(source) or LoaderSettings()
        return int(getattr(self.task, "workers", 0 if isinstance(source, Stream) else settings.workers))

    def data_if_read(self, split: str) -> Dataset[Any] | None:
        """Return the data set of a split, or None if there is none or it has not been read."""
        return self._splits.get(split)

    def own_data(self, split: str) -> Any:
        """Return a split for the task's own loop: a DataLoader if the task has returned one, or else its data set."""
        dataset = self.data(split)
        settings = loader_settings(dataset)
        if settings is None or not settings.is_loader:
            return dataset
        return dataset.as_loader() if isinstance(dataset, LoaderRows) else settings.original

    def _as_read(self, split: str) -> Dataset[Any] | None:
        """Return a split without reading any of its examples, which may make it load all of them."""
        if split not in self._splits:
            with untraced(RandomState(self._device)):
                self._read(split)
        return self._splits[split]

    def _read(self, split: str) -> None:
        if split != "train" and "train" not in self._splits:
            with suppress(Exception):  # a job that needs the training data reports the error
                self._read("train")

        seed_all(data_seed(self._client, split), self._device)
        dataset = read_validation(self.task, self.data) if split == "validation" else read(self.task, split)
        self._data_parts += data_parts(split, dataset)
        if self._enforce:
            with untraced(DataState(self._data_parts)):
                check_contract(self.task, split, dataset)
        if collates_by_split(self.task) and any(dataset is other for other in self._splits.values()):
            dataset = copy.copy(dataset)  # `split_of` needs a separate object for each split
        self._splits[split] = dataset

    def _without_further_keys(self, dataset: Any) -> Any:
        """Return the data set, with a collate function if its dicts have keys that the model can't take."""
        if dataset is None or isinstance(dataset, Sets | Stream) or as_tensors(dataset) or not example_count(dataset):
            return dataset
        if kind_of(self.task) is not TaskKind.PLAIN or collate_for(self.task, "train", dataset):
            return dataset

        # An example that can't be read is reported where it is needed.
        with untraced(States(RandomState(self._device), DataState(self._data_parts))), suppress(Exception):
            self._selected_keys = self._selected_keys or select_keys(self.task, dataset[0])
        if self._selected_keys is None:
            return dataset
        settings = replace(loader_settings(dataset) or LoaderSettings(is_loader=False), collate=self._selected_keys)
        return LoaderRows(dataset, range(len(dataset)), settings)

    def state(self, module: nn.Module | None = None, *, evaluation: bool = False) -> State:
        """Return all that passes over examples can change at a site, for `untraced`.

        That is the state of the loss and `collate`, of the data sets, of the global random generators, and of a whole
        model, if one is given. `evaluation` is as for `ModelState`.
        """
        loss = Snapshot(self.objective.mutable_parts())  # first, because the objective may read the data
        states: list[State] = [RandomState(self._device), DataState(self._data_parts), loss]
        if module is not None:
            states.insert(0, ModelState(module, evaluation=evaluation))
        return States(*states)

    @cached_property
    def sampling_weights(self) -> Tensor | None:
        """The weight with which each training example is drawn, or None if all are drawn alike."""
        dataset = self.data("train")
        with untraced(DataState(self._data_parts)):
            return read_sampling_weights(self.task, dataset) if dataset is not None else None

    def split_of(self, dataset: Dataset[Any]) -> str:
        """Return the held-out split that `data` returned this data set for, or else "train"."""
        held_out = (split for split, known in self._splits.items() if known is dataset and split != "train")
        return next(held_out, "train")

    def sampler_for(self, job: Job, dataset: Dataset[Any]) -> Sampler:
        """Return the job's sampler for the training data. Raises OperatorError if data and settings do not fit."""
        if job.train.balanced and self._classes is None:
            with untraced(DataState(self._data_parts)):
                self._classes = classes(self.task, "train", dataset)
        return sampler_for(job, dataset, self._classes if job.train.balanced else None, self.sampling_weights)

    def batches(
        self, dataset: Dataset[Any], micro_batch_rows: Iterator[Tensor], seed: int = 0, *, ragged: bool = False
    ) -> Iterator[Any]:
        """Yield (input, target) for each tensor of row numbers, on the host, with the task's loader settings.

        With `ragged`, yield a list of such pairs instead: one, or one for each example if their shapes differ.
        """
        split = self.split_of(dataset)
        source = self._splits.get(split)  # `dataset` may be some copies of its examples, or a stream's reader
        return load(
            dataset,
            micro_batch_rows,
            collate=collate_for(self.task, split, source),
            workers=self._workers_for(source),
            seed=seed,
            new_draws=split == "train",
            ragged=ragged,
            pin=self._device.type == "cuda",
        )
