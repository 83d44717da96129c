"""The form with which people ask a study's questions."""

from typing import Literal, assert_never

from pydantic import BaseModel, Field

from murmur.protocol.errors import OperatorError
from murmur.protocol.families import FAMILY_DESCRIPTIONS
from murmur.protocol.formula_syntax import formula_of
from murmur.protocol.questions import FitQuestion, Question, RiskQuestion, StatsQuestion, SurvivalQuestion
from murmur.protocol.studies import StudyView

from ..text.language import _

Ask = Literal["stats", "fit", "survival", "fit_risk_model"]


class QuestionForm(BaseModel):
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
    by_site: bool = False
    tests: bool = False
    kind: str = "curves"
    purpose: str = Field(default="", max_length=2000)

    def to_question(self) -> Question:
        """Return the question that the fields ask.

        Raises:
            OperatorError: The fields contradict each other. The analysis checks everything else.
        """
        where = self.where.strip()
        match self.ask:
            case "stats":
                return StatsQuestion(
                    by=self.by, columns=self.columns, where=where, tests=self.tests, by_site=self.by_site
                )
            case "survival":
                if not self.outcome or not self.time:
                    raise OperatorError(_("Choose the outcome and the follow-up time."))
                groups = [self.by] if self.by else []
                # This writes "Surv(time, outcome) ~ by", or "~ 1" without groups.
                formula = formula_of(self.outcome, groups, time=self.time)
                return SurvivalQuestion(formula=formula, event=self.event, where=where)
            case "fit_risk_model":
                return RiskQuestion(kind=self.kind, formula=self._model_formula(), event=self.event)
            case "fit":
                return FitQuestion(
                    formula=self._model_formula(),
                    where=where,
                    family=self.family,
                    event=self.event,
                    time=self.time,
                    site_effects=self.site_effects,
                    errors=self.errors,
                    weights=self.weights,
                    by_site=self.by_site,
                )
            case _:
                assert_never(self.ask)

    def _model_formula(self) -> str:
        typed_formula = self.formula.strip()
        if bool(typed_formula) == bool(self.columns):
            raise OperatorError(_("Either choose columns or write a formula."))
        if not typed_formula and not self.outcome:
            raise OperatorError(_("Choose the outcome."))
        return typed_formula or formula_of(self.outcome, self.columns)


def family_choices() -> dict[str, str]:
    """Return the label of each family of regression, by name, in the reader's language."""
    labels = {"auto": _("By the outcome")}
    for family in FAMILY_DESCRIPTIONS.values():
        labels[family.name] = _(family.label)
    return labels


def choices(study: StudyView) -> dict[str, dict[str, str]]:
    """Return the labels of the columns that the form offers, by name, for each kind of field."""
    labels: dict[str, dict[str, str]] = {"all": {}, "numbers": {}, "groups": {}, "binary": {}}
    for name, column in study.values["columns"].items():
        if name == study.values.get("person") or column.get("type") in ("text", "date"):
            continue

        label = f"{column['label']} ({name})" if column.get("label") else name
        categories = column.get("categories", ())
        labels["all"][name] = label
        labels["groups" if categories else "numbers"][name] = label
        if len(categories) == 2:
            labels["binary"][name] = label
    return labels
