"""The groups of a padded Table 1 add up to its total, so no combination of them describes a few people."""

import random
from pathlib import Path

import numpy as np
import pytest

from murmur.protocol.errors import OperatorError
from murmur.studies import plan
from murmur.studies.table import Table
from murmur.web.paper.sections import section

from .federation import Federation, Row
from .isolation import isolated_people

pytestmark = pytest.mark.slow

LIMIT = 5
DICTIONARY = """name = "trial"
differences = "pad"
[columns]
arm = { categories = ["a", "b", "unused"] }
weight = { range = [30, 200] }
"""
# The rows that lack a value, numbered across sites. Even rows are in arm a.
GAPS = {
    "one group is near": {"weight": [0, 2, 100, 102, 200, 202, 1, 101, 103, 201]},
    "both groups are near": {"weight": [0, 100, 200, 1, 101, 201]},
    "only the total is near": {"arm": [0, 101]},
    "the total and a group are near": {"arm": [0], "weight": [101]},
    "a column has its own gaps": {"arm": [0], "weight": [1, 3, 101, 103, 201, 203]},
}


def trial(folder: Path, gaps: dict[str, list[int]]) -> Federation:
    """Three sites with 100 people. The folder's name decides whom padding leaves out."""
    rng = random.Random(1)
    rows: list[Row] = [{"arm": "ab"[number % 2], "weight": rng.randint(50, 99)} for number in range(300)]
    for column, numbers in gaps.items():
        for number in numbers:
            rows[number][column] = None
    return Federation(folder, DICTIONARY, {site: rows[100 * n : 100 * n + 100] for n, site in enumerate("xyz")})


def summed_people(study: Federation, analysis: Table, row_set: str) -> np.ndarray:
    """For the total and each group, a line with a 1 for each person in the sum of the last run."""
    row_sets = study.row_sets(analysis)
    return np.array([row_sets[part + row_set] for part in analysis.parts], float)


@pytest.mark.matrix(at_most=3)
@pytest.mark.parametrize("secret", range(3))
@pytest.mark.parametrize("gaps", GAPS)
def test_no_combination_of_a_padded_table_isolates_a_few_people(tmp_path: Path, gaps: str, secret: int):
    study = trial(tmp_path / f"secret-{secret}", GAPS[gaps])
    analysis = plan.statistics(study.study, by="arm", columns=["weight"])
    table = study.run(analysis)
    assert table.padded and not table.near
    for row_set in ("all rows", "known weight"):
        sums = summed_people(study, analysis, row_set)
        assert not isolated_people(sums, LIMIT)
        assert np.array_equal(sums[0], sums[1:].sum(0))
    assert (summed_people(study, analysis, "known weight") <= summed_people(study, analysis, "all rows")).all()
    assert table.rows == sum(group.rows for group in table.groups)
    assert study.run(analysis) == table


@pytest.mark.release
def test_the_check_finds_the_people_if_groups_are_padded_alone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(Table, "groups_of_totals", lambda self: {})
    found: list[bool] = []
    for secret in range(6):
        study = trial(tmp_path / f"secret-{secret}", GAPS["one group is near"])
        analysis = plan.statistics(study.study, by="arm", columns=["weight"])
        study.run(analysis)
        sums = summed_people(study, analysis, "known weight")
        found.append(bool(isolated_people(sums, LIMIT)))
    assert any(found)


def test_a_small_group_is_refused_by_its_name(tmp_path: Path):
    study = trial(tmp_path / "study", {})
    study.tables["x"][0]["arm"] = "unused"
    study.write("x")
    with pytest.raises(OperatorError, match="arm = unused"):
        study.run(plan.statistics(study.study, by="arm", columns=["weight"]))


def test_padded_people_are_not_called_missing(tmp_path: Path):
    study = trial(tmp_path / "study", GAPS["both groups are near"])
    table = study.run(plan.statistics(study.study, by="arm", columns=["weight"]))
    cells_by_label = {row[0].strip(): row[1:4] for row in section(table).parts[0].rows}
    assert "Missing" not in cells_by_label
    total, *groups = map(int, cells_by_label["Values analysed"])
    assert total == sum(groups) < 294


@pytest.mark.parametrize("by", ["", "arm"])
def test_a_table_of_visits_names_the_number_of_people(tmp_path: Path, by: str):
    visits = [{"id": number // 3, "arm": "ab"[number // 3 % 2], "weight": 50 + number % 47} for number in range(120)]
    dictionary = f'person = "id"\n{DICTIONARY}id = {{ type = "text" }}\n'
    study = Federation(tmp_path / "study", dictionary, dict.fromkeys("xyz", visits))
    table = study.run(plan.statistics(study.study, by=by))
    assert (table.rows, table.people) == (360, 120)
    assert "The rows belong to 120 people. Counts and statistics are of rows, not of people." in table.notes
