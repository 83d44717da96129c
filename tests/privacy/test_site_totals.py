"""Results of evaluations at different pools reveal neither a silent site's totals nor a small count at any site."""

from collections.abc import Collection, Mapping
from datetime import UTC, datetime

import numpy as np
import pytest

from murmur.privacy.site_totals import Published, protect
from murmur.privacy.subtraction import derived_values
from murmur.protocol.errors import PrivacyRefusal
from murmur.protocol.evaluation.predictions import Predictions
from murmur.protocol.evaluation.question import Question
from murmur.protocol.evaluation.results import Evaluation
from murmur.web.paper.evaluation import evaluation_section

from ..studies.evaluating import evaluate

pytestmark = pytest.mark.slow


class Task:
    """Sites with 40 people of each class, unless `sizes` has other numbers, and their evaluations so far."""

    def __init__(self, classes: int = 2, *, as_findings: bool = False, **sizes: tuple[int, ...]) -> None:
        self._labels = {site: np.repeat(range(classes), sizes.get(site, 40)) for site in "abcdefg"}
        self._classes = classes
        self._as_findings = as_findings
        self.missing_labels: dict[str, tuple[slice, slice]] = {}  # by site, the people and their findings
        self.results: list[Evaluation] = []

    def evaluate(
        self,
        pool: str,
        model: int,
        *,
        agreed: Collection[str] = "",
        sharing: Collection[str] = "",
        exposed: str = "",
        external: str = "",
        measured: Mapping[str, int] = {},
    ) -> Evaluation:
        findings = evaluate(
            {site: [self._predictions(site, model)] for site in pool + external}, sharing=sharing, external=(*external,)
        )
        question = Question(model=f"{model:064}", sites=(*pool,), exposed=(*exposed,))
        examples = {frozenset(sites): count for sites, count in measured.items()}
        published = Published(evaluations=self.results, measured_examples=examples, agreed=agreed)
        values = question.model_dump() | protect(findings, question, published).model_dump()
        self.results.append(Evaluation(**values, run="r", state="finished", created_at=datetime.now(UTC)))
        return self.results[-1]

    def _predictions(self, site: str, model: int) -> Predictions:
        labels = self._labels[site]
        scores = np.random.default_rng([ord(site), model]).normal(size=(len(labels), self._classes))
        scores += np.eye(self._classes)[labels]
        if self._as_findings:
            findings = np.eye(self._classes)[labels]
            if site in self.missing_labels:
                findings[self.missing_labels[site]] = np.nan
            return Predictions.of("findings", scores, findings)
        if self._classes == 2:
            return Predictions.of("binary", scores[:, 1] - scores[:, 0], labels)
        return Predictions.of("classes", scores, labels)

    def add_people(self, site: str, count: int) -> None:
        self._labels[site] = np.append(self._labels[site], np.arange(count) % 2)


@pytest.mark.parametrize(("added", "has_totals"), [(0, True), (1, False), (4, False), (10, True)])
def test_a_few_more_people_at_the_same_sites_withhold_the_totals(added: int, has_totals: bool):
    task = Task()
    task.evaluate("abc", model=1)
    task.add_people("b", added)
    assert task.evaluate("abc", model=1).pooled.has_totals == has_totals


def test_another_pool_has_only_rounded_metrics_without_agreement():
    task = Task()
    assert task.evaluate("abc", 1).pooled.outcomes == [120, 120]
    exact = Task().evaluate("abcd", 2).pooled
    result = task.evaluate("abcd", 2)

    pooled = result.pooled
    assert (pooled.examples, pooled.people, result.totals_withheld_for) == (0, 0, ["d"])
    assert not (pooled.outcomes or pooled.confusion or pooled.roc or pooled.calibration or result.precision_recall)
    assert [metric.name for metric in pooled.metrics] == ["auc", "accuracy", "brier"]
    assert pooled.metric("auc").value == round(exact.metric("auc").value, 3)
    accuracy = exact.metric("accuracy")
    section = evaluation_section(result)
    assert ["Accuracy", f"{accuracy.value:.2f} ({accuracy.low:.2f} to {accuracy.high:.2f})"] in section.parts[0].rows
    assert "would reveal the totals of d" in section.notes[-1] and "0 test examples" not in str(section.notes)

    # The withheld result binds nothing, and three further sites hide each other.
    assert task.evaluate("abc", 3).pooled.has_totals and task.evaluate("abcefg", 4).pooled.has_totals


def test_an_agreed_site_changes_nothing_until_it_withdraws():
    task = Task()
    task.evaluate("abc", 1)
    assert task.evaluate("abcd", 2, agreed="d").pooled == Task().evaluate("abcd", 2).pooled
    assert task.evaluate("abcd", 3).totals_withheld_for == ["d"]
    assert task.evaluate("abc", 4).pooled.has_totals


def test_agreed_sites_do_not_reveal_the_others():
    task = Task()
    task.evaluate("abcd", 1)
    task.evaluate("abc", 2, agreed="ad")
    assert task.evaluate("bcd", 3, agreed="ad").totals_withheld_for == ["b", "c"]


def test_named_sites_do_not_reveal_the_rest_of_an_earlier_pool():
    task = Task()
    task.evaluate("abc", 1)
    result = task.evaluate("abcdef", 2, agreed="ab", sharing="ab")
    assert result.totals_withheld_for == ["c"]
    assert [scores.examples for scores in result.by_site.values()] == [0, 0]


@pytest.mark.parametrize(
    ("sizes", "has_totals"), [((40, 4), False), ((40, 5), True), ((40, 0), True), ((40, 40, 3), False)]
)
@pytest.mark.parametrize("pools", [("abc", "abcd"), ("abcd", "abc")])
def test_a_small_count_at_an_agreed_site_is_not_revealed(sizes, has_totals: bool, pools: tuple[str, str]):
    task = Task(len(sizes), d=sizes)
    task.evaluate(pools[0], 1)
    result = task.evaluate(pools[1], 2, agreed="abcd")
    assert (result.pooled.has_totals, result.totals_withheld_for) == (has_totals, [])


def test_external_sites_do_not_reveal_the_rest_of_an_earlier_pool():
    task = Task()
    task.evaluate("abcd", 1)
    assert task.evaluate("", 2, sharing="e", external="e").by_site["e"].examples == 80
    result = task.evaluate("", 3, agreed="abc", sharing="abc", external="abc")
    assert result.totals_withheld_for == ["d"] and not any(scores.examples for scores in result.by_site.values())


def test_several_findings_have_no_totals_at_another_pool():
    task = Task(3, as_findings=True, d=(40, 40, 2))
    assert task.evaluate("abcd", 1).pooled.metric("recall", 2)
    assert not task.evaluate("abc", 2, agreed="abcd").pooled.metric("recall", 2)


def test_no_combination_of_pools_reveals_a_small_count():
    task = Task(g=(40, 2))
    task.evaluate("abc", 1)
    task.evaluate("def", 2)
    assert not task.evaluate("abcdefg", 3, agreed="g").pooled.has_totals


def test_the_same_model_shows_no_cells_at_a_second_pool():
    task = Task()
    task.evaluate("abcd", 1)
    result = task.evaluate("abc", 1, agreed="d", exposed="d")
    assert [metric.name for metric in result.pooled.metrics] == ["auc", "accuracy", "brier"]
    assert result.hidden and result.pooled.has_totals and not (result.pooled.confusion or result.pooled.calibration)


def test_the_metrics_of_a_site_with_few_people_are_refused():
    with pytest.raises(PrivacyRefusal, match="too few people at d"):
        Task(d=(5, 4)).evaluate("abcd", 1, agreed="abcd", sharing="abcd", exposed="d")
    with pytest.raises(PrivacyRefusal, match="too few people at d"):
        Task().evaluate("abc", 1, agreed="d", exposed="d", measured={"abcd": 249})
    assert Task().evaluate("abc", 1, agreed="d", exposed="d", measured={"abcd": 250}).pooled.has_totals


def test_a_new_site_is_not_small_because_the_others_leave_out_rows():
    """The three others have 240 of their 315 examples left, and d adds 80."""
    result = Task().evaluate("abcd", 1, agreed="abcd", sharing="abcd", exposed="d", measured={"abc": 315})
    assert "d" in result.by_site


def test_a_site_with_few_labels_of_the_pooled_findings_is_small():
    """Only d has labels of the last finding, so that one is not pooled. Three of its people have the other two."""
    task = Task(3, as_findings=True)
    task.missing_labels = dict.fromkeys("abc", np.s_[:, 2:]) | {"d": np.s_[3:, :2]}
    with pytest.raises(PrivacyRefusal, match="too few people at d"):
        task.evaluate("abcd", 1, agreed="abcd", sharing="abcd", exposed="d", measured={"abc": 360})


def test_an_external_site_that_has_grown_keeps_its_few_earlier_people_hidden():
    with pytest.raises(PrivacyRefusal, match="too few people at d"):
        Task().evaluate("abc", 1, agreed="abcd", sharing="abcd", exposed="d", external="d", measured={"abcd": 243})


def test_values_follow_from_differences_and_combinations():
    sums = {frozenset("abc"): 6, frozenset("def"): 15, frozenset("abcdefg"): 28}
    values = {"".join(sorted(group)): round(value) for group, value in derived_values(sums)}
    assert values == {"abc": 6, "def": 15, "g": 7, "defg": 22, "abcg": 13}
