"""What an evaluation calls a model's outputs, and what it says about people and labels."""

from datetime import UTC, datetime
from typing import Any

import numpy as np
import pytest

from murmur.protocol.evaluation.comparison import ALONE, FEDERATED, SiteComparison
from murmur.protocol.evaluation.pooling import measure
from murmur.protocol.evaluation.predictions import Predictions
from murmur.protocol.evaluation.results import Evaluation, Scores
from murmur.web.paper.comparison import site_section
from murmur.web.paper.evaluation import evaluation_section
from murmur.web.paper.parts import Section, Table

NOW = datetime(2026, 1, 1, tzinfo=UTC)
LOGITS = np.sin(np.arange(12 * 21.0)).reshape(12, 21)
LABELS = np.tile(np.arange(12.0)[:, None] % 2, 21)
INDEPENDENT = "split into training and test data assume independent examples"


def scores_of(kind: str, outputs: int) -> Scores:
    if kind == "segmentation":
        return measure(Predictions.of(kind, LOGITS.reshape(12, 3, 7), np.arange(84).reshape(12, 7) % 3))
    labels = np.arange(12) % outputs if kind == "classes" else LABELS[:, :outputs]
    return measure(Predictions.of(kind, LOGITS[:, :outputs], labels))


def text_of(section: Section) -> str:
    parts = [f"{part.caption} {part.rows}" if isinstance(part, Table) else part.svg for part in section.parts]
    return " ".join([*parts, *section.notes, *section.warnings])


def shown(**fields: Any) -> str:
    return text_of(evaluation_section(Evaluation(model="a" * 64, run="e", state="finished", created_at=NOW, **fields)))


@pytest.mark.parametrize(
    ("kind", "outputs", "classes", "present", "absent"),
    [
        ("findings", 2, ["mass", "edema"], ["'AUC, mass'", "'Precision, edema'", ">edema<"], ["lass 1", "outcome is"]),
        ("findings", 1, ["mass"], ["The outcome is mass.", "Predicted: Positive"], ["Predicted: mass"]),
        ("findings", 1, ["mass", "edema"], ["Predicted: Positive"], ["edema"]),
        ("findings", 3, ["mass", "edema"], ["'AUC, class 2'", ">Class 2<"], ["edema"]),
        ("findings", 21, [], ["more than 20 findings, there is no AUC"], ["20 classes"]),
        ("classes", 3, ["cat", "dog", "fox"], ["'Sensitivity, fox'", ">fox<", "Predicted: fox"], ["lass 2"]),
        ("segmentation", 3, ["liver", "tumor"], ["'Dice, liver'", "'Dice, tumor'"], ["Background"]),
        ("regression", 1, ["age"], ["['RMSE', ", "The outcome is age."], ["class"]),
        ("regression", 1, [], ["['RMSE', "], ["outcome"]),
    ],
)
def test_outputs_have_the_recipes_names_if_these_fit(kind, outputs, classes, present, absent):
    text = shown(pooled=scores_of(kind, outputs), classes=classes)
    assert [words for words in present + absent if words in text] == present


def test_a_finding_without_figures_is_named_and_the_others_keep_their_names():
    scores = measure(Predictions.of("findings", LOGITS[:, :3], LABELS[:, :3] * [np.nan, 1, 1]))
    text = shown(pooled=scores, classes=["mass", "edema", "nodule"], rarely_labelled=[0], by_site={"a": scores})
    assert "for 2 of 3 findings" in text and "in no pooled figure: mass." in text
    assert ">nodule<" in text and ">mass<" not in text and ")*<" in text


@pytest.mark.parametrize(
    ("people_known", "people", "note"),
    [
        ("all", 12, "one for each person"),
        ("all", 6, "allow for clustering"),
        ("some", 6, "Not all sites report the person"),
        ("none", 12, "No person is known"),
        (None, 12, "treat them as independent"),
    ],
)
def test_independence_is_assumed_unless_all_people_are_known(people_known, people, note):
    scores = scores_of("regression", 1).model_copy(update={"people_known": people_known, "people": people})
    is_assumed = people_known in ("some", "none")
    text = shown(pooled=scores, by_site={"a": scores})
    assert note in text and text.count(INDEPENDENT) == is_assumed
    assert ("clustering" in text) == ("clustering" in note)
    assert shown(by_site={"a": scores}).count(INDEPENDENT) == is_assumed


@pytest.mark.parametrize("groups", [None, np.arange(12)])
def test_a_sites_comparison_says_so_too(groups):
    predictions = Predictions.joined([Predictions.of("regression", LOGITS[:, 0], LABELS[:, 0])], groups)
    fields = {"task": "t", "model": "m", "sha256": "", "created_at": NOW, "rounds": 1, "fine_tune": 1}
    comparison = SiteComparison.of({ALONE: predictions, FEDERATED: predictions}, other_start=False, **fields)
    text = text_of(site_section(comparison))
    assert (INDEPENDENT in text) == ("12 examples" in text) == (groups is None)


def test_a_suppressed_accuracy_is_named():
    scores = scores_of("classes", 3)
    note = "The pooled accuracy is one of them."
    assert note not in shown(pooled=scores, hidden=True)

    others = [metric for metric in scores.metrics if metric.name != "accuracy"]
    assert note in shown(pooled=scores.model_copy(update={"metrics": others}), hidden=True)
