"""Notes to which data the user's code fits scikit-learn's estimators, because a fitted one no longer has it."""

import inspect
import sys
from collections import Counter
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np

from ..task.error_text import is_task_file
from ..task.replacing import replacing
from .call_site import place_of
from .estimators import KINDS
from .pipelines import MODULES, class_named
from .rare_names import RARE_ATTRIBUTE, without_rare_names

# They can't be shared, but the user must learn that each site has its own.
_OTHERS = {"preprocessing": ("KBinsDiscretizer", "PowerTransformer", "TargetEncoder"), "impute": ("KNNImputer",)}


@dataclass(kw_only=True)
class OwnFit:
    """An estimator's fit to the site's data.

    Attributes:
        place: The line of the user's code.
        was_used: Whether it has transformed data since.
    """

    data: Any
    target: Any
    place: str
    was_used: bool = False


class Fits:
    """The fits within `watching`.

    Attributes:
        unshared: The class of each estimator that has learned numbers from the site's data alone, by the place of its
            fit.
        own_codes: The lists of names that such estimators have numbered, likewise, with the rows of each name. That
            number is 0 if it is unknown.
        after_fit: For some estimators, a function that replaces each of their fits before it is used.
    """

    def __init__(self) -> None:
        self.unshared: dict[str, str] = {}
        self.own_codes: dict[str, list[Counter[Any]]] = {}
        self.after_fit = WeakKeyDictionary[Any, Callable[[Any], object]]()
        self._fits = WeakKeyDictionary[Any, OwnFit]()
        self._is_paused = False

    @contextmanager
    def watching(self) -> Generator[None]:
        classes = [*map(class_named, MODULES)]
        classes += [getattr(import_module(f"sklearn.{module}"), name) for module in _OTHERS for name in _OTHERS[module]]
        with ExitStack() as stack:
            for watched in classes:
                stack.enter_context(replacing(watched, "fit", partial(self._fit, False)))
                stack.enter_context(replacing(watched, "fit_transform", partial(self._fit, True)))
                if inspect.isfunction(inspect.getattr_static(watched, "transform")):  # not every Pipeline has one
                    stack.enter_context(replacing(watched, "transform", self._transform))
            yield

    @contextmanager
    def paused(self) -> Generator[None]:
        was_paused = self._is_paused
        self._is_paused = True
        try:
            yield
        finally:
            self._is_paused = was_paused

    def take(self, estimator: Any) -> OwnFit | None:
        """Return the fit of an estimator that is being shared, if it has one."""
        fit = self._fits.pop(estimator, None)
        if fit is not None:
            self.unshared.pop(fit.place, None)
            self.own_codes.pop(fit.place, None)
        return fit

    def release_data(self) -> None:
        self._fits.clear()

    def _fit(
        self, transforms: bool, method: Callable[..., Any], estimator: Any, *arguments: Any, **options: Any
    ) -> Any:
        if self._is_paused:
            return method(estimator, *arguments, **options)

        vars(estimator).pop(RARE_ATTRIBUTE, None)
        arguments = tuple([*value] if isinstance(value, Iterator) else value for value in arguments)
        with self.paused():
            result = method(estimator, *arguments, **options)

        named = [options[name] for name in ("X", "raw_documents", "y") if name in options]
        data, *other_arguments = (*arguments, *named) or options.values()
        target = other_arguments[0] if other_arguments else None
        caller = sys._getframe(2)  # pyright: ignore[reportPrivateUsage]: documented
        fit = OwnFit(data=data, target=target, place=place_of(caller))
        self._fits[estimator] = fit
        if replace_fit := self.after_fit.get(estimator):
            replace_fit(estimator)
            return estimator.transform(data) if transforms else estimator

        fit.was_used = transforms
        if is_task_file(Path(caller.f_code.co_filename)):
            self._note_unshared(estimator, fit)
        return result

    def _note_unshared(self, estimator: Any, fit: OwnFit) -> None:
        for part in filter(_learns, _fitted_parts(estimator)):
            if lists := _codes_of(part):
                self.own_codes.setdefault(fit.place, []).extend(_with_rows(names, fit.data) for names in lists)
            else:
                self.unshared[fit.place] = type(estimator).__name__

    def _transform(self, method: Callable[..., Any], estimator: Any, *arguments: Any, **options: Any) -> Any:
        if not self._is_paused:
            for owner, fit in self._fits.items():
                steps = (step for _, step in getattr(owner, "steps", ()))
                fit.was_used |= owner is estimator or any(step is estimator for step in steps)
        if RARE_ATTRIBUTE in vars(estimator) and arguments:
            arguments = (without_rare_names(estimator, arguments[0]), *arguments[1:])
        return method(estimator, *arguments, **options)


def _fitted_parts(estimator: Any) -> Iterator[Any]:
    """Yield the simple estimators. A ColumnTransformer has fitted copies of those that it was given."""
    parts = [part for _, part, *_ in getattr(estimator, "transformers_", getattr(estimator, "steps", ()))]
    if not parts:
        yield estimator
    for part in parts:
        if hasattr(part, "fit"):
            yield from _fitted_parts(part)


def _codes_of(estimator: Any) -> list[list[Any]]:
    """Return the names that an encoder has numbered, for each column."""
    fields = vars(estimator)
    if type(estimator).__name__ not in KINDS:
        return []
    if vocabulary := fields.get("vocabulary_"):
        return [sorted(vocabulary, key=vocabulary.get)]
    return [[*names] for names in fields.get("categories_", [fields["classes_"]] if "classes_" in fields else [])]


def _with_rows(names: list[Any], data: Any) -> Counter[Any]:
    """Count the names in the column of the data that has just these."""
    rows = Counter[Any]()
    with suppress(TypeError, ValueError):  # sets of labels, or a sparse matrix
        columns = (data[name] for name in data.columns) if hasattr(data, "columns") else _columns_of_array(data)
        rows = next((counts for counts in map(Counter, columns) if counts.keys() == {*names}), rows)
    return Counter({name: rows[name] for name in names})


def _columns_of_array(data: Any) -> Any:
    return np.asarray(data, object).reshape(len(data), -1).T


def _learns(estimator: Any) -> bool:
    kind = KINDS.get(type(estimator).__name__)
    fixed_names = (getattr(estimator, name, None) for name in ("categories", "classes", "vocabulary"))
    has_fixed_names = any(names is not None and not isinstance(names, str) for names in fixed_names)
    is_constant = getattr(estimator, "strategy", "") == "constant"
    return (kind is None or kind.learns) and not has_fixed_names and not is_constant
