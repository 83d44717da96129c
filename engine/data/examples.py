"""Finds the input and the target in an example or a batch, or shows the `collate` that would say which is which."""

import inspect
import sys
from collections.abc import Callable, Mapping, Sequence
from itertools import chain
from os import PathLike
from textwrap import indent
from typing import Any

from torch.utils.data import default_collate

from murmur.protocol.errors import OperatorError

from ..compute.trees import leaves_of, map_leaves

INDENT = " " * 4
TARGETS = ("label", "labels", "target", "y")  # keys of the target in an example that is a dict
# Models of Hugging Face take these with the labels.
HUGGING_FACE_INPUTS = ("input_ids", "input_values", "pixel_values")


def stack(examples: Any) -> Any:
    """Return a batch of these examples, as torch's loader makes it, or as PyTorch Geometric's does for graphs."""
    rows = rows_in(examples)
    first_values = leaves_of(rows[0])
    if any(isinstance(value, PathLike) for value in first_values):
        rows = map_leaves([*rows], lambda value: str(value) if isinstance(value, PathLike) else value)
    if any(map(is_graph, first_values)):
        no_graphs: list[Any] = []
        return sys.modules["torch_geometric"].loader.DataLoader(no_graphs).collate_fn(rows)
    return default_collate(rows)


def rows_in(items: Any) -> Any:
    """Return the rows of these examples. An example with several, as MONAI's crops, is a list of dicts with targets."""
    first = items[0] if isinstance(items, list) and items else None
    has_several_rows = isinstance(first, list) and all(
        isinstance(row, Mapping) and row.keys() & TARGETS for row in first
    )
    return [*chain(*items)] if has_several_rows else items


def as_pair(batch: Any, collate: Callable[..., Any] | None = None) -> tuple[Any, Any]:
    """Return the input and the target of an example or a batch: a pair, a dict or a graph.

    A pair may be followed by texts, such as a path. A dict needs exactly one key from TARGETS. Its input is its only
    other value, or else the whole dict. Models of Hugging Face always get the whole dict. A graph's target is its `y`.

    Args:
        collate: The task's function that has made the batch, if any.

    Raises:
        OperatorError: It is none of these.
    """
    if isinstance(batch, tuple | list):
        if len(batch) == 2 or (len(batch) > 2 and _only_adds_texts(batch)):
            return batch[0], batch[1]
        raise _unclear_tuple(batch) if collate is None else _unclear_batch(batch, collate)
    if isinstance(batch, Mapping):
        return _pair_of_dict(batch)
    if is_graph(batch):
        return _pair_of_graph(batch)
    raise OperatorError(f"the task's data returns a {type(batch).__name__} instead of a pair (input, target)")


def is_graph(value: object) -> bool:
    """Return whether this is a graph of PyTorch Geometric, or a batch of them."""
    graphs = sys.modules.get("torch_geometric.data.data")
    return graphs is not None and isinstance(value, graphs.BaseData)


def is_text(value: object) -> bool:
    """Return whether this is a string or a path, or a batch of them."""
    if isinstance(value, tuple | list):
        return bool(value) and all(isinstance(member, str | PathLike) for member in value)
    return isinstance(value, str | PathLike)


def dict_collate_to_paste(problem: str, inputs: Sequence[Any], target: Any) -> OperatorError:
    """Return an error that shows a `collate` which takes these keys of a dict."""
    values = [f"batch[{key!r}]" for key in inputs] or ["batch"]
    input_code = values[0] if len(values) == 1 else f"({', '.join(values)})"
    body = (
        "from torch.utils.data import default_collate\n\n"
        "batch = default_collate(items)\n"
        f"return {input_code}, batch[{target!r}]"
    )
    return _collate_to_paste(problem, body)


def _collate_to_paste(problem: str, body: str, parameters: str = "items") -> OperatorError:
    """Return an error that shows a `collate` with this body."""
    method = f"def collate(self, {parameters}):\n{indent(body, INDENT)}"
    return OperatorError(
        f"{problem}. Add this to the task, and adapt it so that it returns (input, target):\n\n{indent(method, INDENT)}"
    )


def _only_adds_texts(batch: Sequence[Any]) -> bool:
    """Return whether only texts follow the first two values. If those are texts too, any may be the target."""
    return not any(map(is_text, batch[:2])) and all(map(is_text, batch[2:]))


def _unclear_tuple(batch: Sequence[Any]) -> OperatorError:
    problem = f"the task's data returns a tuple of {len(batch)} instead of a pair (input, target)"
    usable = [number for number, value in enumerate(batch) if not is_text(value)]
    if len(usable) < 2:
        return OperatorError(problem)
    return dict_collate_to_paste(problem, usable[:-1], usable[-1])


def _unclear_batch(batch: Sequence[Any], collate: Callable[..., Any]) -> OperatorError:
    """Return an error that shows a `collate` around the one that has made this tuple, so that its padding stays."""
    name = getattr(collate, "__name__", "")
    problem = f"the task's {name or 'collate function'} returns a tuple of {len(batch)} instead of a pair"
    if len(batch) < 2 or not name.isidentifier() or (name == "collate" and inspect.ismethod(collate)):
        return OperatorError(f"{problem}: return (input, target), where several inputs are a tuple")

    call = f"self.{name}" if inspect.ismethod(collate) else name
    inputs = ", ".join(f"batch[{number}]" for number in range(len(batch)) if number != 1)
    return _collate_to_paste(problem, f"batch = {call}(items)\nreturn ({inputs}), batch[1]")


def _pair_of_dict(batch: Mapping[Any, Any]) -> tuple[Any, Any]:
    target_keys = [key for key in batch if key in TARGETS]
    input_keys = [key for key in batch if key not in TARGETS]
    if len(target_keys) != 1:
        problem = f"the task's data returns a dict with the keys {', '.join(map(str, batch))}, so its target is unclear"
        usable = [key for key in batch if not is_text(batch[key])] or ["target"]
        target = (target_keys or usable[-1:])[0]
        raise dict_collate_to_paste(problem, [key for key in usable if key not in (target, *TARGETS)], target)

    has_single_input = len(input_keys) == 1 and input_keys[0] not in HUGGING_FACE_INPUTS
    inputs = batch[input_keys[0]] if has_single_input else {**batch}
    return inputs, batch[target_keys[0]]


def _pair_of_graph(graph: Any) -> tuple[Any, Any]:
    has_masks = "train_mask" in graph  # then the `y` of test nodes must not be trained on
    if "y" in graph and not has_masks and hasattr(graph, "y"):
        return graph, graph.y

    target = "graphs.y"
    problem = "the task's graphs have no target `y`"
    if has_masks:
        target = 'graphs.y.where(graphs.train_mask if split == "train" else graphs.test_mask, -100)'
        problem = "the task's graphs have masks that say which nodes count. Cross entropy ignores the label -100"
    body = f"from torch_geometric.data import Batch\n\ngraphs = Batch.from_data_list(items)\nreturn graphs, {target}"
    raise _collate_to_paste(problem, body, parameters="items, split")
