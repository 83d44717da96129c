"""Pools and restores an estimator of scikit-learn, which may be a Pipeline or a ColumnTransformer of others."""

import warnings
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from importlib import import_module
from typing import Any, NoReturn

import numpy as np

from murmur.protocol.errors import OperatorError
from murmur.protocol.system.callables import signature_of

from .encoding import encode
from .estimators import KINDS, Kind, apply_fit, as_table
from .rare_names import RARE_ATTRIBUTE, without_rare_names
from .sums import Sums

Stored = dict[str, Any]  # an estimator's class, settings and fit, as values for `encode`
_COLUMN_SETTINGS = ("transformer_weights", "verbose_feature_names_out")
MODULES = {"Pipeline": "pipeline", "ColumnTransformer": "compose"} | {name: kind.module for name, kind in KINDS.items()}


def class_named(name: str) -> Any:
    return getattr(import_module(f"sklearn.{MODULES[name]}"), name)


def simple_estimators(estimator: Any) -> Iterator[Any]:
    """Yield an estimator, or those that it consists of."""
    if type(estimator) is class_named("Pipeline"):
        parts = [step for _, step in estimator.steps]
    elif type(estimator) is class_named("ColumnTransformer"):
        parts = [estimator.remainder, *(part for _, part, _ in estimator.transformers)]
    else:
        yield estimator
        return
    for part in filter(_is_estimator, parts):
        yield from simple_estimators(part)


def kind_of(estimator: Any) -> Kind:
    name = type(estimator).__name__
    if name not in KINDS or type(estimator) is not class_named(name):
        raise OperatorError(
            f"murmur.shared can't store a {name}: use one of {', '.join(KINDS)}, or share its numbers as arrays"
        ).without_data()
    return KINDS[name]


def columns_of(data: Any) -> list[Any] | None:
    """Return the names in a table or a column of pandas."""
    if hasattr(data, "columns"):
        return [*data.columns]
    return [data.name] if hasattr(data, "iloc") else None


def pool(estimator: Any, data: Any, target: Any, sums: Sums) -> Stored:
    """Return the fit to all sites' data of an estimator that has been fitted to this site's."""
    name = type(estimator).__name__
    stored = {"class": name, "columns": columns_of(data), "output": _output_of(estimator)}
    if name == "Pipeline":
        return stored | {"steps": [*_pool_steps(estimator, data, target, sums)]}
    if name == "ColumnTransformer":
        return stored | _pool_columns(estimator, data, target, sums)
    return stored | _settings_of(estimator) | {"fit": kind_of(estimator).pool(estimator, data, sums)}


def restore(stored: Stored | str | None, own: Any = None) -> Any:
    """Give the site's own estimator a stored fit, and return it. Without one, return a new estimator."""
    if own is not None:
        _require_same(
            stored["class"] if isinstance(stored, dict) else stored, type(own).__name__ if _is_estimator(own) else own
        )
    if not isinstance(stored, dict):  # "drop" or "passthrough"
        return stored

    with warnings.catch_warnings(action="ignore"):  # they would be about the invented rows
        if stored["class"] == "Pipeline":
            estimator = _restore_steps(stored, own)
        elif stored["class"] == "ColumnTransformer":
            estimator = _restore_columns(stored, own)
        else:
            estimator = _create(stored) if own is None else own
            apply_fit(estimator, stored["fit"], stored["columns"])
            if own is None and RARE_ATTRIBUTE in vars(estimator):  # in a run, `Fits` does this
                estimator.transform = partial(_transform_rare, estimator)
        if stored["output"]:
            estimator.set_output(transform=stored["output"])
    return estimator


def _transform_rare(encoder: Any, data: Any) -> Any:
    return type(encoder).transform(encoder, without_rare_names(encoder, data))


def _require_same(stored: object, own: object) -> None:
    """A model's file only brings numbers and names. The site's code decides which steps read which columns."""
    if stored != own:
        raise OperatorError(
            f"the model's shared value has {stored} where this code has {own}: use the code that trained the model, or "
            "start without --init"
        )


def _pool_steps(pipeline: Any, data: Any, target: Any, sums: Sums) -> Iterator[tuple[str, Any]]:
    """Fit each step to what the pooled steps before it make of the data."""
    for name, step in pipeline.steps:
        if not _is_estimator(step):
            yield name, step
            continue
        stored = pool(step.fit(data, target), data, target, sums)
        data = restore(stored, step).transform(data)
        yield name, stored


def _restore_steps(stored: Stored, own: Any) -> Any:
    if own is None:
        return class_named("Pipeline")([(name, restore(step)) for name, step in stored["steps"]])

    _require_same([name for name, _ in stored["steps"]], [*own.named_steps])
    for name, step in stored["steps"]:
        if _is_estimator(own[name]):
            restore(step, own[name])
    return own


def _select(table: Any, selection: Any) -> Any:
    return import_module("sklearn.utils")._safe_indexing(table, selection, axis=1)  # public in spite of its name


def _used_parts(transformer: Any, columns: list[Any] | None) -> Iterator[tuple[str, Any, Any]]:
    """Yield the name, the estimator and the positions of the columns; one number for a single column of texts."""
    width = transformer.n_features_in_ if columns is None else len(columns)
    positions = as_table([[place] for place in range(width)], columns)
    for name, part, selection in transformer.transformers_:
        places = np.asarray(_select(positions, selection))[0].tolist()
        if _is_estimator(part) and places != []:
            yield name, part, places


def read_columns(estimator: Any, columns: list[Any]) -> list[Any]:
    """Return those of a table's columns that a fitted estimator reads. A ColumnTransformer may drop the target."""
    while hasattr(estimator, "steps"):
        estimator = estimator[0]
    if not hasattr(estimator, "transformers_"):
        return columns
    places = {place for *_, part_places in _used_parts(estimator, columns) for place in np.ravel(part_places)}
    return [columns[place] for place in sorted(places)]


def _pool_columns(transformer: Any, data: Any, target: Any, sums: Sums) -> Stored:
    parts: list[Stored] = []
    has_sparse_part = False
    cells = filled_cells = 0
    for name, part, places in _used_parts(transformer, columns_of(data)):
        part_data = _select(data, places)
        stored = pool(part, part_data, target, sums)
        output = restore(stored, part).transform(part_data)
        parts.append({"name": name, "places": places, "outputs": output.shape[1], "estimator": stored})

        has_sparse_part |= hasattr(output, "nnz")
        cells += output.shape[0] * output.shape[1]
        filled_cells += output.size

    is_sparse = False
    if has_sparse_part:
        cells, filled_cells = sums.add_sizes([cells, filled_cells])
        is_sparse = filled_cells < transformer.sparse_threshold * cells
    settings = {name: getattr(transformer, name) for name in _COLUMN_SETTINGS}
    return {"parts": parts, "width": transformer.n_features_in_, "is_sparse": is_sparse, "settings": settings}


def _restore_columns(stored: Stored, own: Any) -> Any:
    """Fit a ColumnTransformer whose parts only have the right number of outputs, and then insert the real parts."""
    columns = stored["columns"]
    has_names = columns is not None and all(isinstance(column, str) for column in columns)
    own_parts = {} if own is None else own.named_transformers_
    if own is not None:
        own_places = [(name, places) for name, _, places in _used_parts(own, columns)]
        _require_same([(part["name"], part["places"]) for part in stored["parts"]], own_places)

    parts: list[Any] = []
    placeholders: list[Any] = []
    for part in stored["parts"]:
        selection = np.array(columns)[part["places"]].tolist() if has_names else part["places"]
        zeros = class_named("FunctionTransformer")(partial(_zeros, part["outputs"]))
        parts.append((part["name"], restore(part["estimator"], own_parts.get(part["name"])), selection))
        placeholders.append((part["name"], zeros, selection))

    used = {place for part in stored["parts"] for place in np.ravel(part["places"])}
    if dropped := [place for place in range(stored["width"]) if place not in used]:  # or the remainder would get them
        for transformers in (parts, placeholders):
            transformers.insert(0, ("unused columns", "drop", dropped))

    has_remainder = parts[-1][0] == "remainder"
    remainder = placeholders.pop()[1] if has_remainder else "drop"
    settings = {name: stored["settings"][name] for name in _COLUMN_SETTINGS}
    transformer = class_named("ColumnTransformer")(placeholders, remainder=remainder, **settings)
    transformer.fit(as_table([[0.0]] * stored["width"], columns))
    transformer.transformers_[: len(parts)] = parts
    transformer.sparse_output_ = stored["is_sparse"]
    transformer.remainder = parts.pop()[1] if has_remainder else "drop"
    transformer.transformers = parts
    transformer._remainder = ("remainder", transformer.remainder, transformer._remainder[2])  # or a pickle needs Murmur
    if own is None:
        return transformer
    vars(own).update(vars(transformer) | own.get_params(deep=False))
    return own


def _zeros(outputs: int, rows: Any) -> Any:
    return np.zeros((len(rows), outputs))


def _settings_of(estimator: Any) -> Stored:
    """Return the arguments that are not defaults, and the names of those that can't be stored, such as functions."""
    parameters = signature_of(type(estimator)).parameters
    arguments = estimator.get_params(deep=False)
    changed = {name: value for name, value in arguments.items() if repr(value) != repr(parameters[name].default)}
    settings: dict[str, Any] = {}
    for name, value in changed.items():
        with suppress(TypeError):
            encode(value)
            settings[name] = value
    return {"settings": settings, "functions": sorted(changed.keys() - settings.keys())}


def _create(stored: Stored) -> Any:
    functions = {name: partial(_refuse_call, stored["class"], name) for name in stored["functions"]}
    unchecked = {"check_inverse": False} if "inverse_func" in functions else {}
    return class_named(stored["class"])(**stored["settings"] | functions | unchecked)


def _refuse_call(class_name: str, argument: str, *_: object) -> NoReturn:
    raise OperatorError(f"a model's file has no code: give the {class_name} its function with set_params({argument}=…)")


def _output_of(estimator: Any) -> str | None:
    """Return the choice of `set_output`, for which scikit-learn has no getter."""
    return getattr(estimator, "_sklearn_output_config", {}).get("transform")


def _is_estimator(part: Any) -> bool:
    return part is not None and not isinstance(part, str)
