"""Regressions whose terms go together with the site: what is refused, and what gets a warning."""

from contextlib import nullcontext
from pathlib import Path

import numpy as np
import pytest

from murmur.protocol.errors import OperatorError
from murmur.studies import plan

from .federation import Federation, Row

pytestmark = pytest.mark.slow

DICTIONARY = """name = "trial"
[columns]
drug = { type = "yes/no" }
age = { range = [0, 120] }
days = { range = [0, 1000] }
died = { type = "yes/no" }
"""


def patients(rng: np.random.Generator, count: int, treated: float, log_odds: float = 0, effect: float = 0) -> list[Row]:
    rows: list[Row] = []
    for _ in range(count):
        drug = int(rng.random() < treated)
        risk = 1 / (1 + np.exp(-log_odds - effect * drug))
        died = int(rng.random() < risk)
        rows.append({"drug": drug, "age": rng.integers(30, 90), "days": rng.integers(1, 900), "died": died})
    return rows


def test_a_cox_regression_does_not_publish_the_hazard_ratio_of_one_site(tmp_path: Path):
    rng = np.random.default_rng(1)
    treated_by_site = {"a": 0.5, "b": 1, "c": 0, "d": 0}
    tables = {site: patients(rng, 100, treated) for site, treated in treated_by_site.items()}
    study = Federation(tmp_path / "study", DICTIONARY, tables)
    with pytest.raises(OperatorError, match=r"drug: yes varies within fewer than 3 sites.*leave out this term"):
        study.fit("Surv(days, died) ~ drug")

    with_age = study.fit("Surv(days, died) ~ drug + age")
    assert with_age.estimates == study.fit("Surv(days, died) ~ age").estimates
    assert any(note.startswith("Not in the model") and note.endswith(": drug.") for note in with_age.notes)


@pytest.mark.parametrize("term", ["drug", "I(2 * drug)"])
@pytest.mark.parametrize(
    ("first", "strays", "is_refused"), [(200, 1, True), (8, 1, True), (200, 3, True), (200, 6, False)]
)
def test_a_few_patients_at_two_sites_do_not_unlock_a_third(
    tmp_path: Path, term: str, first: int, strays: int, is_refused: bool
):
    rng = np.random.default_rng(1)
    tables = {site: patients(rng, 400, treated=0) for site in "abcd"}
    for row in tables["a"][:first] + tables["b"][:strays] + tables["c"][:strays]:
        row |= {"drug": 1, "died": 1}
    study = Federation(tmp_path / "study", DICTIONARY, tables)

    refusal = pytest.raises(OperatorError, match="apart from one site only in a few people")
    with refusal if is_refused else nullcontext():
        assert study.fit(f"Surv(days, died) ~ {term}").sites == 4


def test_a_number_that_describes_the_site_is_refused_as_such(tmp_path: Path):
    rng = np.random.default_rng(1)
    tables = {site: [row | {"age": 20 * n} for row in patients(rng, 50, 0.5)] for n, site in enumerate("abcd")}
    study = Federation(tmp_path / "study", DICTIONARY, tables)
    with pytest.raises(OperatorError, match=r"age is constant within each site.*cut\(\)"):
        study.fit("days ~ age")
    assert study.fit("days ~ cut(age, [30])").sites == 4


def test_a_ratio_that_shrinks_within_sites_gets_a_warning(tmp_path: Path):
    rng = np.random.default_rng(1)
    sites = {"a": (0.1, -2.5), "b": (0.5, -1), "c": (0.9, 0.5)}
    tables = {site: patients(rng, 800, treated, log_odds, effect=0.7) for site, (treated, log_odds) in sites.items()}
    study = Federation(tmp_path / "study", DICTIONARY, tables)
    within = study.run(plan.regression(study.study, "died ~ drug", site_effects=True))
    pooled = study.fit("died ~ drug")
    assert 1 < within.estimates[-1].ratio_low < within.estimates[-1].ratio_high < pooled.estimates[-1].ratio_low
    assert pooled.site_warning
    assert not within.site_warning
