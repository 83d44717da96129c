"""A study's name never switches to the result of another question."""

from datetime import UTC, datetime
from typing import Any

import pytest

from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe import parse_recipe
from murmur.protocol.result_names import choose_run, describe_analysis
from murmur.protocol.views import RunView
from murmur.studies import plan
from murmur.study.runs import Plan
from murmur.tables.study import read_study

COLUMNS = {
    "age": {"range": [18, 110]},
    "days": {"range": [0, 1000]},
    "months": {"range": [0, 40]},
    "ill": {"type": "yes/no"},
}
STUDY = read_study({"name": "heart", "outcome": "ill", "columns": COLUMNS}, "heart")


def run_of(run_id: str, analysis: plan.Analysis | None, state: str = "finished") -> RunView:
    """Return the run of an analysis, or without one a training."""
    recipe: dict[str, Any] = {"name": "heart", "task": "heart", "rounds": 9}
    if analysis:
        recipe["strategy"] = {"name": f"study.{analysis.kind}", "options": Plan.of(analysis).options}
    times = {"created_at": datetime(2026, 1, 1, tzinfo=UTC), "finished_at": None}
    view = {"id": run_id, "name": "heart", "state": state, "round": 9, "rounds": 9, "version": 9, **times}
    return RunView.model_validate(view | {"recipe": parse_recipe(recipe)})


MAIN = run_of("main", plan.regression(STUDY, "ill ~ age"))


@pytest.mark.parametrize(
    ("analysis", "text"),
    [
        (plan.regression(STUDY, "ill ~ age", where="age > 65"), "ill ~ age, event yes, where age > 65"),
        (plan.regression(STUDY, "ill ~ age + days"), "logistic regression ill ~ age + days"),
        (plan.regression(STUDY, "ill ~ age", event="no"), "ill ~ age, event no"),
        (plan.regression(STUDY, "ill ~ age", weights="days"), "weighted by days"),
        (plan.regression(STUDY, "ill ~ age", site_effects=True), "with site effects"),
        (plan.regression(STUDY, "ill ~ age", time="months"), "Cox regression ill ~ age, time months"),
        (plan.risk_model(STUDY, "trees", "ill ~ age"), "trees ill ~ age, event yes"),
        (plan.survival(STUDY, "Surv(days, ill) ~ 1", event="no"), "survival Surv(days, ill) ~ 1, event no"),
        (plan.statistics(STUDY, by="ill", columns=["age"]), "statistics of age, ill, by ill"),
    ],
)
def test_another_question_makes_the_name_ambiguous(analysis: plan.Analysis, text: str):
    with pytest.raises(OperatorError, match="'heart' is the name of 2 different results") as refusal:
        choose_run("heart", [run_of("other", analysis), MAIN, MAIN])
    _, other, main = refusal.value.detail.splitlines()
    assert other.startswith("  other  ") and text in other
    assert main == "  main  logistic regression ill ~ age, event yes"


def test_a_repeated_question_takes_over_the_name():
    again = run_of("again", plan.regression(STUDY, "ill~age", "logistic", event="yes", errors="robust"))
    assert choose_run("heart", [again, MAIN]) is again


@pytest.mark.parametrize("state", ["running", "failed", "stopped"])
def test_an_analysis_without_a_result_leaves_the_name_alone(state: str):
    other = run_of("other", plan.regression(STUDY, "ill ~ days"), state)
    assert choose_run("heart", [other, MAIN]) is MAIN


def test_a_newer_training_has_the_name_as_before():
    training = run_of("training", None)
    assert choose_run("heart", [training, MAIN]) is training


def test_a_handwritten_recipe_is_described_by_its_kind():
    strategy = MAIN.recipe.strategy.model_copy(update={"options": {"dictionary": "[]"}})
    recipe = MAIN.recipe.model_copy(update={"strategy": strategy})
    assert describe_analysis(MAIN.model_copy(update={"recipe": recipe})) == "regression"
