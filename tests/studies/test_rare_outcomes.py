"""Trees for a rare outcome: bounded leaves, finer bins and options, and what a result says about alerts."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

from murmur.protocol.errors import OperatorError
from murmur.protocol.study_results import RiskFit, read_result
from murmur.studies import plan
from murmur.studies.bins import cells_of, count_bins, edges_of, slots_for
from murmur.studies.predict import load_model
from murmur.studies.tree_tensors import MOST_STEP, find_best_splits
from murmur.studies.xgboost_file import xgboost_json
from murmur.tables.columns import Column
from murmur.tables.study import Study, make_study
from murmur.web.paper.questions import question_of, questions_text, read_questions
from murmur.web.paper.sections import section

from .federation import Federation

DICTIONARY = """
name = "payments"
outcome = "fraud"
[columns]
amount = { range = [-6, 6] }
noise = { range = [-6, 6] }
fraud = { type = "yes/no" }
"""
OPTIONS = {"rounds": 4, "together": 2, "depth": 2, "bins": 100}


@pytest.fixture(scope="module")
def payments(tmp_path_factory: pytest.TempPathFactory) -> Federation:
    """Of the 3 % of the rows with an amount above 1.9, a third are fraud. No other row is. Some noise is missing."""
    draw = np.random.default_rng(0)
    tables: dict[str, list[dict[str, Any]]] = {}
    for site in "abc":
        tables[site] = []
        for amount, noise in draw.normal(size=(3000, 2)).round(3).tolist():
            is_fraud = amount > 1.9 and draw.random() < 1 / 3
            tables[site].append({"amount": amount, "noise": noise if noise < 1 else "", "fraud": int(is_fraud)})
    return Federation(tmp_path_factory.mktemp("payments"), DICTIONARY, tables)


@pytest.fixture(scope="module")
def version(payments: Federation) -> Mapping[str, Tensor]:
    payments.run(plan.risk_model(payments.study, "trees", options=OPTIONS))
    return payments.model


@pytest.fixture(scope="module")
def result(version: Mapping[str, Tensor]) -> RiskFit:
    fit = read_result(version)
    assert isinstance(fit, RiskFit)
    return fit


def study_with(column_count: int) -> Study:
    columns = {f"x{index}": Column(range=(0, 1)) for index in range(column_count)}
    return make_study("wide", columns | {"y": Column(categories=("0", "1"))}, "y")


@pytest.mark.parametrize("limit", [0, 5])
def test_a_leaf_with_many_unexpected_events_takes_a_bounded_step(limit: int):
    sums = torch.zeros(1, 1, slots_for(32), 3, dtype=torch.float64)
    sums[0, 0, 0] = torch.tensor([9.9, 9.8, 990])  # no event at a risk of 0.01
    sums[0, 0, 1] = torch.tensor([-49.0, 1.0, 100])  # 50 events; Newton's step would be 24.5
    left, right = find_best_splits(sums, ridge=1.0, min_people=20, limit=limit).values[0].tolist()
    assert right == MOST_STEP
    assert left == pytest.approx(-1 if limit else -9.9 / 10.8)


@pytest.mark.release
def test_trees_find_a_rare_outcome(result: RiskFit):
    assert result.auc and result.auc > 0.98
    assert result.alerts and result.alerts.average_precision > 20 * result.alerts.event_share


@pytest.mark.parametrize(
    ("people", "columns", "bins"),
    [(900, 10, 32), (6_400, 10, 64), (24_000, 10, 128), (48_000, 6, 256), (48_000, 30, 128), (48_000, 100, 32)],
)
def test_large_and_narrow_tables_get_finer_bins(people: int, columns: int, bins: int):
    assert plan.risk_model(study_with(columns), "trees").bin_count(people) == bins
    assert plan.risk_model(study_with(columns), "curves").bin_count(people) == 32


@pytest.mark.parametrize("bins", [4, 128])
def test_only_numbers_follow_the_count_of_bins(bins: int):
    """Disclosure control counts 32 groups of categories, so a model must not tell more of them apart."""
    number = Column(type="whole", range=(0, 1024))
    categories = Column(categories=tuple(f"c{index}" for index in range(50)))
    values = np.arange(1024.0).repeat(10)
    edges = [edges_of(column, cells_of(column, values), bins=bins) for column in (number, categories)]
    assert count_bins(torch.stack(edges)) == [bins, 32]


def test_a_model_has_its_own_bins_also_in_its_xgboost_file(version: Mapping[str, Tensor]):
    import xgboost

    assert version["edges"].shape == (2, 99) and version["value"].shape == (8, 7)
    inputs = np.random.default_rng(1).normal(1, 1, (200, 2))
    inputs[::3, 0] = np.nan
    inputs[::4, 1] = np.nan
    model, _ = load_model(version)
    booster = xgboost.Booster(model_file=bytearray(xgboost_json(version).encode()))
    risks = model({"amount": inputs[:, 0], "noise": inputs[:, 1]})
    assert booster.inplace_predict(inputs) == pytest.approx(risks, abs=1e-6)


def test_a_report_repeats_the_options(result: RiskFit, payments: Federation, tmp_path: Path):
    assert result.options == OPTIONS and result.bins == 100
    (tmp_path / "questions.toml").write_text(questions_text("payments", [result]))
    (question,) = read_questions(tmp_path / "questions.toml")
    assert question == question_of(result)
    assert plan.analysis_of(payments.study, question) == plan.risk_model(payments.study, "trees", options=OPTIONS)


@pytest.mark.parametrize(
    ("kind", "options", "message"),
    [
        ("trees", {"fewest": 1}, "no option 'fewest': use rounds, together, depth, bins, rate"),
        ("trees", {"depth": 0}, "a whole number from 1 to 10"),
        ("trees", {"bins": 64.5}, "a whole number from 2 to 256"),
        ("trees", {"rounds": True}, "a whole number"),
        ("trees", {"rate": "fast"}, "above 0 and up to 1"),
        ("trees", {"rate": float("nan")}, "above 0 and up to 1"),
        ("trees", {"depth": 10, "together": 64, "bins": 256}, "send 1,213 MB .* lower depth, together or bins"),
        ("curves", {"rounds": 3}, "only trees have options"),
    ],
)
def test_wrong_options_are_refused_before_a_run(kind: str, options: dict[str, Any], message: str):
    with pytest.raises(OperatorError, match=message):
        plan.risk_model(study_with(10), kind, options=options)


def test_a_lower_depth_makes_the_sums_small_enough():
    trees = plan.risk_model(study_with(10), "trees", options={"depth": 9, "together": 64, "bins": 256})
    assert trees.steps == 6 * 9


def test_a_result_shows_thresholds_and_the_precision_recall_curve(result: RiskFit):
    shown = section(result)
    assert {"thresholds", "precision-recall"} <= {part.name for part in shown.parts}
    notes = " ".join(shown.notes)
    assert "The average precision is 0." in notes and "chosen on the same data" in notes
    assert not shown.warnings


@pytest.mark.release
def test_a_regression_shows_thresholds_for_a_rare_event(payments: Federation):
    fit = payments.fit("fraud ~ amount")
    assert [point.target.value for point in fit.alerts.points] == [0.01, 0.05]
    assert "thresholds" in {part.name for part in section(fit).parts}


def test_a_result_warns_if_it_is_worse_than_guessing(result: RiskFit):
    assert result.performance
    reversed_performance = result.performance.model_copy(update={"auc": 0.1, "auc_low": 0.05, "auc_high": 0.15})
    (warning,) = section(result.model_copy(update={"performance": reversed_performance})).warnings
    assert "worse than guessing" in warning


def test_an_earlier_result_without_these_figures_still_opens(result: RiskFit):
    stored = result.model_dump(mode="json") | {"dictionary": result.dictionary}
    del stored["bins"], stored["options"], stored["performance"]["precision_recall"]
    earlier = RiskFit.model_validate(stored)
    assert "thresholds" not in {part.name for part in section(earlier).parts}
    assert "options" not in questions_text("payments", [earlier])
