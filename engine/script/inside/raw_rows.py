"""Finds which shared values turn a script's raw rows into its model's input, and what their columns are called.

Nothing is guessed: a way only counts if it gives the script's own examples.
"""

import ast
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import numpy as np

from ...shared.encoding import is_instance
from ...shared.plain_values import as_array
from ...shared.values import Fitted
from .model_code import script_frames, syntax_of

COMPARED_ROWS = 50
MAX_CANDIDATES = 20  # rows whose projection is nearest to an example's


class Way(NamedTuple):
    """Shared values that give the model's input from the rows in `raw`. The names are those of `ModelUse`."""

    raw: Any
    estimators: tuple[str, ...] = ()
    mean_and_sd: tuple[str, str] | None = None


def way_to_inputs(fitted: Mapping[str, Fitted], inputs_BC: Any) -> Way | None:
    """Return the way that gives all these rows of a batch, if there is one."""
    for way, prepared_NC in _ways(fitted):
        with suppress(TypeError, ValueError):  # it has texts, or another width
            if np.ndim(prepared_NC) == 2 and all(_has_row(prepared_NC, row) for row in inputs_BC):
                return way
    return None


def names_of_columns(raw_NC: Any) -> Sequence[str]:
    """Return the columns of one of the script's tables of pandas that have the rows of an array, if any do."""
    raw_NC = as_array(raw_NC)
    frames = [*script_frames()]
    variables = [value for frame in frames for value in (*frame.f_locals.values(), *frame.f_globals.values())]
    tables = {id(value): value for value in variables if is_instance(value, "pandas", "DataFrame")}
    lists = [value for value in variables if isinstance(value, list | tuple) and len(value) == raw_NC.shape[1]]
    lists += [names for frame in frames for names in _written_lists(syntax_of(frame))]

    for table in tables.values():
        all_names = [*table.columns]
        without_one = ([name for name in all_names if name != left_out] for left_out in all_names)
        for names in (*lists, all_names, *(without_one if len(all_names) == raw_NC.shape[1] + 1 else ())):
            has_names = all(isinstance(name, str) and name in all_names for name in names)
            with suppress(TypeError, ValueError):  # a column has texts
                if has_names and len(names) == raw_NC.shape[1] and _has_rows(table[[*names]], raw_NC):
                    return names
    return ()


def _ways(fitted: Mapping[str, Fitted]) -> Iterator[tuple[Way, Any]]:
    """Yield each estimator, alone and with those after it, and each mean with a later deviation, with their results."""
    entries = [*fitted.items()]
    for place, (first_name, first) in enumerate(entries):
        if first.function == "mean":
            for name, later in entries[place:]:
                with suppress(TypeError, ValueError):
                    if later.function == "std":
                        centred_NC = first.data - as_array(first.value)
                        yield Way(first.data, mean_and_sd=(first_name, name)), centred_NC / as_array(later.value)
        elif first.function == "transform":
            names: list[str] = []
            prepared = first.data
            for name, later in entries[place:]:
                with suppress(Exception):  # it is for other columns
                    prepared = later.value.transform(prepared)
                    names.append(name)
                    yield Way(first.data, estimators=(*names,)), prepared


def _has_rows(table: Any, raw_NC: Any) -> bool:
    table_NC = table.to_numpy(np.float64, na_value=np.nan)
    return all(_has_row(table_NC, row) for row in raw_NC[:COMPARED_ROWS].astype(np.float64))


def _has_row(table_NC: Any, row_C: Any) -> bool:
    is_sparse = hasattr(table_NC, "tocsr")
    table_NC = table_NC.tocsr() if is_sparse else np.nan_to_num(np.asarray(table_NC, np.float64))
    row_C = np.nan_to_num(row_C)
    direction_C = np.random.default_rng(0).normal(size=len(row_C))
    nearest = np.argsort(np.abs(table_NC @ direction_C - row_C @ direction_C))[:MAX_CANDIDATES]
    candidates = table_NC[nearest].toarray() if is_sparse else table_NC[nearest]
    return bool(np.isclose(candidates, row_C, rtol=1e-4, atol=1e-5).all(1).any())


def _written_lists(tree: ast.Module) -> Iterator[list[Any]]:
    for node in ast.walk(tree):
        if isinstance(node, ast.List) and all(isinstance(member, ast.Constant) for member in node.elts):
            yield ast.literal_eval(node)
