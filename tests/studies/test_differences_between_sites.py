"""Regressions whose terms go together with the site: what is refused, and what gets a warning."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from murmur.protocol.errors import OperatorError
from murmur.studies import plan

from .federation import Federation, Row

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
        study.fit("Surv(days, died) ~ drug + age")
    assert study.fit("Surv(days, died) ~ age").sites == 4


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
