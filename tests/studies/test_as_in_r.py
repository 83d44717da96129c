"""Strata, natural splines and risk differences equal R's results for the pooled rows.

as_in_r.R computes as_in_r.json. Run `python -m tests.studies.test_as_in_r` to write it again.
"""

import json
import random
import subprocess
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from murmur.protocol.errors import OperatorError
from murmur.studies import plan
from murmur.web.paper.sections import section

from .federation import Federation, Row

pytestmark = pytest.mark.slow

EXPECTED = Path(__file__).with_name("as_in_r.json")
DICTIONARY = """
name = "trial"
[columns]
entry = { range = [0, 10] }
days = { range = [0, 100] }
died = { type = "yes/no" }
drug = { type = "yes/no" }
pill = { type = "yes/no" }
age = { range = [20, 90] }
stage = { categories = ["I", "II", "III"], label = "Stage" }
ward = { type = "whole", range = [1, 2] }
"""
MODELS = {
    "strata": {"formula": "Surv(days, died) ~ drug + age + strata(stage)"},
    "late entry": {"formula": "Surv(entry, days, died) ~ drug + strata(stage, ward)", "errors": "robust"},
    "natural spline": {"formula": "died ~ ns(age, knots = c(45, 60), Boundary.knots = c(30, 80))"},
    "spline by group": {"formula": "days ~ drug * ns(age, knots = 50, Boundary.knots = c(10, 90))"},
    "risk difference": {"formula": "died ~ drug + age", "family": "linear"},
}


def trial(folder: Path) -> Federation:
    """Three sites. `pill` equals `drug`, except for one person at each site."""
    rng = random.Random(0)

    def patient(index: int) -> Row:
        drug = rng.randint(0, 1)
        return {
            "entry": rng.randint(0, 9),
            "days": rng.randint(10, 40 + 20 * drug),
            "died": int(rng.random() < 0.7 - 0.2 * drug),
            "drug": drug,
            "pill": drug if index else 1 - drug,
            "age": rng.randint(20, 90),
            "stage": rng.choice(["I", "II", "III", None]),
            "ward": rng.randint(1, 2),
        }

    return Federation(folder, DICTIONARY, {site: [*map(patient, range(90))] for site in "abc"})


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("name", MODELS)
def test_estimates_equal_those_of_r(tmp_path: Path, name: str):
    sites = trial(tmp_path)
    fit = sites.run(plan.regression(sites.study, **MODELS[name]))
    numbers = [estimate.coefficient for estimate in fit.estimates] + [estimate.error for estimate in fit.estimates]
    if fit.time:
        numbers.append(fit.concordance)
    assert numbers == pytest.approx(json.loads(EXPECTED.read_text())[name], rel=1e-6)


@pytest.mark.release
def test_captions_name_the_strata_and_the_risk_difference(tmp_path: Path):
    sites = trial(tmp_path)
    assert "stratified by site and by Stage" in section(sites.fit(**MODELS["strata"])).title
    assert section(sites.fit(**MODELS["risk difference"])).parts[0].caption.startswith("Risk differences for died")


@pytest.mark.release
@pytest.mark.parametrize(
    ("formula", "message", "remedy"),
    [
        ("died ~ drug + strata(stage)", "add stage as a term", "died ~ drug + stage"),
        ("Surv(days, died) ~ drug + strata(pill)", "an unusual value of drug", "Surv(days, died) ~ drug"),
    ],
)
def test_refused_strata_have_a_remedy(tmp_path: Path, formula: str, message: str, remedy: str):
    sites = trial(tmp_path)
    with pytest.raises(OperatorError, match=message):
        sites.fit(formula)
    assert sites.fit(remedy).estimates


if __name__ == "__main__":
    with TemporaryDirectory() as temporary:
        trial(Path(temporary))
        EXPECTED.write_bytes(subprocess.check_output(["Rscript", EXPECTED.with_suffix(".R")], cwd=temporary))
