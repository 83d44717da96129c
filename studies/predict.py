"""Predictions of a study's model for new rows. A version has everything that they need, including its dictionary."""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Protocol, TextIO

import numpy as np
import torch
from torch import Tensor

from murmur.protocol.errors import OperatorError
from murmur.protocol.export import write_rows
from murmur.protocol.study_results import Fit, RiskFit, read_result
from murmur.studies.risk_model import RiskModel
from murmur.tables.blocks import Blocks, RowBlock, open_blocks, open_mapped
from murmur.tables.codes_or_labels import check_one_reading
from murmur.tables.columns import Column, Source
from murmur.tables.grid import find
from murmur.tables.study import Mapping as TableMapping
from murmur.tables.study import Study, check_labels, check_units, read_study
from murmur.tables.values import Value, convert

from .bins import assign_bins
from .design import Array, Design, encode_column, parse_design
from .families import family_named
from .formulas.expressions import Variable
from .formulas.selection import conditions
from .plan import RISK_MODELS
from .result import dictionary_text

# N = rows, K = columns


class FittedModel(Protocol):
    """A fitted model of a study."""

    @property
    def name(self) -> str:
        """The name of the column with its predictions."""
        ...

    @property
    def columns(self) -> tuple[str, ...]:
        """The study's columns that it needs."""
        ...

    @property
    def conditions(self) -> Sequence[Variable]:
        """The conditions of the filter that selected its rows."""
        ...

    def __call__(self, columns: Mapping[str, Array]) -> Array:
        """Return (N,) predictions from encoded columns: NaN if a needed value is missing, or a condition is not met."""
        ...


@dataclass(frozen=True, slots=True)
class RegressionModel:
    """A regression as a `FittedModel`.

    Its `inputs` are the columns of its terms and offsets, and its `weights` the coefficients of the scaled terms.
    `unused` has the categories without an estimate, by variable.
    """

    name: str
    inputs: tuple[str, ...]
    unused: Mapping[str, Sequence[str]]
    design: Design
    inverse_link: Callable[[Tensor], Tensor]
    weights: Tensor
    conditions: Sequence[Variable] = ()

    @property
    def columns(self) -> tuple[str, ...]:
        filter_columns = (name for condition in self.conditions for name in condition.columns)
        return tuple(dict.fromkeys((*self.inputs, *filter_columns)))

    def without(self, unchecked: Sequence[Variable]) -> RegressionModel:
        """Return the model without these conditions of its filter."""
        names = {condition.name for condition in unchecked}
        return replace(self, conditions=[condition for condition in self.conditions if condition.name not in names])

    def has_unused_level(self, variable: Variable, columns: Mapping[str, Array]) -> Array:
        """Return the (N,) mask of the rows with a level of this variable that has no estimate."""
        unused_levels = [variable.column.categories.index(code) for code in self.unused.get(variable.name, ())]
        return np.isin(variable.values(columns), unused_levels)

    def __call__(self, columns: Mapping[str, Array]) -> Array:
        design = self.design
        rows = len(columns[self.columns[0]])
        linear_predictor = design.inputs(columns, rows) @ self.weights.numpy() + design.offset(columns, rows)

        for variable in design.formula.variables:
            linear_predictor[self.has_unused_level(variable, columns)] = np.nan
        for condition in self.conditions:
            linear_predictor[condition.values(columns) != 1] = np.nan

        scaled_outcome = self.inverse_link(torch.from_numpy(linear_predictor)).numpy()
        return scaled_outcome * design.outcome.width + design.outcome.centre


@dataclass(frozen=True, slots=True)
class BinnedModel:
    """Curves, trees or a network as a `FittedModel`. These also predict for rows with missing values."""

    name: str
    columns: tuple[str, ...]
    analysis: RiskModel
    version: Mapping[str, Tensor]
    conditions: Sequence[Variable] = ()

    def __call__(self, columns: Mapping[str, Array]) -> Array:
        all_missing = np.full(len(columns[self.columns[0]]), np.nan)  # for the columns that the fit left out
        bins = assign_bins(self.version, [columns.get(name, all_missing) for name in self.analysis.columns])
        return self.analysis.log_odds(self.version, bins).sigmoid().numpy()


@dataclass(frozen=True, kw_only=True, slots=True)
class Predictions:
    """The counts of a table's rows after a prediction.

    Attributes:
        rows: The number of rows.
        unpredicted: The number of rows without a prediction.
        outside: The number of those that don't meet the model's filter.
        alerts: The number of rows whose risk is at or above the threshold; 0 without one.
        absent_columns: The filter's columns that the table lacks. Conditions with them were not checked.
    """

    rows: int
    unpredicted: int
    outside: int
    alerts: int
    absent_columns: Sequence[str]


def load_model(version: Mapping[str, Tensor]) -> tuple[FittedModel, Study]:
    """Return the model in the last version of a study's run, and the dictionary of its columns.

    Raises:
        OperatorError: The version has no model that can predict: it has statistics or survival curves, or a regression
            that has no terms, has site effects, or is of a family without predictions.
    """
    result = read_result(version)
    study = read_study(result.dictionary, "the model")
    if isinstance(result, RiskFit):
        return _load_risk_model(result, study, version), study
    if isinstance(result, Fit):
        return _load_regression(result, study, version), study
    raise OperatorError(f"this version has {result.kind}, which can't predict: use one from murmur study fit")


def write_predictions(
    model: FittedModel, study: Study, path: Path, mapping: TableMapping, file: TextIO, threshold: float | None = None
) -> Predictions:
    """Copy a table's rows to a CSV file, each with its prediction and the names of its missing values.

    The separator and the decimal mark follow the table's, so that the same spreadsheet program opens the file. Only
    one block of rows is in memory at a time.

    Args:
        model: The model, from `load_model`.
        study: Its dictionary.
        path: The table with the new rows.
        mapping: How that table names and writes the study's columns.
        file: Where to write.
        threshold: With one, a last column `alert` says whether each risk is at or above it.

    Raises:
        OperatorError: The table has a mistake that `murmur table check` would refuse too.
    """
    absent_columns: list[str] = []
    unchecked: list[Variable] = []
    if isinstance(model, RegressionModel):
        absent_columns = _absent_filter_columns(model, path, mapping)
        unchecked = [condition for condition in model.conditions if {*condition.columns} & {*absent_columns}]
        model = model.without(unchecked)

    row_count = 0
    unpredicted_count = 0
    outside_count = 0
    alert_count = 0
    decimal_mark = "."
    with open_mapped(path, study.part(model.columns), mapping) as table:
        separator = ";" if table.separator == ";" else ","
        sources = {name: mapping.source(name) for name in model.columns}
        _check_units_and_labels(table, study, sources)
        new_names = [model.name, "missing"]
        if threshold is not None:
            new_names.append("alert")
        header = [*(f"{name} (input)" if name in new_names else name for name in table.header), *new_names]

        category_cells = {name: set[str]() for name in model.columns if study.columns[name].categories}
        for block in table.blocks:
            columns: dict[str, Array] = {}
            for name, position in table.positions.items():
                cells = [row[position] for row in block.rows]
                if name in category_cells:
                    category_cells[name].update(cells)
                values, sources[name] = _convert_cells(name, study.columns[name], cells, block, sources[name])
                columns[name] = encode_column(study.columns[name], values)

            if not row_count:  # the first block decides the file's format
                uses_comma = separator == ";" and all(source.decimal != "." for source in sources.values())
                decimal_mark = "," if uses_comma else "."
                if not all(cell.isascii() for row in (table.header, *block.rows) for cell in row):
                    file.write("\ufeff")  # without a byte order mark, Excel does not read UTF-8
                write_rows(file, [header], separator)

            predictions = model(columns)
            gaps = _gaps(model, columns)
            for condition in unchecked:
                gaps[f"filter not checked: {condition.name}"] = [True] * len(predictions)
            rows = _output_rows(predictions, gaps, block, decimal_mark)
            if threshold is not None:
                alerts = _alerts(predictions, threshold)
                alert_count += alerts.count("yes")
                rows = ([*row, alert] for row, alert in zip(rows, alerts, strict=True))
            write_rows(file, rows, separator)

            row_count += len(predictions)
            unpredicted_count += int(np.isnan(predictions).sum())
            outside_count += _count_outside(model, columns)

    # Any block may have the value that tells codes from labels.
    for name, distinct_cells in category_cells.items():
        file_labels = table.labels.get(table.positions[name], {})
        check_one_reading(name, study.columns[name], sources[name], distinct_cells, file_labels)

    if not row_count:
        write_rows(file, [header], separator)
    return Predictions(
        rows=row_count,
        unpredicted=unpredicted_count,
        outside=outside_count,
        alerts=alert_count,
        absent_columns=absent_columns,
    )


def _load_risk_model(result: RiskFit, study: Study, version: Mapping[str, Tensor]) -> BinnedModel:
    analysis = RISK_MODELS[result.kind](dictionary=dictionary_text(study))
    needed_columns = tuple(name for name in analysis.columns if name not in result.left_out)
    if "used" not in version:
        version = _upgrade_trees(version, analysis)
    return BinnedModel("risk", needed_columns, analysis, version)


def _load_regression(result: Fit, study: Study, version: Mapping[str, Tensor]) -> RegressionModel:
    """Rebuild a regression's design from its formula and dictionary, or raise OperatorError if it can't predict."""
    family = family_named(result.family)
    if not family.inverse_link:
        raise OperatorError(f"a {family.title} regression can't predict for new patients: fit a logistic regression")

    design = parse_design(result.formula, study, family).with_merged(result.merged_levels)
    inputs = (*design.formula.variables, *design.formula.offsets)
    needed_columns = tuple(dict.fromkeys(name for variable in inputs for name in variable.columns))
    if result.site_effects:
        raise OperatorError(
            "a model with site effects can't predict, because each site keeps its intercept. Repeat the fit without "
            f"--site-effects, or name an earlier run: murmur study status {study.name} lists them"
        )
    if not needed_columns:
        raise OperatorError("a model without terms predicts the same for every row: fit a formula with terms")

    return RegressionModel(
        name=family.prediction,
        inputs=needed_columns,
        unused=result.unused,
        design=design,
        inverse_link=family.inverse_link,
        weights=version["weights"].double(),
        conditions=conditions(result.where, study),
    )


def _upgrade_trees(version: Mapping[str, Tensor], analysis: RiskModel) -> dict[str, Tensor]:
    """Convert trees from their first format, which used all columns and scaled the edges of numbers from -1 to 1."""
    ranges_K2 = torch.tensor([column.range or (-1.0, 1.0) for column in analysis.columns.values()])
    low, high = ranges_K2.T[:, :, None]
    edges = low + (version["edges"] + 1) / 2 * (high - low)
    return {**version, "edges": edges.float(), "used": torch.ones(len(low))}


def _absent_filter_columns(model: RegressionModel, path: Path, mapping: TableMapping) -> list[str]:
    """Return the columns that only the model's filter needs, and that the table lacks."""
    filter_columns = [name for name in model.columns if name not in model.inputs]
    if not filter_columns:
        return []

    input_names = [*dict.fromkeys(map(mapping.name_in_table, model.inputs))]
    with open_blocks(path, input_names, mapping.format) as table:
        return [name for name in filter_columns if not find(table.header, mapping.name_in_table(name))]


def _count_outside(model: FittedModel, columns: Mapping[str, Array]) -> int:
    """Return the number of rows that fail a condition of the model's filter."""
    failures = [condition.values(columns) == 0 for condition in model.conditions]
    return int(np.any(failures, axis=0).sum())


def _check_units_and_labels(table: Blocks, study: Study, sources: Mapping[str, Source]) -> None:
    """Raise OperatorError if the table's file states units or labels that contradict the study or the mapping."""
    units = {name: table.units.get(position, "") for name, position in table.positions.items()}
    for name, source in sources.items():
        check_units(units, name, study.columns[name], source)
        check_labels(table.labels.get(table.positions[name], {}), name, study.columns[name], source)


def _gaps(model: FittedModel, columns: Mapping[str, Array]) -> dict[str, list[bool]]:
    """Return which rows lack a usable value, and which fail each condition, by the text that says so."""
    masks = {name: np.isnan(values) for name, values in columns.items()}
    if isinstance(model, RegressionModel):
        for variable in (*model.design.formula.variables, *model.design.formula.offsets):
            lacks_column = np.any([np.isnan(columns[name]) for name in variable.columns], axis=0)
            is_undefined = np.isnan(variable.values(columns)) & ~lacks_column
            is_missing = masks.get(variable.name, False)
            masks[variable.name] = is_missing | is_undefined | model.has_unused_level(variable, columns)
    for condition in model.conditions:
        masks[f"outside the filter {condition.name}"] = condition.values(columns) == 0
    return {text: mask.tolist() for text, mask in masks.items() if mask.any()}


def _output_rows(
    predictions: Array, gaps: Mapping[str, Sequence[bool]], block: RowBlock, decimal_mark: str
) -> Iterator[Sequence[Any]]:
    """Yield each of a block's rows with two more cells: its prediction, and its `_gaps`."""
    for index, (row, prediction) in enumerate(zip(block.rows, predictions.tolist(), strict=True)):
        missing_names = ", ".join(text for text, applies in gaps.items() if applies[index])
        prediction_text = "" if math.isnan(prediction) else f"{prediction:.6g}".replace(".", decimal_mark)
        yield [*row, prediction_text, missing_names]


def _alerts(risks: Array, threshold: float) -> list[str]:
    """Return for each risk whether it is at or above the threshold. A row without a risk gets an empty cell."""
    answers = np.where(risks >= threshold, "yes", "no")
    return np.where(np.isnan(risks), "", answers).tolist()


def _convert_cells(
    name: str, column: Column, cells: list[str], block: RowBlock, source: Source
) -> tuple[list[Value], Source]:
    """Return the values of one column's cells in a block, and the source with which to read the next block.

    If exactly one decimal mark explains this block's values, the returned source has it. So all later blocks are read
    with the same mark, even if they would be ambiguous by themselves.
    """
    values = convert(name, column, cells, block.row_numbers, source)
    if source.decimal or column.categories or not any("," in cell or "." in cell for cell in cells):
        return values, source

    def explains_values(decimal_mark: str) -> bool:
        with_mark = source.model_copy(update={"decimal": decimal_mark})
        try:
            return convert(name, column, cells, block.row_numbers, with_mark) == values
        except OperatorError:
            return False

    possible_marks = [mark for mark in (".", ",") if explains_values(mark)]
    if len(possible_marks) == 1:
        return values, source.model_copy(update={"decimal": possible_marks[0]})
    return values, source
