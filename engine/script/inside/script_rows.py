"""Finds the data on which a script trains and measures, hashes it, and leaves out rows that its site has chosen.

`dividing.py` shortens the training data earlier, if it can, because the script may plan with its length.
"""

from collections.abc import Callable, Iterator, Sequence, Sized
from contextlib import suppress
from dataclasses import replace
from typing import Any

import numpy as np
from torch import Tensor, nn
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.utils.data import DataLoader, StackDataset, TensorDataset

from murmur.protocol.errors import OperatorError
from murmur.protocol.row_hashes import TEST, TRAIN, UNKNOWN, Rows

from ...compute.raw_bytes import have_same_bytes
from ...compute.snapshot import is_torch_or_python
from ...compute.trees import leaves_of, tensors_of
from ...data.digests import digests
from ...data.row_hashes import NO_WORKERS, Workers, hash_dataset
from ...data.sources import is_map_style
from .dividing import shorten_loaders
from .execution import Execution
from .own_loaders import is_own_loader
from .patches import Patch
from .repeated_means import may_be_of_training
from .row_variables import RowVariables, is_row_numbers
from .share_samplers import ShareSampler
from .training_data import (
    as_dataset,
    as_tensor,
    count_examples,
    dataset_of,
    drawn_rows,
    has_examples,
    is_table,
    parts_of,
)


class ScriptRows:
    """The splits of a script that has reached its loop.

    Its test data is what it has named as `test`. If it measures by itself, each further DataLoader is a split too.
    So are the variables with as many rows as its `evaluate` gives to the model, if no loader has that number.
    """

    def __init__(self, script: Execution, evaluate: Callable[[], object] | None) -> None:
        """`evaluate` runs the script's function for that, if it has one that may be watched."""
        self._script = script
        self._evaluate = evaluate
        self._variables = RowVariables(script.loop.frame)
        self._held_out: dict[str, Any] | None = None
        self._rows: dict[str, Rows] = {}
        self._own_counts: dict[int, int] = {}

    def leave_out_rest_of_training(self, *, is_divided: bool) -> None:
        """Shorten the training data's further arrays, and that data itself if it is in arrays of NumPy."""
        script = self._script
        places = script.command.left_out.get(TRAIN)
        parts = parts_of(script.loop.data)
        if not places or not isinstance(dataset_of(parts[0]), Sized):
            return

        if is_divided:
            self._shorten_companions(parts[0], places)
        elif all(map(is_table, parts)) and all(map(self._variables.has, parts)):
            shortened = self._variables.shorten(len(parts[0]), places, data=parts)
            self._shorten_copies(len(parts[0]), places)
            script.loop = replace(script.loop, data=tuple(shortened.get(id(part), part) for part in parts))
        else:
            return
        remaining = self._count(script.loop.data)
        self._variables.recount(remaining + len(places), remaining)

    def leave_out_held_out(self) -> None:
        """Shorten each split. One that the script might then misread keeps its size, so its site sends no metrics."""
        script = self._script
        left_out = {split: places for split, places in script.command.left_out.items() if split != TRAIN}
        if not left_out:
            return
        sizes = {split: self._count(data) for split, data in self.held_out().items()}
        all_sizes = [*sizes.values(), self._count(script.loop.data)]

        for split in filter(sizes.__contains__, left_out):
            size = sizes[split]
            has_unclear_arrays = all_sizes.count(size) > 1 and self._variables.with_rows(size)
            if self._measures_itself and (has_unclear_arrays or self._variables.may_refer_to(size)):
                continue
            self._leave_out(split, left_out[split])
            if self._measures_itself and (self._variables.with_rows(size) or self._evaluation_fails()):
                self.held_out()[split] = size

    @property
    def _measures_itself(self) -> bool:
        return self._script.loop.evaluate is not None or bool(self._script.source.reported_names)

    def _evaluation_fails(self) -> bool:
        try:
            if self._evaluate is not None:
                self._evaluate()
        except Exception:
            return True
        return False

    def held_out(self) -> dict[str, Any]:
        """Return the data of each split other than the training data."""
        if self._held_out is None:
            found = enumerate(self._find_held_out(), 1)
            self._held_out = {TEST if number == 1 else f"{TEST} {number}": data for number, data in found}
        return self._held_out

    def splits(self) -> list[str]:
        """Return the splits besides the training data. One is `UNKNOWN` if the script uses further rows."""
        script = self._script
        names = script.source.reported_names
        measures = script.loop.evaluate is not None or not all(map(may_be_of_training, names))
        has_further_parts = len(_joint_parts(script.loop.data)) < len(parts_of(script.loop.data))
        has_unknown_rows = (
            has_further_parts or _has_own_selection(parts_of(script.loop.data)[0]) or (measures and not self.held_out())
        )
        return [*self.held_out(), *([UNKNOWN] if has_unknown_rows else [])]

    def rows(self, split: str, key: str, expected: Rows | None) -> Rows:
        if split not in self._rows:
            data = self._script.loop.data if split == TRAIN else self.held_out().get(split)
            with self._script.long_loaders.unchanged():
                with_labels = data
                with suppress(Exception):  # an array of texts, or an example that can't be read
                    with_labels = self._with_labels(data)
                self._rows[split] = hash_rows(with_labels, self._count(data), key, expected)
        return self._rows[split]

    def _with_labels(self, data: Any) -> Any:
        """Add the further arrays of this length to data that may lack its labels.

        That is data whose examples have a single value, and test data that the script measures itself.
        """
        loop = self._script.loop
        parts = parts_of(data)
        dataset = dataset_of(parts[0])
        rows = self._count(data)
        is_named = data is loop.data or data is loop.test
        if (len(parts) > 1 and is_named) or not is_map_style(dataset) or len(dataset) != rows or not rows:
            return data
        if isinstance(parts[0], DataLoader) and len(drawn_rows(parts[0])) != rows:
            return data

        tables = [as_tensor(part) for part in parts if is_table(part)]
        further = [*map(as_tensor, self._variables.numbers_with_rows(rows))]
        further = [array for array in further if not any(have_same_bytes(array, table) for table in tables)]
        if further and tables:
            return (*parts, *further)
        if further and ((self._measures_itself and data is not loop.data) or len(digests(dataset, [0])[0]) == 1):
            return parts[0], TensorDataset(*further)
        return data

    def _find_held_out(self) -> Iterator[Any]:
        script = self._script
        loop = script.loop
        named = parts_of(loop.test) if loop.test is not None else []
        has_stream = not all(map(self._count, named))
        named = [part for part in named if self._count(part)]
        yield from [loop.test] if named and all(map(is_table, named)) else named
        is_trainer = loop.frame is None
        is_complete = (is_trainer and named) or not self._measures_itself
        if is_complete and not has_stream:
            return

        known = [*parts_of(loop.data), *named]
        for loader in script.long_loaders.early_loaders():
            is_copy = is_trainer and has_examples(loader, self._count(loop.data))  # as without its unused columns
            if is_map_style(loader.dataset) and not is_copy and not any(_has_same_rows(loader, part) for part in known):
                known.append(loader)
                yield loader

        has_read_loader = False

        def load(next_batch: Callable[[object], object], batches: object) -> object:
            nonlocal has_read_loader
            has_read_loader = True
            return next_batch(batches)

        with Patch.NEXT_BATCH.replaced_by(load):
            rows = self._count_evaluated_rows()
        measured = known[len(parts_of(loop.data)) :] if has_read_loader else named
        sizes = [*map(self._count, measured)]
        processes = script.torchrun.training_ranks.world  # each may measure a part
        if not rows or rows in sizes or any(abs(rows * processes - size) < processes for size in sizes):
            return
        rests = (rows, rows - sum(sizes), *(rows - size for size in sizes))  # besides loaders that it measures too
        in_variables = (self._variables.data_with_rows(rest) for rest in rests if rest > 0)
        if not has_stream and (data := next(filter(None, in_variables), None)):
            yield data
        elif has_stream or all(rows < size for size in sizes):  # more may be patches, or several loaders
            yield rows

    def _count_evaluated_rows(self) -> int:
        """Return how many rows `evaluate` gives to the model, or 0 if that is unknown or they are the training rows."""
        if self._evaluate is None:
            return 0
        layers = {*self._script.model.modules()}
        rows: dict[nn.Module, int] = {}  # the first is the outermost

        def count(layer: nn.Module, inputs: Any) -> None:
            given = next(iter(tensors_of(inputs)), None)
            if layer in layers and given is not None and given.ndim:
                rows[layer] = rows.get(layer, 0) + len(given)

        with register_module_forward_pre_hook(count), suppress(Exception):  # its first measurement reports that
            self._evaluate()
        evaluated = next(iter(rows.values()), 0)
        return 0 if evaluated == self._count(self._script.loop.data) else evaluated

    def _leave_out(self, split: str, places: Sequence[int]) -> None:
        script = self._script
        data = self.held_out()[split]
        parts = parts_of(data)
        if isinstance(data, int):  # they were only counted
            return
        if not all(map(is_table, parts)):
            shorten_loaders(parts[0], script.long_loaders.early_loaders(), places)
            self._shorten_companions(parts[0], places)
            return

        rows = np.delete(np.arange(len(parts[0])), places)
        if self._measures_itself:
            if not all(map(self._variables.has, parts)):
                return
            evaluated = self._count_evaluated_rows()
            self._variables.shorten(len(parts[0]), places, data=parts)
            if evaluated and not 0 < self._count_evaluated_rows() < evaluated:  # it has kept the whole arrays
                return
        self.held_out()[split] = shortened = tuple(part[rows] for part in parts)
        if data is script.loop.test:
            script.loop = replace(script.loop, test=shortened)

    def _shorten_companions(self, part: Any, places: Sequence[int]) -> None:
        """Shorten the arrays that go with a shortened data set, unless its examples refer to them by their row."""
        dataset = dataset_of(part)
        if not is_map_style(dataset) or len(dataset) != self._count(part) or not len(dataset):
            return
        length = len(dataset) + len(places)
        script = self._script
        loaders = script.long_loaders.early_loaders()
        others = [script.loop.data, script.loop.test, *([] if is_table(dataset) else loaders)]
        if any(self._count(other) == length for other in others):
            return
        if is_table(dataset):
            self._variables.shorten(length, places)
            self._shorten_copies(length, places)
            return

        last_row = int(np.delete(np.arange(length), places)[-1])
        if any(_is_number(value, last_row) for value in leaves_of(dataset[len(dataset) - 1])):
            return
        last_example = digests(dataset, [len(dataset) - 1])
        with self._variables.shortened_unless(lambda: digests(dataset, [len(dataset) - 1]) != last_example):
            self._variables.shorten(length, places)

    def _shorten_copies(self, length: int, places: Sequence[int]) -> None:
        """Shorten the data sets and loaders of this length, which a script may have made from its arrays."""
        loaders = self._script.long_loaders.early_loaders()
        for copy in (*self._variables.datasets_with_rows(length), *loaders):
            if self._count(copy) == length:
                shorten_loaders(copy, loaders, places)

    def _count(self, data: Any) -> int:
        """Count a loader of the script's own class only once, because that takes a pass."""
        if not is_own_loader(data):
            return _count(data)
        if id(data) not in self._own_counts:
            self._own_counts[id(data)] = _count(data)
        return self._own_counts[id(data)]


def hash_rows(data: Any, examples: int, key: str, expected: Rows | None = None) -> Rows:
    """Return the rows of data that a script has named. Several loaders with as many rows are read side by side."""
    if data is None or isinstance(data, int):
        return Rows(examples)
    parts = _joint_parts(data)
    if isinstance(parts[0], DataLoader) and is_row_numbers(parts[0].dataset):  # the script looks up the rows itself
        return Rows(examples)
    workers = Workers(parts[0].num_workers, parts[0].worker_init_fn) if isinstance(parts[0], DataLoader) else NO_WORKERS
    with suppress(TypeError):  # an array of texts
        datasets = [as_dataset(data)] if len(parts) == 1 or all(map(is_table, parts)) else [*map(as_dataset, parts)]
        dataset = datasets[0] if len(datasets) == 1 else StackDataset(*datasets)
        return hash_dataset(dataset, examples, key, workers=workers, expected=expected)
    return Rows(examples)


def _joint_parts(data: Any) -> list[Any]:
    """Return the first part of some data, and the others if all have as many rows."""
    parts = parts_of(data)
    if len(parts) == 1:
        return parts
    sizes = {len(part) if is_table(part) else _count(part) for part in parts}
    return parts if len(sizes) == 1 else parts[:1]


def _count(data: Any) -> int:
    if data is None:
        return 0
    with suppress(OperatorError):  # a stream without a length
        return count_examples(data)
    return 0


def _has_own_selection(loader: Any) -> bool:
    """Return whether a sampler of the script's own class draws only some rows, and Murmur doesn't know which."""
    if (
        not isinstance(loader, DataLoader)
        or not is_map_style(loader.dataset)
        or isinstance(loader.sampler, ShareSampler)
    ):
        return False
    sampler: object = loader.sampler
    return (
        isinstance(sampler, Sized) and not is_torch_or_python(type(sampler)) and len(sampler) < len(drawn_rows(loader))
    )


def _has_same_rows(loader: DataLoader[Any], part: Any) -> bool:
    if loader.dataset is not dataset_of(part):
        return False
    return not isinstance(part, DataLoader) or [*drawn_rows(loader)] == [*drawn_rows(part)]


def _is_number(value: Any, number: int) -> bool:
    is_scalar = isinstance(value, int | np.integer) or (isinstance(value, Tensor) and value.numel() == 1)
    return is_scalar and bool(value == number)
