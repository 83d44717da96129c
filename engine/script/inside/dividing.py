"""Gives a script one site's share of its training data, for `murmur up --sites` and `murmur simulate`.

A real site's share is all of its data, except for the few rows that it may leave out.

A script names its training data only when its loop starts. By then, it may have made a schedule from the length of its
loader. So its first shuffled loader gets the share as soon as it exists. If other loaders or tensors turn out to be for
training, the script is started again with that knowledge. Other data, such as a test set, stays whole.
"""

import sys
from collections.abc import Callable, Mapping, Sequence, Sized
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from types import FrameType
from typing import Any, cast
from weakref import WeakValueDictionary

import numpy as np
from torch import Tensor
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    Dataset,
    DistributedSampler,
    RandomSampler,
    SequentialSampler,
    Subset,
    TensorDataset,
)

from murmur.protocol.errors import OperatorError
from murmur.protocol.partitions import RANDOM

from ...data.sources import is_map_style
from ...task.check_result import yellow
from ...task_share import Rows, Share
from ..host import Loop
from ..link import Command
from .early_tensors import TensorVariables, Variable, has_checksum, variables_of
from .first_use import before_first_use
from .long_loaders import has_opacus
from .own_loaders import divide_batches, is_own_loader
from .partitions import partition_of
from .patches import Patch
from .row_variables import RowVariables
from .share_samplers import ShareBatchSampler, ShareSampler
from .training_data import dataset_of, drawn_rows, is_table, is_tokens, parts_of

NOT_DIVIDED = yellow(
    "data",
    "Murmur can't divide this script's training data, so every site trains on all of it",
    "give murmur.epochs a DataLoader or a data set with an index, or all tensors as a tuple, such as (inputs, targets)",
)

ONLY_AT_RANDOM = "a partition needs a DataLoader, a data set with an index, or tensors with labels: leave it out"


@dataclass(frozen=True, kw_only=True, slots=True)
class Plan:
    """Where a script has its training data.

    Attributes:
        loaders: Their numbers in the order of creation, and whether their data set itself can be shortened.
        tensors: The variables with its tensors, if it has no loader.
        is_text: Whether its one tensor has tokens, whose order matters.
    """

    loaders: Mapping[int, bool] = field(default_factory=dict[int, bool])
    tensors: TensorVariables | None = None
    is_text: bool = False

    def as_tuple(self) -> tuple[Any, ...]:
        return dict(self.loaders), self.tensors, self.is_text

    @staticmethod
    def from_tuple(fields: tuple[Any, ...]) -> Plan:
        loaders, tensors, is_text = fields
        if tensors is not None:
            file, variables = tensors
            tensors = TensorVariables(file, tuple(Variable(*variable) for variable in variables))
        return Plan(loaders=loaders, tensors=tensors, is_text=is_text)


class Dividing:
    """Divides the training data of one start of a script."""

    def __init__(self, command: Command, stack: ExitStack, take_share: Callable[[], Share]) -> None:
        """Look for the planned loaders and tensors until `stack` closes. Without a plan, guess one.

        `take_share` is called as late as possible, because all sites have the same start until then.
        """
        self.plan = Plan() if command.plan is None else Plan.from_tuple(command.plan)
        self._must_guess = command.plan is None
        self._share = command.share  # without its final place
        self._take_share = take_share
        self._may_wait = command.shared_start is not None and not command.divides_at_once
        self._until_loop = stack
        self._rows_by_site: dict[tuple[int, tuple[int, ...]], list[Rows]] = {}
        self._left_out = command.left_out.get("train", ())
        self._loaders = WeakValueDictionary[int, DataLoader[Any]]()
        self._replaced_loaders: list[DataLoader[Any]] = []  # Opacus plans with the length of one that it drops
        self._created_loaders = 0
        self._shortened: list[Any] = []
        self._found_shapes: list[tuple[int, ...]] = []

        stack.enter_context(Patch.NEW_LOADER.replaced_by(self._create_loader))
        if self.plan.tensors is not None:
            self.plan.tensors.watch(on_complete=self._shorten_variables)
            stack.callback(sys.settrace, None)

    def plan_for(self, loop: Loop) -> Plan:
        """Return the plan with which the script should have been started, now that it has named its data."""
        parts = parts_of(loop.data)
        if all(map(has_checksum, parts)) and _is_complete(loop):
            tensors = None if self._were_found(parts) else TensorVariables.of(parts, loop.frame)
            return Plan(tensors=tensors or self.plan.tensors, is_text=is_tokens(loop.data))

        loaders: dict[int, bool] = {}
        for part in parts:
            loaders |= self._plan_loaders(part)
        return Plan(loaders=loaders)

    def divide_rest(self, loop: Loop) -> bool:
        """Divide the parts that the plan has not covered. Return False if the data stays whole."""
        if is_own_loader(loop.data):
            return self._share is not None and divide_batches(loop.data, self._random_share())
        if self._were_found(parts_of(loop.data)):
            return True
        planned = [loader.dataset for number, loader in self._loaders.items() if number in self.plan.loaders]
        datasets = map(dataset_of, parts_of(loop.data))
        rest = [dataset for dataset in datasets if not any(dataset is other for other in planned)]
        if rest and not (_is_complete(loop) and all(map(_can_shorten, rest))):
            return False
        if self._share is None and not all(_is_in_use(dataset, loop) for dataset in rest):
            return False
        self._shorten_together(rest)
        return True

    def _plan_loaders(self, part: Any) -> dict[int, bool]:
        dataset = dataset_of(part)
        if not is_map_style(dataset):
            return {}
        loaders = {number: loader for number, loader in self._loaders.items() if loader.dataset is dataset}
        if _can_shorten(dataset) and all(map(_follows_length, loaders.values())):
            return dict.fromkeys(loaders, True)

        if isinstance(part, DataLoader):  # another sampler may draw the test rows of the same data set
            sampler = _innermost_sampler(part)
            loaders = {number: loader for number, loader in loaders.items() if _innermost_sampler(loader) is sampler}
        return dict.fromkeys(loaders, False)

    def _create_loader(self, initialize: Any, loader: DataLoader[Any], *arguments: Any, **options: Any) -> None:
        initialize(loader, *arguments, **options)
        number = self._created_loaders
        self._created_loaders += 1
        self._loaders[number] = loader
        if has_opacus():
            self._replaced_loaders.append(loader)
        dataset: Any = loader.dataset
        if self._must_guess and _is_shuffled(loader) and _can_shorten(dataset):
            self._must_guess = False
            self.plan = Plan(loaders={number: True})
        if number not in self.plan.loaders or not is_map_style(dataset):
            return

        if not (self.plan.loaders[number] and _can_shorten(dataset)):
            _restrict_sampler(loader, frozenset(self._kept_rows(drawn_rows(loader), [dataset])))
        elif self._may_wait and _is_dataset(dataset) and type(_innermost_sampler(loader)) is RandomSampler:
            self._shorten_at_first_use(dataset)
        else:
            self._shorten(dataset)
            _recount(loader)

    def _shorten_at_first_use(self, dataset: Any) -> None:
        """Let the clients of a simulation share more of their start, such as loading the test data and the model."""
        self._may_wait = False
        self._rows_of_sites(range(len(dataset)), [dataset], len(dataset))
        self._until_loop.callback(before_first_use(dataset, partial(self._shorten, dataset)))

    def _shorten_variables(self, parts: list[Any], frame: FrameType) -> None:
        if all(isinstance(part, Tensor) for part in parts):
            self._shorten_together(parts)
        else:  # NumPy can't do that in place, so the variables get new arrays
            length = len(parts[0])
            places = _without(range(length), self._kept_rows(range(length), parts))
            shortened = RowVariables(frame).shorten(length, places, data=parts)
            parts = [shortened.get(id(part), part) for part in parts]
        self._found_shapes = [part.shape for part in parts]

    def _were_found(self, parts: list[Any]) -> bool:
        """Return whether these are the planned variables, or later copies such as `x.to(device)`."""
        return all(map(is_table, parts)) and [part.shape for part in parts] == self._found_shapes

    def _shorten_together(self, datasets: list[Any]) -> None:
        if self._share and self.plan.is_text and not self._is_shortened(datasets[0]):
            (tokens,) = datasets
            time_axis = tokens.shape.index(max(tokens.shape))
            tokens.data = tokens.tensor_split(self._share.sites, time_axis)[self._random_share().place].contiguous()
            self._shortened.append(tokens)
        for dataset in datasets:
            self._shorten(dataset, datasets)

    def _shorten(self, dataset: Any, parts: Sequence[Any] = ()) -> None:
        if not self._is_shortened(dataset):
            self._shortened.append(dataset)
            _select_rows(dataset, self._kept_rows(range(len(dataset)), parts or [dataset], len(dataset)))

    def _kept_rows(self, drawn: Sequence[int], parts: Sequence[Any], length: int = 0) -> list[int]:
        """Return those of the drawn rows that the site trains on, in their order.

        `parts` is a data set, or tensors with the same rows. Some may no longer have their whole `length`.
        """
        length = length or len(parts[0])
        if self._share is None:
            return _without(drawn, self._left_out)
        rows_by_site = self._rows_of_sites(drawn, parts, length)
        return _without(rows_by_site[self._take_share().place].tolist(), self._left_out)

    def _rows_of_sites(self, drawn: Sequence[int], parts: Sequence[Any], length: int) -> list[Rows]:
        assert self._share is not None, "a real site has all rows"
        self._share.require_enough(length)
        key = (length, tuple(drawn))
        if key not in self._rows_by_site:
            self._rows_by_site[key] = _divide(np.unique(drawn), parts, length, self._share)
        return self._rows_by_site[key]

    def _random_share(self) -> Share:
        """Return the site's share of data that has no rows with labels."""
        self.require_random()
        return self._take_share()

    def require_random(self) -> None:
        if self._share and self._share.partitioning != RANDOM:
            raise OperatorError(ONLY_AT_RANDOM).without_data()

    def has_divided(self, dataset: Any) -> bool:
        planned = (loader.dataset for number, loader in self._loaders.items() if number in self.plan.loaders)
        return any(dataset is other for other in (*self._shortened, *planned))

    def _is_shortened(self, dataset: Any) -> bool:
        return any(dataset is other for other in self._shortened)


def shorten_loaders(part: Any, loaders: Sequence[DataLoader[Any]], places: Sequence[int]) -> None:
    """Take rows out of a loader or a data set, if that is possible. Further `loaders` may read the same data set."""
    dataset = dataset_of(part)
    if not is_map_style(dataset):
        return
    readers = [loader for loader in (*loaders, part) if isinstance(loader, DataLoader) and loader.dataset is dataset]
    if _can_shorten(dataset) and all(map(_follows_length, readers)):
        rows = _without(range(len(dataset)), places)
        columns = _columns_of(dataset)
        original_class = type(dataset)
        _select_rows(dataset, rows)
        if type(dataset) is not original_class:  # a script may compare its predictions with `dataset.targets`
            for name, column in columns.items():
                selected = [column[row] for row in rows] if type(column) is list else column[rows]
                setattr(type(dataset), name, property(lambda _, selected=selected: selected))
        for loader in readers:
            _recount(loader)
    elif isinstance(part, DataLoader):
        _restrict_sampler(part, frozenset(_without(drawn_rows(part), places)))


def _divide(rows: Rows, parts: Sequence[Any], length: int, share: Share) -> list[Rows]:
    """Return those of the rows that each site gets."""
    if share.partitioning != RANDOM:
        return [rows[places] for places in partition_of(parts, rows, share.sites, share.partitioning)]
    places = share.places_of(length)[rows]
    return np.split(rows[places.argsort(stable=True)], np.bincount(places, minlength=share.sites).cumsum()[:-1])


def _columns_of(dataset: Any) -> dict[str, Any]:
    """Return the attributes that have a value for each row."""
    attributes = getattr(dataset, "__dict__", {}).items()
    columns = {name: value for name, value in attributes if type(value) is list or is_table(value)}
    return {name: column for name, column in columns.items() if len(column) == len(dataset)}


def _without(rows: Sequence[int], places: Sequence[int]) -> list[int]:
    left_out = {*places}  # a guessed loader may have fewer rows
    return [row for place, row in enumerate(rows) if place not in left_out]


def _is_complete(loop: Loop) -> bool:
    """Return False for a single tensor or list that may belong to others, such as labels, which would not match."""
    data = loop.data
    if is_tokens(data) and data.ndim == 2 and loop.frame is not None:  # or the rows of a table
        arrays = (value for value in variables_of(loop.frame).values() if issubclass(type(value), Tensor | np.ndarray))
        return not any(array is not data and array.shape[:1] == data.shape[:1] for array in arrays)
    return isinstance(data, tuple | Mapping) or _is_dataset(data) or is_tokens(data)


def _is_in_use(dataset: Any, loop: Loop) -> bool:
    """Return False for a copy that only the call of `epochs` has, such as `x[train]`."""
    if loop.frame is None:
        return True
    values = (*variables_of(loop.frame).values(), *(part for part in parts_of(loop.data) if part is not dataset))
    holders = (inner for value in values for inner in (value if type(value) is tuple else (value,)))
    return any(
        holder is dataset or (issubclass(type(holder), DataLoader) and holder.dataset is dataset) for holder in holders
    )


def _is_dataset(value: Any) -> bool:
    return isinstance(value, Dataset) or _is_of_hugging_face(value)


def _is_of_hugging_face(dataset: Any) -> bool:
    return any(base.__module__ == "datasets.arrow_dataset" for base in type(dataset).__mro__)


def _can_shorten(dataset: Any) -> bool:
    return is_map_style(dataset) and (isinstance(dataset, Tensor | list) or _is_dataset(dataset))


def _select_rows(dataset: Any, rows: list[int]) -> None:
    """Leave only these rows in a data set. It changes in place, because the script's variables refer to it."""
    if isinstance(dataset, Tensor):
        dataset.data = dataset.data[rows]
    elif isinstance(dataset, list):
        dataset[:] = [dataset[row] for row in rows]
    elif type(dataset) is TensorDataset:
        dataset.tensors = tuple(tensor[rows] for tensor in dataset.tensors)
    elif type(dataset) is Subset:
        dataset.indices = [dataset.indices[row] for row in rows]
    elif _is_of_hugging_face(dataset):
        selected = dataset.select(rows, keep_in_memory=True)  # it deletes its attributes when it is freed
        vars(dataset).update(vars(selected))
    else:
        dataset.__class__ = _class_for_rows(dataset, rows)
    assert len(dataset) == len(rows), "or every site would train on all rows"


def _class_for_rows(dataset: Any, rows: Sequence[int]) -> type:
    """Return a subclass for a data set, with which it keeps its attributes and has only these rows."""
    original_class = type(dataset)
    whole = object.__new__(original_class)
    whole.__dict__ = vars(dataset)  # the same dict, because the script may still change a transform
    row_at = np.array(rows)

    members: dict[str, Any] = {
        "__len__": lambda _: len(row_at),
        "__getitem__": lambda _, index: whole[row_at[index].tolist()],
        "__reduce_ex__": lambda *_: (Subset, (whole, rows)),  # for workers that are not forked
    }
    if getattr(whole, "__getitems__", None):
        members["__getitems__"] = lambda _, indices: whole.__getitems__(row_at[indices].tolist())
    return type(original_class.__name__, (original_class,), members)


def _innermost_sampler(loader: DataLoader[Any]) -> Any:
    """Return the sampler within the wrappers of torch, Accelerate and Murmur, which batch and divide its draws."""
    sampler: Any = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
    while True:
        if type(sampler) is BatchSampler:
            sampler = sampler.sampler
        elif type(sampler).__name__ == "BatchSamplerShard":
            sampler = sampler.batch_sampler
        elif isinstance(sampler, ShareSampler):
            sampler = sampler.whole
        else:
            return sampler


def _follows_length(loader: DataLoader[Any]) -> bool:
    """Return whether a loader's sampler knows no more of the data set than its length."""
    sampler = _innermost_sampler(loader)
    dataset: Any = loader.dataset
    if isinstance(sampler, SequentialSampler | RandomSampler):  # Accelerate has a subclass
        return sampler.data_source is dataset
    return _is_poisson(sampler) or (type(sampler) is DistributedSampler and sampler.dataset is dataset)


def _is_poisson(sampler: Any) -> bool:
    return type(sampler).__name__ == "UniformWithReplacementSampler"  # of Opacus


def _is_shuffled(loader: DataLoader[Any]) -> bool:
    return _follows_length(loader) and not isinstance(_innermost_sampler(loader), SequentialSampler)


def _recount(loader: DataLoader[Any]) -> None:
    sampler = _innermost_sampler(loader)
    if _is_poisson(sampler):
        sampler.num_samples = len(cast(Sized, loader.dataset))
    if type(sampler) is DistributedSampler:  # it has stored the length
        settings = (sampler.num_replicas, sampler.rank, sampler.shuffle, sampler.seed, sampler.drop_last)
        sampler.__init__(sampler.dataset, *settings)


def _restrict_sampler(loader: DataLoader[Any], rows: frozenset[int]) -> None:
    fields = vars(loader)  # a loader refuses assignments to its samplers
    batch_sampler = loader.batch_sampler
    if batch_sampler is None:
        fields["sampler"] = ShareSampler(loader.sampler, rows)
    elif type(batch_sampler) is BatchSampler:
        fields["sampler"] = batch_sampler.sampler = ShareSampler(batch_sampler.sampler, rows)
    else:
        fields["batch_sampler"] = ShareBatchSampler(batch_sampler, rows)
