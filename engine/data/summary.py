"""Summarizes a site's data: shapes, dtypes, labels and invalid numbers, without revealing values."""

import math
from collections import Counter
from collections.abc import Generator, Mapping, Sequence
from dataclasses import dataclass, field
from time import monotonic
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Dataset, Subset, TensorDataset

from murmur.protocol.data_names import NAME_KINDS, plain_spelling
from murmur.protocol.errors import OperatorError

from ..compute.devices import CPU, move
from ..compute.trees import clone_tensors, select_rows
from ..task.contract import Contract, Shape
from .batches import load
from .collating import Collate
from .examples import as_pair, rows_in
from .loaders import LoaderRows, loader_settings
from .names import first_difference, name_lists

MANY_LABELS = 100  # more different integers are considered quantities, which must not be shown
LISTED_ROWS = 5  # number of examples that are listed
LOOK_S = 20.0  # time limit per split if examples are loaded one by one


class Kind(NamedTuple):
    """The type of one part of an input or target. `path` locates it in nested dicts and tuples."""

    path: str
    dtype: str
    shape: tuple[int, ...]


@dataclass
class Side:
    """The inputs, or the targets, of the inspected examples.

    Attributes:
        kinds: How many examples have a part of each kind.
        not_finite: The row numbers of examples with NaN or infinity.
        labels: The different values, or None if they are not labels.
        words: Whether any value is a string.
    """

    kinds: Counter[Kind] = field(default_factory=Counter)
    not_finite: list[int] = field(default_factory=list[int])
    labels: set[Any] | None = field(default_factory=set[Any])
    words: bool = False

    @property
    def is_ragged(self) -> bool:
        """Whether the same part has different shapes in different examples."""
        paths = {kind.path for kind in self.kinds}
        paths_with_shapes = {(kind.path, kind.shape) for kind in self.kinds}
        return len(paths_with_shapes) > len(paths)

    def describe(self) -> str:
        """Return the dtype and shape of each part, for example float32[8]."""
        if len(self.kinds) > 4:
            return f"{len(self.kinds)} different shapes"
        parts = (f"{path}{dtype}[{', '.join(map(str, shape))}]" for path, dtype, shape in sorted(self.kinds))
        return ", ".join(parts) or "nothing"


@dataclass
class Contents:
    """A split with `seen` inspected examples, evenly distributed over all `examples`."""

    examples: int
    indices: list[int] = field(default_factory=list[int])
    inputs: Side = field(default_factory=Side)
    targets: Side = field(default_factory=Side)
    violations: dict[str, list[int]] = field(default_factory=dict[str, list[int]])
    """Violated rules of the contract with the examples; no examples if the rule is about the whole split."""

    @property
    def seen(self) -> int:
        return len(self.indices)


def inspect_examples(
    dataset: Dataset[Any], limit: int, contract: Contract | None, collate: Collate | None = None
) -> Contents:
    """Summarize up to `limit` examples, or all of a data set made of tensors, and compare them with a contract.

    Examples that have no input and target of their own are summarized as the task's `collate` returns them.
    """
    examples: int = len(dataset)  # pyright: ignore[reportArgumentType]: data() has checked it
    contents = Contents(examples)

    if contract:
        contents.violations |= {rule: [] for rule in _name_violations(dataset, contract)}

    for indices, inputs, target in _read_batches(dataset, examples, limit, collate):
        contents.indices += indices
        _summarize_batch(contents.inputs, indices, inputs, labels=False)
        _summarize_batch(contents.targets, indices, target, labels=True)
        if contract:
            _record_violations(contents, indices, inputs, target, contract)
    return contents


def describe_rows(indices: Sequence[int]) -> str:
    """Return the number of examples and their first row numbers, for example "2 examples (number 3, 8)"."""
    listed = ", ".join(map(str, indices[:LISTED_ROWS]))
    if len(indices) > LISTED_ROWS:
        listed += ", …"
    noun = "examples" if len(indices) > 1 else "example"
    return f"{len(indices)} {noun} (number {listed})"


def _name_violations(dataset: Dataset[Any], contract: Contract) -> Generator[str]:
    """Yield the rules that the names of a data set's columns or classes violate. They quote none of the data's."""
    for kind in NAME_KINDS:
        expected = [str(name) for name in getattr(contract, kind)]
        for names in name_lists(dataset, kind) if expected else ():
            if len(names) <= len(expected) and first_difference(kind, names, expected) is None:
                continue
            is_reordered = sorted(map(plain_spelling, names)) == sorted(map(plain_spelling, expected))
            difference = "in another order" if is_reordered else "others"
            yield f"the data's {kind} are {difference} than the contract's"


def _read_batches(
    dataset: Dataset[Any], examples: int, limit: int, collate: Collate | None
) -> Generator[tuple[list[int], Any, Any]]:
    """Yield (row numbers, inputs, targets), whose tensors are on the CPU, with one row per example.

    A data set made of tensors is read completely, in large batches. Of any other, up to `limit` evenly spaced examples
    are read one by one, for at most LOOK_S.
    """
    if collate is None and (settings := loader_settings(dataset)):
        collate = settings.collate
    inner = dataset.dataset if isinstance(dataset, Subset) and type(dataset) in (Subset, LoaderRows) else dataset
    if type(inner) is TensorDataset and (collate is None or len(inner.tensors) == 2):
        row_chunks = torch.arange(examples).split(8192)
        for rows, batch in zip(row_chunks, load(dataset, row_chunks), strict=True):
            inputs, target = move(batch, CPU)
            yield rows.tolist(), inputs, target
        return

    deadline = monotonic() + LOOK_S
    spaced_indices = np.linspace(0, examples - 1, min(limit, examples)).astype(int).tolist()
    for index in dict.fromkeys(spaced_indices):
        example: Any = move(dataset[index], CPU)
        try:
            inputs, target = map(_as_batch, _pair_of(example))
        except OperatorError:
            if collate is None:
                raise
            examples_twice = [clone_tensors(example), clone_tensors(example)]  # some need two examples
            batch = as_pair(collate(examples_twice), collate)
            inputs, target = select_rows(move(batch, CPU), slice(1))

        yield [index], inputs, target
        if monotonic() > deadline:
            return


def _pair_of(example: Any) -> tuple[Any, Any]:
    """Return an example's input and target, or raise OperatorError."""
    example = rows_in([example])[0]  # an example with several rows is represented by its first
    return as_pair(example)


def _as_batch(value: Any) -> Any:
    """Return one example as a batch of one. Values that can't be tensors, such as strings, are put into a list."""
    if isinstance(value, Tensor):
        return value[None]
    if isinstance(value, np.ndarray | np.generic | int | float | bool):
        return torch.as_tensor(value)[None]
    if isinstance(value, Mapping):
        return {key: _as_batch(member) for key, member in value.items()}
    if isinstance(value, tuple | list):
        return tuple(_as_batch(member) for member in value)
    return [value]


def _leaves(value: Any, path: str = "") -> Generator[tuple[str, Any]]:
    """Yield each value in nested dicts and tuples, with the keys and positions that lead to it."""
    if isinstance(value, Mapping):
        for key, inner in value.items():
            yield from _leaves(inner, f"{path}{key} ")
    elif isinstance(value, tuple):
        for number, inner in enumerate(value):
            yield from _leaves(inner, f"{path}{number} ")
    else:
        yield path, value


def _summarize_batch(side: Side, indices: list[int], value: Any, *, labels: bool) -> None:
    """Add a batch of inputs or targets to a side's summary.

    Args:
        indices: The row numbers of the batch's examples.
        labels: Also collect the different values, as long as they look like labels: a few strings or whole numbers.
    """
    for path, leaf in _leaves(value):
        if not isinstance(leaf, Tensor):  # a list with one example's value
            is_text = isinstance(leaf[0], str)
            side.words = side.words or is_text
            side.kinds[Kind(path, type(leaf[0]).__name__, ())] += 1
            if labels and side.labels is not None and is_text:
                side.labels.update(leaf)
            continue

        dtype = str(leaf.dtype).removeprefix("torch.")
        side.kinds[Kind(path, dtype, tuple(leaf.shape[1:]))] += len(leaf)
        if leaf.is_floating_point():
            side.not_finite += [indices[row] for row in _true_rows(~leaf.isfinite())]

        if labels and side.labels is not None:
            are_whole_numbers = not leaf.is_floating_point() or bool((leaf == leaf.round()).all())
            if are_whole_numbers and leaf.ndim <= 1:
                side.labels = side.labels | set(leaf.unique().tolist())
            else:
                side.labels = None

    if side.labels is not None and len(side.labels) > MANY_LABELS:
        side.labels = None


def _record_violations(contents: Contents, indices: list[int], inputs: Any, target: Any, contract: Contract) -> None:
    """Add the examples of a batch that violate the contract to `contents.violations`, by rule.

    `indices` are their row numbers in the data set. Shapes and dtypes are checked, then labels, columns and ranges.
    """

    def record(rule: str, rows: Sequence[int]) -> None:
        if len(rows):
            contents.violations.setdefault(rule, []).extend(indices[row] for row in rows)

    all_rows = range(len(indices))
    sides = (
        ("input", inputs, contract.input_shape, contract.input_dtype),
        ("target", target, contract.target_shape, contract.target_dtype),
    )
    for name, value, shape, dtype in sides:
        if (shape is not None or dtype) and not isinstance(value, Tensor):
            record(f"{name}: a {type(value).__name__}, the contract says a tensor", all_rows)
            continue
        if shape is not None and not _shape_fits(tuple(value.shape[1:]), shape):
            record(f"{name}: shape {list(value.shape[1:])}, the contract says {list(shape)}", all_rows)
        if dtype and str(value.dtype) != f"torch.{dtype}":
            record(f"{name}: {str(value.dtype).removeprefix('torch.')}, the contract says {dtype}", all_rows)

    if contract.labels:
        if isinstance(target, Tensor):
            allowed = torch.tensor(contract.labels, dtype=torch.float64)
            mislabeled = _true_rows(~torch.isin(target.double(), allowed))
        else:
            mislabeled = [row for row in all_rows if target[row] not in contract.labels]
        record("target: not one of the contract's labels", mislabeled)

    if contract.columns and (not isinstance(inputs, Tensor) or inputs.shape[-1:] != (len(contract.columns),)):
        record(f"input: not the contract's {len(contract.columns)} columns", all_rows)
        return  # ranges need the columns

    for name, (low, high) in contract.ranges.items():
        if name == "target":
            value = target
        elif name == "input":
            value = inputs
        else:
            value = inputs[..., contract.columns.index(name)]

        if isinstance(value, Tensor):
            minimum = -math.inf if low is None else low
            maximum = math.inf if high is None else high
            inside = (value >= minimum) & (value <= maximum)
            record(f"{name}: {_describe_outside(low, high)}", _true_rows(~inside & ~value.isnan()))


def _describe_outside(low: float | None, high: float | None) -> str:
    if low is None or high is None:
        return f"above {high}" if low is None else f"below {low}"
    return f"outside {low} to {high}"


def _shape_fits(shape: tuple[int, ...], expected: Shape) -> bool:
    """Return whether a shape is the expected one, in which None stands for any size."""
    if len(shape) != len(expected):
        return False
    return all(expected_size in (None, size) for size, expected_size in zip(shape, expected, strict=True))


def _true_rows(mask: Tensor) -> list[int]:
    """Return the positions of the examples for which any element is true."""
    return mask.reshape(len(mask), -1).any(1).nonzero().flatten().tolist()
