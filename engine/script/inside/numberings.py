"""Observes how a script numbers its classes, categories and columns before its loop, so that sites can compare that.

A site that lacks the first of three diagnoses gives the others the codes 0 and 1. Nothing fails.
"""

import ast
import sys
from collections import Counter
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from types import CodeType, FrameType
from typing import Any, NamedTuple

import numpy as np
from torch import nn

from murmur.protocol.data_names import MAX_NUMBERINGS, Numbering, Way
from murmur.protocol.script_warnings import as_place
from murmur.protocol.studies import MIN_PEOPLE

from ...shared.call_site import place_of
from .frames import is_script_file, script_frames
from .patches import Patch
from .syntax import name_of, tree_of

FEW_NAMES = 20  # more are probably the ids of people or files, unless the model has a row for each
SPECIAL_CODES = 5  # for padding, unknown words and the like
MOST_SEEN = 1000
NUMERIC_LIBRARIES = ("sklearn", "narwhals", "numpy", "torch")  # unlike those that only plot a table
MONITOR = 3  # one of the ids that `sys.monitoring` leaves to any tool


class _Seen(NamedTuple):
    way: Way
    place: str
    names: Sequence[Any]
    are_common: bool = False  # whether each is known to belong to a group of rows
    is_for_model: bool = False  # whether that is certain


class _Dummy(NamedTuple):
    """Where `get_dummies` has made a column, and from which."""

    place: str
    source: Any


class Numberings:
    """The lists of names that a script has turned into numbers within `watching`."""

    def __init__(self) -> None:
        self._seen: list[_Seen] = []
        self._dummies: dict[Any, _Dummy] = {}  # by the name of the column

    @contextmanager
    def watching(self, *, with_pandas: bool) -> Generator[None]:
        with ExitStack() as stack:
            stack.enter_context(Patch.UNIQUE.replaced_by(self._unique))
            if with_pandas and find_spec("pandas"):
                self._watch_pandas(import_module("pandas"), stack)

            sys.monitoring.use_tool_id(MONITOR, "murmur")
            stack.callback(sys.monitoring.free_tool_id, MONITOR)
            sys.monitoring.register_callback(MONITOR, sys.monitoring.events.PY_RETURN, self._note_return)
            sys.monitoring.set_events(MONITOR, sys.monitoring.events.PY_RETURN)
            yield

    def look_at_loop(self) -> None:
        """Note the variables of the functions that have not returned."""
        frames = [*script_frames()]
        for frame in frames:
            self._note_variables(frame, frame.f_locals)
        for frame in {id(frame.f_globals): frame for frame in frames}.values():
            self._note_variables(frame, frame.f_globals)

    def to_compare(self, model: nn.Module, encoders: Mapping[str, Sequence[Counter[Any]]]) -> tuple[Numbering, ...]:
        """Return those that may matter for a model. `encoders` is as `Fits.own_codes`."""
        for place, lists in encoders.items():
            self._seen += [
                _Seen("encoder", place, [*rows], are_common=min(rows.values()) >= MIN_PEOPLE) for rows in lists
            ]

        sizes = _table_sizes(model)
        lists_by_place = Counter[str]()
        compared: list[Numbering] = []
        for seen in self._seen:
            number = lists_by_place[seen.place]
            lists_by_place[seen.place] += 1
            fits_model = len(seen.names) <= FEW_NAMES or any(len(seen.names) in each for each in sizes)
            if len(seen.names) and number < MAX_NUMBERINGS and (seen.is_for_model or fits_model):
                names = [*map(_spelling, seen.names)]
                compared.append(Numbering.of(seen.way, as_place(seen.place), number, names, are_common=seen.are_common))
        self._seen.clear()
        return tuple(compared[:MAX_NUMBERINGS])

    def _watch_pandas(self, pandas: Any, stack: ExitStack) -> None:
        stack.enter_context(Patch.DUMMIES.replaced_by(self._get_dummies))
        for owner in (pandas, pandas.Series):
            stack.enter_context(Patch.FACTORIZE.replaced_by(self._factorize, owner))
        for owner in (pandas.Categorical, pandas.Series.cat):
            stack.enter_context(Patch.CODES.replaced_by(self._codes, owner))
        for patch in (Patch.TABLE_VALUES, Patch.TABLE_TO_NUMPY, Patch.TABLE_AS_ARRAY):
            stack.enter_context(patch.replaced_by(self._as_array))

    def _note(self, way: Way, names: Iterable[Any], codes: Any) -> None:
        """Take note of the result of a function that the script has called itself."""
        if (place := _place_of_caller(depth=4)) and len(self._seen) < MOST_SEEN:
            counts = np.unique_counts(np.asarray(codes)).counts
            self._seen.append(_Seen(way, place, [*names], are_common=_are_common(counts)))

    def _unique(self, unique: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        result = unique(*arguments, **options)
        if options.get("return_inverse") and result[0].ndim == 1 and _are_names(result[0]):
            self._note("names", result[0], codes=result[2 if options.get("return_index") else 1])
        return result

    def _factorize(self, factorize: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        result = factorize(*arguments, **options)
        self._note("categories", result[1], codes=result[0])
        return result

    def _codes(self, codes: Callable[[Any], Any], column: Any) -> Any:
        result = codes(column)
        self._note("categories", column.categories, result)
        return result

    def _get_dummies(self, get_dummies: Callable[..., Any], data: Any, *arguments: Any, **options: Any) -> Any:
        """Only remember the columns, because the script may still align them."""
        table = get_dummies(data, *arguments, **options)
        if place := _place_of_caller(depth=3):
            sources = [*getattr(data, "columns", ())]
            for name in {*table.columns} - {*sources}:
                source = next((source for source in sources if str(name).startswith(f"{source}_")), "")
                self._dummies[name] = _Dummy(place, source)
        return table

    def _as_array(self, convert: Callable[..., Any], table: Any, *arguments: Any, **options: Any) -> Any:
        """A table loses the names of its columns here."""
        caller = sys._getframe(2)  # pyright: ignore[reportPrivateUsage]: documented
        frame = next(script_frames(), None)
        is_for_script = caller is frame or caller.f_globals.get("__name__", "").startswith(NUMERIC_LIBRARIES)
        if frame and is_for_script and len(self._seen) < MOST_SEEN:
            self._seen += [seen for seen in self._lists_in(table, place_of(frame)) if seen not in self._seen]
        return convert(table, *arguments, **options)

    def _lists_in(self, table: Any, place: str) -> Iterator[_Seen]:
        """Yield the columns first, because another order of them also moves the dummies."""
        columns = [*table.columns]
        dummies = [name for name in columns if name in self._dummies]
        kinds = {dtype.kind for dtype in table.dtypes}
        if dummies or (len(columns) > 1 and kinds <= {*"biuf"} and kinds != {"b"}):  # `isna` gives only booleans
            sources = dict.fromkeys(self._dummies[name].source if name in self._dummies else name for name in columns)
            read_at = self._dummies[dummies[0]].place if dummies else place
            yield _Seen("columns", read_at, [*sources], are_common=True, is_for_model=True)
        if dummies:
            are_common = _are_common(table[dummies].sum())
            yield _Seen("categories", self._dummies[dummies[0]].place, columns, are_common, is_for_model=True)

    def _note_return(self, code: CodeType, *_: object) -> object:
        """Look at the variables of each function of the script once, because they end with it."""
        if is_script_file(code.co_filename):
            frame = sys._getframe(1)  # pyright: ignore[reportPrivateUsage]: documented
            self._note_variables(frame, frame.f_locals)
        return sys.monitoring.DISABLE

    def _note_variables(self, frame: FrameType, variables: Mapping[str, Any]) -> None:
        """Note each dict from names to codes, and each sorted list in which the script looks up positions."""
        own = variables.get("self")
        for name, value in {**variables, **(vars(own) if hasattr(own, "__dict__") else {})}.items():
            names = _numbered_keys(value) if issubclass(type(value), dict) else _sorted_texts(value)
            if names and (line := _line_of(name, frame, needs_index=type(value) is list)):
                seen = _Seen("names", f"{Path(frame.f_code.co_filename).name}, line {line}", names)
                if seen not in self._seen:
                    self._seen.append(seen)


def _place_of_caller(depth: int) -> str:
    """Return the place of the frame that has called a replaced function; "" unless it is the script's."""
    frame = sys._getframe(depth)  # pyright: ignore[reportPrivateUsage]: documented
    return place_of(frame) if is_script_file(frame.f_code.co_filename) else ""


def _are_common(counts: Iterable[int]) -> bool:
    return not any(0 < count < MIN_PEOPLE for count in counts)


def _are_names(values: np.ndarray) -> bool:
    return values.dtype.kind != "f" or bool((values == values.round()).all())


def _spelling(name: Any) -> str:
    """A column with a gap has 1.0 where another site's has 1."""
    return str(int(name)) if isinstance(name, float | np.floating) and float(name).is_integer() else str(name)


def _is_code(value: Any) -> bool:
    return type(value) is int or isinstance(value, np.integer)


def _numbered_keys(table: dict[Any, Any]) -> list[Any]:
    """Return the keys in the order of their values, if these are consecutive codes."""
    is_of_codes = all(_is_code(code) and isinstance(key, str | int | np.generic) for key, code in table.items())
    if len(table) < 2 or not is_of_codes or isinstance(table, Counter):
        return []
    first = min(table.values())
    is_consecutive = 0 <= first <= SPECIAL_CODES and sorted(table.values()) == [*range(first, first + len(table))]
    return sorted(table, key=table.__getitem__) if is_consecutive else []


def _sorted_texts(value: Any) -> list[Any]:
    is_texts = type(value) is list and all(isinstance(name, str) for name in value)
    return [*value] if is_texts and value == sorted({*value}) else []


def _line_of(variable: str, frame: FrameType, *, needs_index: bool) -> int:
    """Return the first line of a frame's file that assigns to a variable, or 0."""
    with suppress(OSError, SyntaxError):
        nodes = [*ast.walk(tree_of(frame))]
        lookups = (node.func for node in nodes if isinstance(node, ast.Call) and name_of(node.func) == "index")
        if needs_index and not any(name_of(getattr(lookup, "value", lookup)) == variable for lookup in lookups):
            return 0
        targets = (node for node in nodes if isinstance(node, ast.Name | ast.Attribute) and type(node.ctx) is ast.Store)
        return min((target.lineno for target in targets if name_of(target) == variable), default=0)
    return 0


def _table_sizes(model: nn.Module) -> list[range]:
    """Return how many names a model's classes, embeddings and inputs may stand for."""
    weights = [weight for weight in model.parameters() if not nn.parameter.is_lazy(weight) and weight.ndim > 1]
    rows = [layer.num_embeddings for layer in model.modules() if isinstance(layer, nn.Embedding | nn.EmbeddingBag)]
    rows += [weight.shape[1] for weight in weights[:1]]
    classes = [range(weight.shape[0] + 1) for weight in weights[-1:]]
    return [*classes, *(range(count - SPECIAL_CODES, count + 1) for count in rows)]
