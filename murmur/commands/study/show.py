"""A study's result on the terminal, as JSON, and as files."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from murmur.output import print_json
from murmur.protocol.errors import OperatorError

from .fit import picture, show_regression, show_risk_model
from .stats import show_stats

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True, slots=True)
class OutputFiles:
    """The files that a command's options ask for."""

    csv: Path | None = None
    plot: Path | None = None
    save: Path | None = None

    def check(self, kind: str) -> None:
        """Raise OperatorError if a file can't be written for this kind of result. Call it before a long run."""
        if self.csv and kind not in ("regression", "curves"):
            raise OperatorError("--csv is for regressions and curves")
        if self.plot and kind != "regression":
            raise OperatorError("--plot is for regressions; the study's page shows the other results")
        if self.plot and self.plot.suffix.lower() != ".svg":
            raise OperatorError(
                f"the forest plot is an SVG file, which Word and browsers open: use {self.plot.stem}.svg"
            )
        suffixes = (".safetensors", ".json") if kind in ("trees", "curves") else (".safetensors",)
        if self.save and self.save.suffix not in suffixes:
            raise OperatorError("--save writes .safetensors for murmur predict, or trees and curves as xgboost's .json")
        for path in (self.csv, self.plot, self.save):
            if path and not path.parent.is_dir():
                raise OperatorError(f"there is no folder {path.parent}")

    def write(self, version: dict[str, Tensor]) -> None:
        from murmur.aggregation.algorithm.files import write_tensors
        from murmur.studies.report import Fit
        from murmur.studies.result import read_result
        from murmur.studies.xgboost_file import xgboost_json
        from murmur.tables.export import write_rows

        found, _ = read_result(version)
        self.check(found["kind"])
        if self.csv and found["kind"] == "curves":
            points = [(name, *point) for name, curve in found["curves"].items() for point in curve]
            with self.csv.open("w", encoding="utf-8", newline="") as file:
                write_rows(file, [("column", "value", "log_odds"), ("", "constant", float(version["base"])), *points])
        elif self.csv:
            self.csv.write_text(Fit.read(found).csv(), encoding="utf-8")
        if self.plot:
            self.plot.write_text(picture(Fit.read(found)), encoding="utf-8")
        if self.save and self.save.suffix == ".json":
            self.save.write_text(xgboost_json(version), encoding="utf-8")
        elif self.save:
            write_tensors(self.save, version)


def show_result(version: dict[str, Tensor], *, as_json: bool = False) -> None:
    """Print a version's result of any kind."""
    from murmur.studies.report import Fit
    from murmur.studies.result import read_result

    found, study = read_result(version)
    if as_json:
        print_json(found)
    elif found["kind"] == "statistics":
        show_stats(found, study)
    elif found["kind"] == "regression":
        show_regression(Fit.read(found), study)
    else:
        show_risk_model(found, study)
