"""Answers the calls of `murmur.shared` in one start of a script, or in one call of a task's `data`."""

import json
import warnings
from collections import Counter, defaultdict
from collections.abc import Callable, Generator, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cache, partial
from importlib.util import find_spec
from types import FrameType
from typing import Any, NamedTuple, cast

import numpy as np

from murmur.protocol.errors import OperatorError, ValuesMissing
from murmur.protocol.row_sketch import RowSketch
from murmur.protocol.script_warnings import Warn
from murmur.protocol.shared_values import SharedValue, format_values, parse_values
from murmur.protocol.site_errors import NOT_FROM_SUMS

from ..task.check_result import CheckResult, warning
from . import pipelines
from .call_site import CallSite, place_of
from .column_sums import ColumnSums, NeedsSameSites
from .columns import columns_in
from .earlier_columns import EarlierColumns
from .encoding import decode, encode, is_instance
from .fits import Fits
from .name_table import Integers
from .odd_columns import Spread, odd_columns, spreads_of
from .plain_values import as_array, pool_counter, pool_derived, pool_names, pool_numbers
from .rare_names import RARE_ATTRIBUTE
from .row_sketches import sketch_counts, sketch_names, sketch_number, sketch_table
from .statistics import Statistic
from .summands import NO_HISTORY, History, Summand
from .sums import OwnSums, Sums, count_names


class Sites(NamedTuple):
    """The way to the other sites: a function that waits for a sum, and this site's smallest group."""

    add: Callable[[Summand], Integers]
    min_people: int
    history: History = NO_HISTORY


class Fitted(NamedTuple):
    """A shared value with the site's data behind it. `function` is a statistic's, "transform" or "names"."""

    function: str
    value: Any
    data: Any = None


class Values:
    """The shared values of running code.

    Attributes:
        was_called: Whether the code has asked for any.
        columns: Those that the site has summed, in earlier runs and in this one.
        fitted: The values that may lead from raw rows to a prediction, by name.
    """

    def __init__(self, given: str | None, sites: Sites | None = None) -> None:
        """Use the `given` values, and compute others with the `sites`. With None, all come from the code's own data."""
        self._values = parse_values(given or "")
        self._uses_own_data = given is None
        self._sites = sites
        self.columns = EarlierColumns(sites.history.columns if sites else "")
        self._fits = Fits()
        self._is_complete = False
        self._unfitted_places: dict[str, None] = {}
        self._calls = Counter[str]()
        self.was_called = False
        self.fitted: dict[str, Fitted] = {}
        self._data_warnings: list[CheckResult] = []
        self.has_unknown_names = False  # that a shared list or encoder has no code for

    def __str__(self) -> str:
        return format_values(self._values)

    def watching_fits(self) -> AbstractContextManager[None]:
        return self._fits.watching() if find_spec("sklearn") else nullcontext()

    def complete(self) -> None:
        """Compute no further value. Code that runs again, such as Lightning's `setup`, gets the same ones again."""
        self._is_complete = True
        self._fits.release_data()
        self._calls.clear()

    @property
    def own_codes(self) -> dict[str, list[Counter[Any]]]:
        """As in `Fits`."""
        return self._fits.own_codes

    def warnings(self) -> Iterator[CheckResult]:
        for place, name in self._fits.unshared.items():
            remedy = f"create it as murmur.shared({name}(…))"
            if name not in pipelines.MODULES:
                remedy = "use one that murmur.shared supports, see docs/shared-values.md"
            problem = f"each site fits its own {name}, so the sites may mean different things"
            yield warning(Warn.OWN_SCALE, place, said=problem, todo=remedy)
        for place in self._unfitted_places:
            yield warning(Warn.NEVER_FITTED, place)
        yield from self.data_warnings()

    def data_warnings(self) -> list[CheckResult]:
        """Return where this site's data doesn't fit the values."""
        return [*dict.fromkeys(self._data_warnings)]

    def share(self, value: Any, frame: FrameType, name: str, mean_of: Any, sum_of: Any, derived: bool) -> Any:
        """Do the work of `murmur.shared`, which this frame has called."""
        self.was_called = True
        call = CallSite(frame)
        name = name or call.variable
        if is_instance(value, "sklearn.base", "BaseEstimator"):
            return self._share_estimator(name, frame.f_lineno, place_of(frame), value)

        pool: Callable[[Sums], Any] | None = None
        sketch: Callable[[], RowSketch] | None = None
        subject = ""
        own_names: set[Any] = set() if isinstance(value, Counter) else _texts_in(value)
        statistic = None if derived else call.statistic(value)
        if derived:
            pool = partial(pool_derived, value)
            sketch = partial(RowSketch, rows=0)
            subject = json.dumps(_encoded(value))
        elif statistic:
            pool = partial(statistic.pool, value)
            sketch = partial(sketch_table, statistic.data)
            subject = _layout_of(value)
        elif mean_of is not None or sum_of is not None:
            rows = mean_of if sum_of is None else sum_of
            if hasattr(value, "iloc") and not hasattr(rows, "iloc"):
                raise OperatorError(
                    f"pandas skips missing values, so murmur.shared in line {frame.f_lineno} needs more counts: "
                    "write mean_of=df.count() or sum_of=df.count()"
                ).without_data()
            pool = partial(pool_numbers, value, rows, is_mean=sum_of is None)
            sketch = partial(sketch_number, value, rows)
            subject = _layout_of(value)
        elif isinstance(value, Counter):
            pool = partial(pool_counter, value)
            sketch = partial(sketch_counts, value)
        elif (occurrences := call.occurrences(needs_sums=not self._uses_own_data)) is not None:
            pool = partial(pool_names, value, occurrences)
            sketch = partial(sketch_names, count_names(occurrences))
            own_names = set(count_names(value))

        name = self._numbered(name)
        if name not in self._values:
            sums = self._sums_for(name, frame.f_lineno, subject, sketch)
            with self._or_earlier_value(name, frame.f_lineno):
                pooled = pool(sums) if pool and self._sites else value
                if statistic and name.startswith("line_"):  # such a name doesn't say what it is
                    sums.notes.add(f"it is a {statistic.function}")
                self._store(name, pooled, sums, is_estimator=False, has_sums=pool is not None)

        shared = decode(self._values[name].encoded)
        is_of_columns = statistic or mean_of is not None or sum_of is not None
        if is_of_columns and not derived and _layout_of(shared) != subject:
            raise _other_columns(name)
        if not self._is_complete and statistic:
            self.fitted[name] = Fitted(statistic.function, shared, statistic.data)
        elif not self._is_complete and (isinstance(shared, list | tuple) or getattr(shared, "ndim", 0) == 1):
            self.fitted[name] = Fitted("names", shared)
        if statistic and statistic.function == "mean":
            self._compare_means(name, statistic, value, shared)
        if own_names and not derived:
            self._compare_names(name, own_names, set(count_names(shared)) if pool else _texts_in(shared))
        if is_instance(value, "torch", "Tensor"):
            return cast(Any, shared).to(cast(Any, value).device)
        if isinstance(value, defaultdict):
            return defaultdict(value.default_factory, shared)
        return shared

    def _share_estimator(self, name: str, line: int, place: str, estimator: Any) -> Any:
        kinds = [*map(pipelines.kind_of, pipelines.simple_estimators(estimator))]
        self._fits.after_fit[estimator] = partial(self._share_estimator, name, line, place)
        fit = self._fits.take(estimator)
        if fit is None:
            _require_unfitted(estimator, line)
            self._unfitted_places[place] = None
            return estimator
        self._unfitted_places.pop(place, None)
        if fit.was_used:
            raise OperatorError(
                f"{fit.place}: the {type(estimator).__name__} transforms data before it is shared: create it as "
                f"murmur.shared({type(estimator).__name__}(…)) instead"
            ).without_data()

        name = self._numbered(name)
        own_names = _strict_names(estimator)
        own_spreads = [*spreads_of(estimator)]
        columns = pipelines.columns_of(fit.data)
        with self._fits.paused(), warnings.catch_warnings(action="ignore"):  # the site's own fit has shown them
            if name not in self._values:
                has_sums = all(kind.has_sums for kind in kinds)
                selections = [selection for *_, selection in getattr(estimator, "transformers_", ())]
                subject = repr([type(estimator).__name__, columns, [*map(np.size, selections)]])
                sums = self._sums_for(name, line, subject, partial(sketch_table, fit.data) if has_sums else None)
                with self._or_earlier_value(name, line):
                    pooled = pipelines.pool(estimator, fit.data, fit.target, sums)
                    self._store(name, pooled, sums, is_estimator=True, has_sums=has_sums)

            stored = decode(self._values[name].encoded)
            if not self._values[name].is_estimator or stored["columns"] != columns:
                raise ValuesMissing(f"the shared {name} is for other columns than {columns}: select them by one list")
            width = getattr(estimator, "n_features_in_", None)
            pipelines.restore(stored, estimator)
            if width and getattr(estimator, "n_features_in_", width) != width:
                raise _other_columns(name)
        self._compare_names(name, own_names, _strict_names(estimator), has_code=RARE_ATTRIBUTE in vars(estimator))
        for own, shared in zip(own_spreads, spreads_of(estimator), strict=False):
            self._data_warnings += odd_columns(name, own, shared)
        if not self._is_complete:
            self.fitted[name] = Fitted("transform", estimator, fit.data)
        return estimator

    @contextmanager
    def _or_earlier_value(self, name: str, line: int) -> Generator[None]:
        """Take the earlier value of this name if the block needs sums that only the earlier sites may repeat."""
        try:
            yield
        except NeedsSameSites:
            earlier = parse_values(self._sites.history.values or "" if self._sites else "")
            if name not in earlier:
                raise OperatorError(
                    f"the sites have changed, and murmur.shared in line {line} needs counts, or another statistic of "
                    "a column that they have summed before"
                ).without_data() from None
            notes = sorted({*earlier[name].notes, "it is that of the earlier sites, which new sums would reveal"})
            self._values[name] = earlier[name]._replace(notes=notes)

    def _numbered(self, name: str) -> str:
        """Return "encoder" for the first value of that name, "encoder_2" for the second, and so on."""
        self._calls[name] += 1
        if self._is_complete and f"{name}_{self._calls[name]}" not in self._values:
            self._calls[name] = 1
        return name if self._calls[name] == 1 else f"{name}_{self._calls[name]}"

    def _sums_for(self, name: str, line: int, subject: str, sketch: Callable[[], RowSketch] | None) -> Sums:
        """Return the sums for a value. `sketch` describes its rows, and is None if sums can't give such a value."""
        if self._is_complete:
            raise OperatorError(
                f'murmur.shared in line {line} comes too late: call it before the loop, or in data("train")'
            ).without_data()
        if self._uses_own_data:
            return OwnSums()
        if sketch is None:
            raise OperatorError(f"line {line}: {NOT_FROM_SUMS}").without_data()
        if self._sites is None:
            raise ValuesMissing(
                f"the run's model has no value for murmur.shared in line {line}: start from a new model, or name the "
                "code too, as in `murmur run start train.py --init FILE`"
            ).without_data()

        @cache
        def rows() -> str:
            return sketch().model_copy(update={"name": name}).model_dump_json()

        add, min_people, history = self._sites

        def add_numbers(numbers: Integers, contents: str) -> Integers:
            return add(Summand(f"{name} {subject}", line, numbers, f"{name}: {contents}", rows))

        return ColumnSums(add_numbers, min_people, name, self.columns, by_column=history.values is not None)

    def _store(self, name: str, value: Any, sums: Sums, *, is_estimator: bool, has_sums: bool) -> None:
        is_pooled = self._sites is not None
        self._values[name] = SharedValue(_encoded(value), is_estimator, has_sums, is_pooled, sorted(sums.notes))

    def _compare_names(self, name: str, own: set[Any], shared: set[Any], *, has_code: bool = False) -> None:
        if not own - shared:
            return
        problem = f"this site has names that the shared {name} lacks, because they are new, rare, or not in the sample"
        remedy = "start a run with --renew-shared, drop those rows, or write the full list into the code"
        if has_code:
            problem += ". They get one common code"
            remedy = "to keep them apart, write the full list into the code"
        else:
            self.has_unknown_names = True
        self._data_warnings.append(warning(Warn.UNKNOWN_NAMES, said=problem, todo=remedy))

    def _compare_means(self, name: str, statistic: Statistic, own: Any, shared: Any) -> None:
        own_mean_C, shared_mean_C = (as_array(mean).astype(np.float64).ravel() for mean in (own, shared))
        own_sd_C = np.sqrt([column.variance() for column in columns_in(statistic.table)])
        own_spread = Spread(own_mean_C, own_sd_C, [*own.index] if hasattr(own, "iloc") else ())
        self._data_warnings += odd_columns(name, own_spread, Spread(shared_mean_C, sd_C=np.zeros_like(shared_mean_C)))


def _other_columns(name: str) -> ValuesMissing:
    return ValuesMissing(
        f"the shared {name} is for other columns than the code has now: start from a new model"
    ).without_data()


def _encoded(value: Any) -> Any:
    try:
        return encode(value)
    except TypeError as error:
        raise OperatorError(
            f"murmur.shared can't store a {error}: share the Counter, list, dict or array that it is made from"
        ) from None


def _require_unfitted(estimator: Any, line: int) -> None:
    parts = (estimator, *pipelines.simple_estimators(estimator))
    if any(name.endswith("_") for part in parts for name in vars(part)):
        raise OperatorError(
            f"murmur.shared in line {line} doesn't know the data of this {type(estimator).__name__}: share it once, "
            "and fit it with `fit`. One that all sites load from the same file needs no sharing"
        ).without_data()


def _layout_of(numbers: Any) -> str:
    return repr([*numbers.index] if hasattr(numbers, "iloc") else as_array(numbers).shape)


def _texts_in(value: Any) -> set[str]:
    has_names = isinstance(value, list | tuple | set | dict) or getattr(value, "ndim", 0) == 1
    return {name for name in value if isinstance(name, str)} if has_names else set()


def _strict_names(estimator: Any) -> set[tuple[int, Any]]:
    """Return the names of an encoder that has no code for other ones, each with its column."""
    fields = vars(estimator)
    if fields.get("handle_unknown", "error") != "error" or type(estimator).__name__ == "OneHotEncoder":
        return set()
    columns = fields.get("categories_") or [fields.get("classes_", ())]
    return {(column, name) for column, names in enumerate(columns) for name in names if name == name}
