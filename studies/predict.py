"""A study's model on new rows: the version has all that this needs, its dictionary included."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol, TextIO

import numpy as np
import torch
from torch import Tensor

from murmur.protocol.errors import OperatorError
from murmur.protocol.export import write_rows
from murmur.protocol.study_results import Fit, RiskFit, read_result
from murmur.studies.risk_model import RiskModel
from murmur.tables.blocks import RowBlock, open_mapped
from murmur.tables.columns import Column, Source
from murmur.tables.study import Mapping as TableMapping
from murmur.tables.study import Study, check_labels, check_units, read_study
from murmur.tables.values import Value, convert

from .bins import binned
from .design import Array, Design, encoded, parse
from .families import family_named
from .plan import RISK_MODELS
from .result import dictionary_text

# N = rows


class FittedModel(Protocol):
    """A fitted model of a study."""

    @property
    def name(self) -> str:
        """Of the column that it adds."""
        ...

    @property
    def columns(self) -> tuple[str, ...]:
        """That it needs."""
        ...

    @property
    def unused(self) -> Mapping[str, Sequence[str]]:
        """The categories that it has no estimate for, by column. They count as missing."""
        ...

    def __call__(self, columns: Mapping[str, Array]) -> Array:
        """(N,) predictions, NaN where a needed value is missing. columns: as `encoded` gives them."""
        ...


@dataclass(frozen=True, slots=True)
class RegressionModel:
    name: str
    columns: tuple[str, ...]
    unused: Mapping[str, Sequence[str]]
    design: Design
    inverse_link: Callable[[Tensor], Tensor]
    weights: Tensor

    def __call__(self, columns: Mapping[str, Array]) -> Array:
        design = self.design
        rows = len(columns[self.columns[0]])
        eta = design.inputs(columns, rows) @ self.weights.numpy() + design.offset(columns, rows)
        for one in design.formula.variables:
            levels = [one.column.categories.index(code) for code in self.unused.get(one.name, ())]
            eta[np.isin(one.values(columns), levels)] = np.nan
        return self.inverse_link(torch.from_numpy(eta)).numpy() * design.outcome.width + design.outcome.centre


@dataclass(frozen=True, slots=True)
class BinnedModel:
    """Curves, trees or a network; they also predict for rows with missing values."""

    name: str
    columns: tuple[str, ...]
    kind: RiskModel
    version: Mapping[str, Tensor]
    unused: Mapping[str, Sequence[str]] = field(default_factory=dict[str, Sequence[str]])

    def __call__(self, columns: Mapping[str, Array]) -> Array:
        unused = np.full(len(columns[self.columns[0]]), np.nan)
        bins = binned(self.version, [columns.get(name, unused) for name in self.kind.columns])
        return self.kind.log_odds(self.version, bins).sigmoid().numpy()


def load_model(version: Mapping[str, Tensor]) -> tuple[FittedModel, Study]:
    """The model of a version's tensors, and its dictionary. Raises OperatorError if it predicts nothing."""
    result = read_result(version)
    study = read_study(result.dictionary, "the model")
    if isinstance(result, RiskFit):
        kind = RISK_MODELS[result.kind](dictionary=dictionary_text(study))
        needed = tuple(name for name in kind.columns if name not in result.left_out)
        return BinnedModel("risk", needed, kind, version if "used" in version else _upgraded(version, kind)), study
    if not isinstance(result, Fit):
        raise OperatorError(f"this version has {result.kind}, which can't predict: use one from murmur study fit")
    family = family_named(result.family)
    if not family.inverse_link:
        raise OperatorError(f"a {family.title} regression can't predict for new patients: fit a logistic regression")
    design = parse(result.formula, study, family)
    inputs = (*design.formula.variables, *design.formula.offsets)
    needed = tuple(dict.fromkeys(name for one in inputs for name in one.columns))
    if result.site_effects or not needed:
        raise OperatorError("a model can only predict if it has terms and no site effects, which stay at the sites")
    weights = version["weights"].double()
    return RegressionModel(family.prediction, needed, result.unused, design, family.inverse_link, weights), study


def write_predictions(
    model: FittedModel, study: Study, path: Path, mapping: TableMapping, file: TextIO
) -> tuple[int, int]:
    """Write the table's rows with a prediction and the names of missing values, in a form that its spreadsheet opens.

    Returns the number of rows, and of those without a prediction. A block of rows is in memory at a time.
    Raises OperatorError for what `murmur table check` refuses.
    """
    rows = 0
    unpredicted = 0
    mark = "."
    with open_mapped(path, study.part(model.columns), mapping) as table:
        separator = ";" if table.separator == ";" else ","
        sources = {name: mapping.source(name) for name in model.columns}
        units = {name: table.units.get(place, "") for name, place in table.places.items()}
        for name, source in sources.items():
            check_units(units, name, study.columns[name], source)
            check_labels(table.labels.get(table.places[name], {}), name, study.columns[name], source)
        header = [*table.header, model.name, "missing"]
        for block in table.blocks:
            columns: dict[str, Array] = {}
            for name, place in table.places.items():
                cells = [row[place] for row in block.rows]
                values, sources[name] = _values(name, study.columns[name], cells, block, sources[name])
                if unused := model.unused.get(name):
                    values = [None if value in unused else value for value in values]
                columns[name] = encoded(study.columns[name], values)
            if not rows:
                mark = "," if separator == ";" and all(one.decimal != "." for one in sources.values()) else "."
                if not all(cell.isascii() for row in (table.header, *block.rows) for cell in row):
                    file.write("\ufeff")  # without a byte order mark, Excel does not read UTF-8
                write_rows(file, [header], separator)
            predictions = model(columns)
            write_rows(file, _rows(predictions, columns, block, mark), separator)
            rows = rows + len(predictions)
            unpredicted = unpredicted + int(np.isnan(predictions).sum())
    if not rows:
        write_rows(file, [header], separator)
    return rows, unpredicted


def _upgraded(version: Mapping[str, Tensor], kind: RiskModel) -> dict[str, Tensor]:
    """Trees in their first format, which used all columns and scaled the edges of numbers from -1 to 1."""
    low, high = torch.tensor([column.range or (-1.0, 1.0) for column in kind.columns.values()]).T[:, :, None]
    return {**version, "edges": (low + (version["edges"] + 1) / 2 * (high - low)).float(), "used": torch.ones(len(low))}


def _rows(predictions: Array, columns: Mapping[str, Array], block: RowBlock, mark: str) -> Iterator[Sequence[Any]]:
    unknown = {name: mask.tolist() for name, column in columns.items() if (mask := np.isnan(column)).any()}
    for at, (row, value) in enumerate(zip(block.rows, predictions.tolist(), strict=True)):
        lacking = ", ".join(name for name, missing in unknown.items() if missing[at])
        yield [*row, f"{value:.6g}".replace(".", mark) if value == value else "", lacking]


def _values(name: str, column: Column, cells: list[str], block: RowBlock, source: Source) -> tuple[list[Value], Source]:
    """A block's values. Once one block shows what the decimal mark is, it is the one of all further blocks."""
    values = convert(name, column, cells, block.numbers, source)
    if source.decimal or column.categories or not any("," in cell or "." in cell for cell in cells):
        return values, source
    fitting = [mark for mark in (".", ",") if _same(name, column, cells, block, source, mark, values)]
    return values, source.model_copy(update={"decimal": fitting[0]}) if len(fitting) == 1 else source


def _same(
    name: str, column: Column, cells: list[str], block: RowBlock, source: Source, mark: str, values: list[Value]
) -> bool:
    try:
        return convert(name, column, cells, block.numbers, source.model_copy(update={"decimal": mark})) == values
    except OperatorError:
        return False
