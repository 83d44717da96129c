"""Formulas, site effects, errors and checks equal statsmodels and lifelines on the pooled rows; see cohort.py."""

import csv
import json
from pathlib import Path
from typing import Any

import pytest
import torch

from murmur.protocol.errors import OperatorError
from murmur.protocol.studies import question_text
from murmur.protocol.study_results import Estimate
from murmur.studies import plan
from murmur.studies.inference.concordance import pairs
from murmur.studies.inference.performance import calibrated_sums, performance, pooled_sums
from murmur.studies.likelihood import Sample
from murmur.studies.report import changed_conclusions
from murmur.study import LocalStudy

from ..command import murmur
from . import cohort
from .federation import Federation

pytestmark = pytest.mark.slow

POOLED: dict[str, Any] = json.loads(cohort.POOLED.read_text())
FIRST, SITES = {"where": "visit == 1"}, {"site_effects": True}
QUESTIONS: dict[str, tuple[str, dict[str, Any]]] = {
    "interaction": ("pain ~ arm * treated + log(crp)", FIRST),
    "no constant": ("pain ~ 0 + arm + I(1 * treated):I(age / 10)", FIRST),
    "reference": ("ill ~ relevel(arm, ref = 'c') + cut(age, [50, 70])", FIRST),
    "spline": ("ill ~ spline(age, knots = [40, 60, 80])", FIRST),
    "clustered": ("pain ~ treated", {}),
    "robust": ("pain ~ treated", {**FIRST, "errors": "robust"}),
    "weights": ("ill ~ treated + age", {**FIRST, "weights": "w"}),
    "risk ratio": ("ill ~ treated + age", {"family": "risk-ratio"}),
    "rate": ("falls ~ treated + offset(log(days(start, end)))", {**FIRST, "family": "poisson", "errors": "scaled"}),
    "linear sites": ("pain ~ treated + age", FIRST | SITES),
    "logistic sites": ("ill ~ treated + age", SITES),
    "poisson sites": ("falls ~ treated", {**FIRST, **SITES, "family": "poisson"}),
    "late entry": ("Surv(entry, time, ill) ~ treated + age", FIRST),
    "weighted cox": ("Surv(time, ill == 'yes') ~ treated + age", {**FIRST, "weights": "w"}),
}


@pytest.fixture(scope="module")
def study(tmp_path_factory: pytest.TempPathFactory) -> Federation:
    return Federation(tmp_path_factory.mktemp("inference") / "cohort", cohort.DICTIONARY, cohort.tables())


def fit(study: Federation, formula: str, options: dict[str, Any]) -> Any:
    return study.run(plan.regression(study.study, formula, **options))


def values(result: Any) -> list[float]:
    return [value for pair in sorted((one.coefficient, one.error) for one in result.estimates) for value in pair]


def local(study: Federation) -> tuple[Path, list[Path]]:
    return study.folder / "study.toml", [study.folder / f"{site}.toml" for site in study.sites]


@pytest.mark.matrix(at_most=2)
@pytest.mark.parametrize("masked", [False, True])
@pytest.mark.parametrize("name", QUESTIONS)
def test_estimates_and_errors_are_those_of_the_pooled_rows(study: Federation, name: str, masked: bool):
    formula, options = QUESTIONS[name]
    result = LocalStudy(*local(study)).fit(formula, **options) if masked else fit(study, formula, options)
    assert values(result) == pytest.approx([value for pair in POOLED[name] for value in pair], rel=1e-6)
    assert result.notes


@pytest.mark.release
def test_joint_tests_references_and_exclusions_are_reported(study: Federation):
    result = fit(study, *QUESTIONS["interaction"])
    assert [(test.term, test.df) for test in result.tests] == [("arm", 2), ("arm:treated", 2)]
    assert result.tests[1].p == pytest.approx(POOLED["joint"], rel=1e-6)
    assert (result.references, result.unused) == ({"arm": "b", "treated": "no"}, {"arm": ["a"]})
    assert fit(study, "pain ~ treated:age", FIRST).references == {}
    result = fit(study, "pain ~ log(age - 40)", {"where": "visit == 1 & treated"})
    first = [row for row in study.everyone if row["visit"] == 1]
    young = sum(row["treated"] == "yes" and row["age"] <= 40 for row in first)
    assert [step.rows for step in result.exclusions] == [500, sum(row["treated"] == "no" for row in first)]
    assert (result.screened, result.incomplete, result.missing["log(age - 40)"]) == (1000, young, young)


@pytest.mark.release
def test_the_test_of_proportional_hazards_is_that_of_lifelines(study: Federation):
    tests = fit(study, "Surv(time, ill) ~ treated + age", FIRST).proportional_hazards
    assert [test.chi2 for test in tests[:2]] == pytest.approx(POOLED["hazards"], rel=1e-6) and tests[2].df == 2


@pytest.mark.release
def test_splitting_the_time_of_each_person_changes_no_clustered_error(study: Federation, tmp_path: Path):
    """With ties and late entry, for which the libraries have no robust errors."""
    tables: dict[str, list[Any]] = {site: [] for site in study.tables}
    for site, rows in study.tables.items():
        for row in rows[::2]:
            time = row["time"] // 20 * 20
            tables[site] += [{**row, "visit": 2, "entry": 0, "time": time / 2, "ill": "no"}]
            tables[site] += [{**row, "entry": time / 2, "time": time}]
    split = Federation(tmp_path / "split", cohort.DICTIONARY, tables)
    whole = fit(split, "Surv(time, ill) ~ treated + age", {**FIRST, "errors": "robust"})
    assert values(fit(split, "Surv(entry, time, ill) ~ treated + age", {})) == pytest.approx(values(whole), rel=1e-9)


@pytest.mark.parametrize(("adjusted_z", "changed"), [(1.98, []), (2.6, ["x"]), (-2.0, ["x"]), (1.2, [])])
def test_a_p_value_that_only_just_crosses_the_level_changes_no_conclusion(adjusted_z: float, changed: list[str]):
    def estimate(z: float) -> Estimate:
        return Estimate(
            term="x", unit="", column="x", label="x", coefficient=z, error=1, p=0, low=z - 1.96, high=z + 1.96
        )

    assert changed_conclusions([estimate(1.79)], [estimate(adjusted_z)]) == changed


def test_a_pooled_fit_warns_if_site_effects_reverse_it(study: Federation):
    pooled = fit(study, "pain ~ treated + age", FIRST)
    assert pooled.estimates[1].low > 0 and pooled.site_warning == ["treated: yes"]
    assert any("Fit the model with site effects" in note for note in pooled.notes)
    assert not any(one.any() for name, one in study.model.items() if name.startswith(("adjusted", "for_sites")))


@pytest.mark.release
def test_performance_is_that_of_the_pooled_rows(study: Federation):
    result = fit(study, "ill ~ treated + age", FIRST)
    assert result.performance.auc == pytest.approx(POOLED["performance"][0], abs=result.performance.auc_error + 1e-12)
    assert result.performance.auc_error < 1e-3
    assert result.performance.brier == pytest.approx(POOLED["performance"][1], rel=1e-6)
    assert result.validation.auc == pytest.approx(POOLED["validation"], abs=1e-3)
    groups = result.performance.calibration
    assert len(groups) == 10 and sum(group.rows * group.observed for group in groups) == pytest.approx(result.events)


@pytest.mark.release
def test_a_model_with_site_effects_has_a_calibration_in_tenths_of_each_site(study: Federation):
    result = fit(study, "ill ~ treated + age", FIRST | SITES)
    groups = result.performance.calibration
    assert [group.rows for group in groups] == [result.rows / 10] * 10
    assert sum(group.rows * group.observed for group in groups) == pytest.approx(result.events)
    assert [group.expected for group in groups] == sorted(group.expected for group in groups)


def test_equal_risks_are_spread_over_their_tenths():
    """The third tenth has one row with each risk."""
    risks, outcomes = torch.tensor([0.2] * 5 + [0.6] * 15).double(), torch.tensor([1.0] + [0] * 10 + [1] * 9).double()
    groups = performance(calibrated_sums(risks, outcomes, torch.ones(20).double()), 0).calibration
    assert [group.observed for group in groups] == pytest.approx([0.2, 0.2, 0.4, *[0.6] * 7])
    assert not calibrated_sums(risks[:0], outcomes[:0], risks[:0])["tenths"].any()


def test_the_error_of_the_area_counts_only_ties_that_rounding_makes():
    outcomes = torch.tensor([0.0, 1, 0, 1])
    for last, error in ((0.9, 0), (0.89999, 1 / 8)):
        sums = pooled_sums(torch.tensor([0.1, 0.1, 0.9, last]), outcomes, torch.ones(4))
        assert performance(sums, 5).auc_error == error


@pytest.mark.parametrize("size", [0, 1, 64, 77])
def test_concordance_counts_the_pairs_at_risk(size: int):
    entry, length, hazards, y = torch.randint(6, (4, size), generator=torch.Generator().manual_seed(1)).double()
    time, y = entry + length + 1, y % 2
    outlives = (time > time[:, None]) | (time == time[:, None]) & (y == 0)
    compared = (y[:, None] == 1) & outlives & (entry < time[:, None])
    right = ((hazards[:, None] - hazards).sign() + 1) / 2
    counted = pairs(Sample(y, y, y, y, time, entry, y), hazards + 1)
    assert counted.tolist() == [right[compared].sum(), compared.sum()]


def test_the_area_and_its_interval_can_be_checked_by_hand():
    """The placements are 1, 1, 3/4 and 5/6, 1, so the variance is 1/144 + 1/144."""
    risks, outcomes = torch.tensor([0.1, 0.1, 0.5, 0.5, 0.9]), torch.tensor([0.0, 0, 0, 1, 1])
    result = performance(pooled_sums(risks, outcomes, torch.ones(5)), 5)
    assert (result.auc, result.auc_low) == pytest.approx((11 / 12, 11 / 12 - 1.959964 * 72**-0.5))


@pytest.mark.release
def test_the_command_reports_heterogeneity_through_real_masks(study: Federation, tmp_path: Path):
    dictionary, maps = local(study)
    options = ("--where", "visit == 1 | age < 0", "--where", "age > 0", "--site-effects", "--out")
    saved = str(tmp_path / "fit.safetensors")
    done = murmur("study", "fit", str(dictionary), "pain ~ treated + age", *map(str, maps), *options, saved)
    assert done.code == 0 and "Heterogeneity between sites" in done.out
    one = json.loads(murmur("study", "result", saved, "--json").out)["heterogeneity"][0]
    assert one["sites"] == 5
    reported = [one[key] for key in ("q", "i2", "tau2", "fixed", "random", "random_error")]
    assert reported == pytest.approx(POOLED["heterogeneity"], rel=1e-6)
    refused = murmur("predict", saved, str(study.folder / "0.csv"), "--out", str(tmp_path / "risk.csv"))
    assert refused.code == 1 and "site effects" in " ".join(refused.err.split())


@pytest.mark.release
def test_predictions_use_derived_terms_and_the_offset(study: Federation, tmp_path: Path):
    result = LocalStudy(*local(study)).fit(QUESTIONS["rate"][0], **QUESTIONS["rate"][1])
    with pytest.warns(UserWarning, match="have no prediction: 100 of 200"):
        result.predict(study.folder / "0.csv", tmp_path / "falls.csv")
    constant, treated = (one.coefficient for one in result.estimates)
    for row in csv.DictReader((tmp_path / "falls.csv").read_text().splitlines()):
        rate = torch.e ** (constant + treated * (row["treated"] == "yes"))
        if row["missing"].startswith("outside the filter"):
            assert not row["expected"] and row["visit"] != "1"
        else:
            assert float(row["expected"]) == pytest.approx(int(float(row["time"])) * rate, rel=1e-5)


@pytest.mark.matrix(at_most=4)
@pytest.mark.parametrize(
    ("formula", "options", "cause"),
    [
        ("ill ~ age", {"family": "risk-ratio", "errors": "model"}, "has no errors 'model'"),
        ("ill ~ age", {"family": "poisson"}, "use --family risk-ratio"),
        ("ill ~ age", {"errors": "sites"}, "need 10 sites"),
        ("ill ~ age", {"weights": "w - 1"}, "weights must be above 0"),
        ("ill ~ age", {"where": "age"}, "not a condition"),
        ("ill ~ age - 1", SITES, "replace the constant"),
        ("Surv(time, entry, ill) ~ age", {}, "ends before it is at risk"),
        ("Surv(days(end, start), ill) ~ age", {}, "negative times"),
        ("Surv(time, ill) ~ age", {"family": "logistic"}, "omit --family"),
        ("falls ~ age + offset(time)", {"family": "poisson"}, "offset is too large"),
        ("I(pain > 5) ~ age", {"event": "no"}, "change the formula"),
    ],
)
def test_a_question_without_a_right_answer_is_refused(study: Federation, formula: str, options: Any, cause: str):
    with pytest.raises(OperatorError, match=cause):
        fit(study, formula, options)


def test_sites_read_the_formula_the_weights_and_the_filter(study: Federation):
    analysis = plan.regression(study.study, "Surv(time, ill) ~ log(crp)", weights="w", where="age > 50")
    assert question_text("study.regression", vars(analysis)) == (
        "Cox regression of ill, with the time time, on crp, with the formula Surv(time, ill) ~ log(crp), "
        "weighted by w, for the rows with age > 50"
    )
