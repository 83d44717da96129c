"""The form for a study's questions: its fields as the arguments of a method of `murmur.study.Analyses`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Literal

from pydantic import BaseModel, Field

from murmur.protocol.errors import OperatorError
from murmur.protocol.studies import StudyView

from ..text.language import _

Ask = Literal["stats", "fit", "survival", "fit_risk_model"]


class Question(BaseModel):
    """The fields of all kinds of questions. The form shows only those that `ask` uses."""

    ask: Ask = "fit"
    outcome: str = ""
    time: str = ""
    event: str = ""
    by: str = ""
    columns: list[str] = []
    formula: str = ""
    where: str = ""
    family: str = "auto"
    errors: str = "auto"
    weights: str = ""
    site_effects: bool = False
    kind: str = "curves"
    purpose: str = Field(default="", max_length=2000)

    def arguments(self) -> dict[str, Any]:
        """Raises OperatorError if the fields contradict each other. The analysis checks everything else."""
        where = self.where.strip()
        if self.ask == "stats":
            return {"by": self.by, "columns": self.columns, "where": where}
        if self.ask == "survival":
            formula = f"Surv({_quoted(self.time)}, {_quoted(self.outcome)}) ~ {_sum([self.by] * bool(self.by)) or 1}"
            return {"formula": formula, "event": self.event, "where": where}
        model = {"formula": self._formula(), "event": self.event}
        if self.ask == "fit_risk_model":
            return model | {"kind": self.kind}
        options = self.model_dump(include={"time", "family", "errors", "weights", "site_effects"})
        return model | options | {"where": where}

    def _formula(self) -> str:
        if bool(self.formula.strip()) == bool(self.columns):
            raise OperatorError(_("Either choose columns or write a formula."))
        return self.formula.strip() or f"{_quoted(self.outcome)} ~ {_sum(self.columns)}"


def choices(study: StudyView) -> dict[str, dict[str, str]]:
    """The columns that the form's fields offer, with their labels."""
    offered: dict[str, dict[str, str]] = {"all": {}, "numbers": {}, "groups": {}, "binary": {}}
    for name, column in study.values["columns"].items():
        if name != study.values.get("person") and column.get("type") not in ("text", "date"):
            categories = len(column.get("categories", ()))
            for key in ("all", "groups" if categories else "numbers", *["binary"] * (categories == 2)):
                offered[key][name] = f"{column['label']} ({name})" if column.get("label") else name
    return offered


def _sum(columns: Sequence[str]) -> str:
    return " + ".join(map(_quoted, columns))


def _quoted(column: str) -> str:
    return column if column.isidentifier() else f"`{column}`"
