"""Fits scikit-learn's scalers, imputers, encoders and vectorizers to all sites' data.

A fit is stored as a few invented rows that give the same result: for a StandardScaler, mean - sd and mean + sd. Fitting
these again needs nothing private of scikit-learn, so sites may have different versions of it.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterator
from importlib import import_module
from itertools import chain
from numbers import Integral
from typing import Any, NamedTuple

import numpy as np

from murmur.protocol.errors import OperatorError

from .columns import Floats, columns_in
from .encoding import is_gap
from .rare_names import RARE_ATTRIBUTE, add_rare_names
from .sums import Sums, count_names

Fit = dict[str, Any]  # what `apply_fit` reads


def _cells(data: Any, dtype: Any) -> Any:
    """Convert a table as scikit-learn's estimators do. With the dtype None, it keeps its own."""
    check_array = import_module("sklearn.utils").check_array
    return check_array(data, accept_sparse="csc", dtype=dtype, ensure_all_finite=False)


def _numbers(data: Any) -> Any:
    return _cells(data, np.float64)


def _counts_by_column(data: Any) -> list[Counter[Any]]:
    if hasattr(data, "iloc"):  # each column has its own type
        return [count_names(data.iloc[:, place]) for place in range(data.shape[1])]
    return [count_names(column) for column in np.asarray(data, object).T]


def _table_of(*rows: Floats) -> list[list[float]]:
    return np.stack(rows, 1).tolist()


def _standard(_: Any, data: Any, sums: Sums) -> Fit:
    count, mean, sd = sums.moments(_numbers(data))
    return {"table": _table_of(mean - sd, mean + sd), "attributes": {"n_samples_seen_": count}}


def _range(_: Any, data: Any, sums: Sums) -> Fit:
    return {"table": _table_of(*sums.extremes(_numbers(data)))}


def _robust(scaler: Any, data: Any, sums: Sums) -> Fit:
    from scipy.special import ndtri

    low_share, high_share = (percent / 100 for percent in scaler.quantile_range)
    low, median, high = sums.quantiles(_numbers(data), [low_share, 0.5, high_share])
    scale = np.where(high > low, high - low, 1.0)
    if scaler.unit_variance:  # rounded, because all sites must get the same bits
        scale /= round(float(ndtri(high_share) - ndtri(low_share)), 10)
    return {"table": _table_of(median), "attributes": {"scale_": scale if scaler.with_scaling else None}}


def _imputer(imputer: Any, data: Any, sums: Sums) -> Fit:
    marker = imputer.missing_values
    has_listed_texts = isinstance(data, list) and any(isinstance(cell, str) for row in data for cell in row)
    own_dtype = object if has_listed_texts else None
    cells = _cells(data, own_dtype if imputer.strategy in ("constant", "most_frequent") else np.float64)
    if is_gap(marker) and cells.dtype.kind != "O":
        marker = math.nan
    indicator = import_module("sklearn.impute").MissingIndicator(missing_values=marker, features="all", sparse="auto")
    is_missing: Any = indicator.fit_transform(cells)
    gaps_C = np.ravel(is_missing.sum(0))
    has_texts, *has_values = sums.anywhere([cells.dtype.kind == "O", *(gaps_C < cells.shape[0])])

    fills = _fills(imputer, cells, is_missing, has_texts, sums)
    table = [[fill if is_known else marker] for fill, is_known in zip(fills, has_values, strict=True)]
    if imputer.add_indicator:
        for column, has_gaps in zip(table, sums.anywhere(gaps_C > 0), strict=True):
            column.append(marker if has_gaps else column[0])
    if has_texts:
        return {"table": table, "dtype": "object"}

    # An imputer that is fitted to whole numbers takes tables of any numbers, and keeps their dtype.
    keeps_dtype = imputer.strategy in ("constant", "most_frequent") and isinstance(marker, Integral)
    is_whole = keeps_dtype and not isinstance(imputer.fill_value, float) and all(fill % 1 == 0 for fill in fills)
    return {"table": table, "dtype": "int64" if is_whole else "float64"}


def _fills(imputer: Any, cells: Any, is_missing: Any, has_texts: bool, sums: Sums) -> list[Any]:
    """Return the value with which an imputer fills each column."""
    if imputer.strategy == "constant":  # it ignores the values
        any_number = 31_415 if isinstance(imputer.missing_values, Integral) else math.pi
        return ["any" if has_texts else any_number] * cells.shape[1]
    if imputer.strategy == "most_frequent":
        own = [*_known_names(cells, is_missing)]
        counters = sums.counts(own)
        lacks_value = [bool(counts) and not counter for counts, counter in zip(own, counters, strict=True)]
        if any(lacks_value):
            raise OperatorError(
                'a column has no value that is frequent at any site: impute it with strategy="median" or "constant"'
            ).without_data()
        return [next(iter(counter), math.nan) for counter in counters]

    if imputer.strategy == "mean":
        return sums.moments(_with_nan(cells, is_missing)).mean_C.tolist()
    if imputer.strategy == "median":
        return sums.quantiles(_with_nan(cells, is_missing), [0.5])[0].tolist()
    raise OperatorError("murmur.shared can't pool an imputer's own function: use strategy=\"median\"").without_data()


def _with_nan(cells: Any, is_missing: Any) -> Any:
    numbers = cells.astype(np.float64)
    numbers[is_missing.nonzero()] = np.nan  # in a sparse table, a gap is a stored value
    return numbers


def _known_names(cells: Any, is_missing: Any) -> Iterator[Counter[Any]]:
    if hasattr(cells, "tocsc"):
        columns = columns_in(_with_nan(cells, is_missing))
        return (count_names(column.values) + Counter({0.0: column.repeats}) for column in columns)
    return (count_names(column[~gaps]) for column, gaps in zip(cells.T, is_missing.T, strict=True))


def _frequent_names(counts_by_column: list[Counter[Any]], sums: Sums) -> list[list[Any]]:
    names_by_column = sums.names(counts_by_column)
    if not all(names_by_column):
        raise OperatorError(
            "a column has no name that is frequent at any site, and rare names stay there: leave the column out"
        ).without_data()
    return names_by_column


def _labels(encoder: Any, labels: Any, sums: Sums) -> Fit:
    counts = [count_names(np.asarray(labels))]
    names = _frequent_names(counts, sums)
    fails_on_unknown = type(encoder).__name__ == "LabelEncoder"
    attributes = add_rare_names(names, counts, sums) if fails_on_unknown else {}
    return {"labels": names[0]} | attributes


def _label_sets(binarizer: Any, label_sets: Any, sums: Sums) -> Fit:
    if binarizer.classes is not None:
        return {"label_set": [*binarizer.classes]}
    return {"label_set": _frequent_names([count_names(chain.from_iterable(map(set, label_sets)))], sums)[0]}


def _categories(encoder: Any, data: Any, sums: Sums) -> Fit:
    if encoder.min_frequency or encoder.max_categories:
        raise OperatorError(
            "murmur.shared leaves out rare categories itself: remove min_frequency and max_categories"
        ).without_data()
    is_strict = encoder.handle_unknown == "error"
    is_one_hot = type(encoder).__name__ == "OneHotEncoder"
    attributes: Fit = {}
    if isinstance(encoder.categories, str):
        counts = _counts_by_column(data)
        categories = _frequent_names(counts, sums)
        if is_strict and not is_one_hot:
            attributes = add_rare_names(categories, counts, sums)
    else:
        categories = [[*names] for names in encoder.categories]

    rows = max(map(len, categories))
    table = [names + names[:1] * (rows - len(names)) for names in categories]
    return {"table": table, "ignores_unknown": is_strict and is_one_hot and sums.lacks_names} | attributes


def _vocabulary(vectorizer: Any, texts: Any, sums: Sums) -> Fit:
    analyze = vectorizer.build_analyzer()
    own_uses = Counter[str]()
    own_texts = Counter[str]()
    for tokens in map(analyze, texts):
        own_uses.update(set(tokens) if vectorizer.binary else tokens)
        own_texts.update(set(tokens))

    (text_count,) = sums.add_counts([len(texts)])
    if vectorizer.vocabulary is not None:
        terms = sorted(vectorizer.vocabulary_, key=vectorizer.vocabulary_.get)
        counts = sums.add_counts(own_texts[term] if sums.is_group(own_texts[term]) else 0 for term in terms)
        texts_with = dict(zip(terms, counts, strict=True))
    else:
        (texts_with,) = sums.counts([own_texts])
        limits: tuple[Any, Any] = (vectorizer.min_df, vectorizer.max_df)
        fewest, most = (float(limit if isinstance(limit, Integral) else limit * text_count) for limit in limits)
        terms = sorted(term for term, count in texts_with.items() if fewest <= count <= most)
        if vectorizer.max_features is not None:
            uses = Counter(dict(zip(terms, sums.add_counts(own_uses[term] for term in terms), strict=True)))
            terms = sorted(term for term, _ in uses.most_common(vectorizer.max_features))
    return {"terms": terms, "texts": text_count, "texts_with": [texts_with[term] for term in terms]}


def _stateless(_: Any, data: Any, __: Sums) -> Fit:
    return {"table": [[1.0]] * np.shape(data)[1]} if np.ndim(data) == 2 else {}


def _own_attributes(estimator: Any, *_: object) -> Fit:
    return {"attributes": {name: value for name, value in vars(estimator).items() if _is_fitted_attribute(name)}}


class Kind(NamedTuple):
    """A class of scikit-learn: its module there, and the function that fits it."""

    module: str
    pool: Callable[[Any, Any, Sums], Fit]

    @property
    def has_sums(self) -> bool:
        return self.pool is not _own_attributes

    @property
    def learns(self) -> bool:
        return self.pool is not _stateless


KINDS = {
    "StandardScaler": Kind("preprocessing", _standard),
    "MinMaxScaler": Kind("preprocessing", _range),
    "MaxAbsScaler": Kind("preprocessing", _range),
    "RobustScaler": Kind("preprocessing", _robust),
    "SimpleImputer": Kind("impute", _imputer),
    "LabelEncoder": Kind("preprocessing", _labels),
    "LabelBinarizer": Kind("preprocessing", _labels),
    "MultiLabelBinarizer": Kind("preprocessing", _label_sets),
    "OneHotEncoder": Kind("preprocessing", _categories),
    "OrdinalEncoder": Kind("preprocessing", _categories),
    "CountVectorizer": Kind("feature_extraction.text", _vocabulary),
    "TfidfVectorizer": Kind("feature_extraction.text", _vocabulary),
    "Binarizer": Kind("preprocessing", _stateless),
    "FunctionTransformer": Kind("preprocessing", _stateless),
    "Normalizer": Kind("preprocessing", _stateless),
    "PolynomialFeatures": Kind("preprocessing", _stateless),
    "PCA": Kind("decomposition", _own_attributes),
    "TruncatedSVD": Kind("decomposition", _own_attributes),
    "QuantileTransformer": Kind("preprocessing", _own_attributes),
    "SelectKBest": Kind("feature_selection", _own_attributes),
    "VarianceThreshold": Kind("feature_selection", _own_attributes),
}


def apply_fit(estimator: Any, fit: Fit, columns: list[Any] | None) -> None:
    """Give an estimator a stored fit. `columns` are those of its data, if that was a table of pandas."""
    if fit.get("ignores_unknown"):  # a rare category gets zeros
        estimator.handle_unknown = "ignore"
    vars(estimator).pop(RARE_ATTRIBUTE, None)  # of an earlier fit

    if hasattr(estimator, "build_analyzer"):  # first, because its own `fit` may read the files that it is given
        _set_vocabulary(estimator, fit)
    elif "table" in fit:
        estimator.fit(as_table(fit["table"], columns, fit.get("dtype")))
    elif "labels" in fit:
        estimator.fit(_as_column(fit["labels"]))
    elif "label_set" in fit:
        estimator.fit([fit["label_set"]])

    for name, value in fit.get("attributes", {}).items():
        if _is_fitted_attribute(name):
            setattr(estimator, name, value)


def as_table(values_by_column: list[list[Any]], columns: list[Any] | None, dtype: str | None = None) -> Any:
    arrays = [_as_column(values, dtype) for values in values_by_column]
    if columns is None:
        return np.stack(arrays, 1)
    pandas = import_module("pandas")
    table = pandas.concat([pandas.Series(array, dtype=array.dtype) for array in arrays], axis=1)
    return table.set_axis(columns, axis=1)


def _as_column(values: list[Any], dtype: str | None = None) -> Any:
    has_texts = any(isinstance(value, str) for value in values)
    return np.array(values, object if has_texts else dtype)


def _set_vocabulary(vectorizer: Any, fit: Fit) -> None:
    settings = {name: getattr(vectorizer, name) for name in ("vocabulary", "analyzer", "input")}
    vectorizer.set_params(vocabulary=fit["terms"], analyzer=list, input="content")
    vectorizer.fit([fit["terms"]])
    vectorizer.set_params(**settings)

    if getattr(vectorizer, "use_idf", False):
        smoothing = int(vectorizer.smooth_idf)
        texts_with = np.maximum(1, np.array(fit["texts_with"]) + smoothing)
        idf = 1 + np.log((fit["texts"] + smoothing) / texts_with)
        vectorizer.idf_ = idf.astype(vectorizer.idf_.dtype)


def _is_fitted_attribute(name: str) -> bool:
    return name.endswith("_") and not name.startswith("_")
