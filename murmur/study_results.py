"""A study's results with their models: save them, export them, and predict for new rows."""

import io
import tempfile
import warnings
from abc import abstractmethod
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from pydantic import PrivateAttr

from murmur.protocol.errors import OperatorError
from murmur.protocol.formula_syntax import formula_of
from murmur.protocol.study_results import (
    NOTES,
    RISK_TITLES,
    Estimate,
    Fit,
    Model,
    Result,
    RiskFit,
    Summary,
    SurvivalCurves,
    read_result,
)
from murmur.protocol.study_results.texts import INTERNAL_WARNINGS
from murmur.protocol.system.files import whole_file

if TYPE_CHECKING:
    from torch import Tensor

    from murmur import Client
    from murmur.studies.predict import Predictions


class SavedResult(Result):
    """A result with the tensors of its version."""

    _tensors: dict[str, Tensor] = PrivateAttr()

    def save(self, path: str | Path) -> None:
        """Write the result with its model, its dictionary and its warnings.

        Args:
            path: A `.safetensors` file for `load_result` and `murmur predict`, or for trees and curves a `.json` file
                for xgboost and shap.

        Raises:
            OperatorError: This kind of result has no such format.
        """
        from murmur.aggregation.algorithm.files import write_tensors
        from murmur.studies.result import with_result_fields
        from murmur.studies.xgboost_file import xgboost_json

        path = Path(path)
        check_files(self.kind, save=path)
        if path.suffix == ".json":
            path.write_text(xgboost_json(self._tensors), encoding="utf-8")
        else:
            # A version lacks these warnings, because the coordinator keeps them with its run.
            fields = {"to_check", "unfit", "outdated", "unrecorded"}
            warning_fields = {name: value for name, value in self.to_dict().items() if name in fields}
            write_tensors(path, with_result_fields(self._tensors, warning_fields))

    def frame(self) -> Any:
        """Return the statistics, the points of the curves, the estimates or the importances as a `pandas.DataFrame`.

        Raises:
            OperatorError: pandas is not installed.
        """
        from murmur.web.charts.notebook import data_frame
        from murmur.web.paper.sections import section

        return data_frame(section(self).records, "to_dict()")

    def _repr_html_(self) -> str:
        from murmur.web.charts.notebook import titled_html
        from murmur.web.paper.report import result_html
        from murmur.web.paper.sections import section

        return titled_html(section(self).title, result_html(self))


class SavedModel(SavedResult, Model):
    """A regression or a risk model."""

    @property
    @abstractmethod
    def specification(self) -> str:
        """The kind of model and its formula, as in "logistic regression ill ~ age + sex"."""

    @property
    def population(self) -> str:
        """The rows that the model was fitted to, as in "212 rows from 3 sites with age >= 65"."""
        selection = f" with {self.where_text}" if self.where else ", without a filter"
        return f"{self.rows} rows from {self.sites} sites{selection}"

    def predict(
        self, table: str | Path, out: str | Path, *, mapping: str | Path | None = None, threshold: float | None = None
    ) -> tuple[int, int]:
        """Copy a table's rows to a CSV file, with two more columns: the prediction, and the names of missing values.

        The prediction is the risk of the modelled event, such as "died = Yes", or else the outcome's expected value.
        A regression gives none for a row that lacks one of its inputs, or that doesn't meet its filter.
        Python's `warnings` report such rows outside the `population`, a filter that the table lacks the columns for,
        and a model that is outdated.

        Args:
            table: The table with new rows. It stays on this machine.
            out: The CSV file to write.
            mapping: A `map.toml`. Without it, the table must have the study's names, units and codes.
            threshold: A risk. A further column `alert` then says whether each row's risk is at or above it.

        Returns:
            The number of rows, and of those without a prediction.

        Raises:
            OperatorError: The table doesn't fit the dictionary, `out` is the table or names another format, or the
                model can't predict, as with a Cox regression or site effects.
        """
        predictions = self.write_predictions(table, out, mapping=mapping, threshold=threshold)
        for warning in self.prediction_warnings(predictions):
            warnings.warn(f"{self.specification}: {warning}", stacklevel=2)
        return predictions.rows, predictions.unpredicted

    def write_predictions(
        self, table: str | Path, out: str | Path, *, mapping: str | Path | None = None, threshold: float | None = None
    ) -> Predictions:
        """Write the file of `predict`, and return its counts for `prediction_warnings` instead of warning."""
        from murmur.studies.predict import load_model, write_predictions
        from murmur.tables.study import Mapping, load_mapping

        table = Path(table)
        out = Path(out)
        if out.suffix.lower() in (".xlsx", ".xls", ".ods", ".parquet") or out.resolve() == table.resolve():
            raise OperatorError("--out needs a .csv file other than the table, for example risk.csv")
        if threshold is not None and not self.event:
            raise OperatorError(f"a threshold is for risks, and this model predicts {self.target}: leave it out")
        if threshold is not None and not 0 < threshold < 1:
            raise OperatorError(f"the threshold is a risk between 0 and 1, not {threshold:g}: write 7 % as 0.07")

        model, study = load_model(self._tensors)
        with whole_file(out) as file:
            text_file = io.TextIOWrapper(file, encoding="utf-8", newline="")
            column_mapping = load_mapping(Path(mapping)) if mapping else Mapping()
            predictions = write_predictions(model, study, table, column_mapping, text_file, threshold)
            text_file.detach()  # flushes, and leaves the file open for `whole_file`
        return predictions

    def prediction_warnings(self, predictions: Predictions) -> list[str]:
        """Return the reasons to doubt a table's predictions: those of the model, then those of the rows."""
        texts = self.history_warnings
        if predictions.outside:
            texts.append(
                f"Rows outside the model's population ({self.where_text}) have no prediction: "
                f"{predictions.outside} of {predictions.rows}."
            )
        if predictions.absent_columns:
            texts.append(
                f"The predictions only hold for rows with {self.where_text}. This was not checked, because the table "
                f"lacks {', '.join(predictions.absent_columns)}: add it, or name its column in a map."
            )
        return texts

    def _write_csv(
        self, path: str | Path, header: Sequence[str], rows: Iterable[Sequence[Any]], *extra_attributes: str
    ) -> None:
        """Write rows as CSV. Each also says what was modelled, so that it can be copied alone.

        For that, each row ends with the same attributes of this result, including `extra_attributes`, and its notes.
        """
        from murmur.protocol.export import write_rows

        check_files(self.kind, csv=Path(path))
        attributes = ("outcome", "event", "event_label", "events", "rows", "sites", *extra_attributes)
        shared_cells = [getattr(self, attribute) for attribute in attributes]
        notes = [NOTES[key].format(**values) for key, values in self.note_values() if key not in INTERNAL_WARNINGS]
        shared_cells.append(" ".join(notes))

        with Path(path).open("w", encoding="utf-8", newline="") as file:
            full_header = [*header, *attributes, "notes"]
            full_rows = [[*row, *shared_cells] for row in rows]
            write_rows(file, [full_header, *full_rows])


class StatisticsResult(SavedResult, Summary):
    """The statistics of a study's columns; see `Summary` for its attributes."""

    def to_csv(self, path: str | Path) -> None:
        """Write the table as a paper prints it, with its notes. `frame` has the numbers with all digits."""
        from murmur.web.paper.parts import Table
        from murmur.web.paper.report import table_csv
        from murmur.web.paper.sections import section

        check_files(self.kind, csv=Path(path))
        report_section = section(self)
        table = next(part for part in report_section.parts if isinstance(part, Table))
        Path(path).write_bytes(table_csv(table, report_section).encode())


class SurvivalResult(SavedResult, SurvivalCurves):
    """Kaplan-Meier curves; see `SurvivalCurves` for its attributes."""

    def to_csv(self, path: str | Path) -> None:
        """Write a row for each group and each time of the grid."""
        from murmur.web.paper.report import records_csv
        from murmur.web.paper.sections import section

        check_files(self.kind, csv=Path(path))
        Path(path).write_bytes(records_csv(section(self)).encode())

    def plot(self, path: str | Path) -> None:
        """Write the curves with their intervals and the numbers at risk to an `.svg` file."""
        from murmur.web.paper.survival_plot import survival_plot

        check_files(self.kind, plot=Path(path))
        Path(path).write_text(survival_plot(self), encoding="utf-8")


class RegressionResult(SavedModel, Fit):
    """A fitted regression; see `Fit` for its attributes."""

    @property
    def specification(self) -> str:
        return f"{self.family_title} regression {self.formula}"

    @property
    def paragraph(self) -> str:
        """The method and the estimates in the words of a paper."""
        from murmur.studies.report import paragraph

        return paragraph(self)

    def to_csv(self, path: str | Path) -> None:
        """Write a row for each term."""
        rows = [[*estimate.model_dump().values(), self.references.get(estimate.column)] for estimate in self.estimates]
        self._write_csv(path, [*Estimate.model_fields, "reference"], rows, "people", "time", "effect")

    def plot(self, path: str | Path) -> None:
        """Write a forest plot to an `.svg` file: of the sites' own estimates if there are any, or else of the terms."""
        check_files(self.kind, plot=Path(path))
        Path(path).write_text(self._repr_svg_(), encoding="utf-8")

    def _repr_svg_(self) -> str:
        from murmur.web.charts.forest import forest
        from murmur.web.paper.site_forest import site_forest

        has_site_estimates = any(site.estimates for site in self.site_fits)
        return str(site_forest(self) if has_site_estimates else forest(self))


class RiskModelResult(SavedModel, RiskFit):
    """Fitted curves, trees or a network; see `RiskFit` for its attributes."""

    @property
    def specification(self) -> str:
        predictors = [name for name in self.dictionary["columns"] if name not in (self.outcome, *self.left_out)]
        return f"{RISK_TITLES[self.kind].lower()} {formula_of(self.outcome, predictors)}"

    def to_csv(self, path: str | Path) -> None:
        """Write a row for the intercept, and one for each bin of the curves.

        Raises:
            OperatorError: The model consists of trees or is a network.
        """
        points = [(name, *point) for name, curve in self.curves.items() for point in curve]
        intercept = ("", "constant", float(self._tensors["base"]))
        self._write_csv(path, ("column", "value", "log_odds"), [intercept, *points])


StudyResult = StatisticsResult | SurvivalResult | RegressionResult | RiskModelResult


def load_result(path: str | Path) -> StudyResult:
    """Read a result that was saved or pulled.

    Args:
        path: A `.safetensors` file.

    Returns:
        The statistics, regression or risk model.

    Raises:
        OperatorError: The file has no result of a study.
    """
    from murmur.aggregation.algorithm.files import read_tensors

    return result_of(read_tensors(Path(path)))


def result_of(tensors: dict[str, Tensor]) -> StudyResult:
    """Return the result in a version's tensors, as the class that can save and export it.

    Raises:
        OperatorError: The tensors contain no result.
    """
    stored = read_result(tensors)
    classes = {
        Summary: StatisticsResult,
        SurvivalCurves: SurvivalResult,
        Fit: RegressionResult,
        RiskFit: RiskModelResult,
    }
    result_class = classes[type(stored)]
    fields = {name: getattr(stored, name) for name in stored.model_fields_set}
    result = result_class(**fields)
    result._tensors = tensors  # pyright: ignore[reportPrivateUsage]  # pydantic takes no private attributes as arguments
    return result


def download(client: Client, sha256: str) -> dict[str, Tensor]:
    """Download a coordinator's version, and return its tensors."""
    from murmur.aggregation.algorithm.files import read_tensors

    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / "version.safetensors"
        client.pull(sha256, file)
        return read_tensors(file)


def check_files(kind: str, *, csv: Path | None = None, plot: Path | None = None, save: Path | None = None) -> None:
    """Check that the files of the options --csv, --plot and --out can be written for this kind of result.

    Raises:
        OperatorError: The kind has no such format, a file has the wrong suffix, or its folder does not exist.
    """
    if csv and kind in ("trees", "network"):
        raise OperatorError("--csv is for statistics, survival curves, regressions and curves")
    if plot and kind not in ("regression", "survival"):
        raise OperatorError("--plot is for regressions and survival curves; the study's page shows the other results")
    if plot and plot.suffix.lower() != ".svg":
        raise OperatorError(f"the plot is an SVG file, which Word and browsers open: use {plot.stem}.svg")

    save_suffixes = (".safetensors", ".json") if kind in ("trees", "curves") else (".safetensors",)
    if save and save.suffix not in save_suffixes:
        raise OperatorError("--out writes .safetensors for murmur predict, or trees and curves as xgboost's .json")

    for path in (csv, plot, save):
        if path and not path.parent.is_dir():
            raise OperatorError(f"there is no folder {path.parent}")
