"""Several results by site, and what a reader gets by adding and subtracting them."""

import random
from collections.abc import Mapping
from contextlib import suppress
from itertools import combinations
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from murmur.protocol.errors import OperatorError
from murmur.studies import plan
from murmur.studies.disclosure.memory import members
from murmur.web.paper.report import methods

from .federation import Federation, Row
from .published import Reading, isolated_in_sequence

pytestmark = pytest.mark.slow

COLUMNS = """[columns]
age = { range = [0, 120] }
weight = { range = [20, 200] }
days = { range = [0, 2000] }
died = { type = "yes/no" }
"""
FILTERS = ["", "", "age >= 18", "age >= 18", "age < 18", "age < 50", "age > 50", "weight > 0"]
FORMULAS = ["died ~ age", "died ~ weight", "weight ~ age", "Surv(days, died) ~ age"]


def ward(folder: Path, minors: Mapping[str, int], differences: str = "pad") -> Federation:
    """Sites that share their totals. The first has 60 patients and each further one 10 more, the minors first."""
    rng = random.Random(1)

    def patient(is_minor: bool) -> Row:
        age = rng.uniform(10, 17) if is_minor else rng.uniform(19, 90)
        return {"age": age, "weight": rng.uniform(50, 99), "days": rng.randint(1, 999), "died": rng.randint(0, 1)}

    tables = {site: [patient(n < minors[site]) for n in range(60 + 10 * index)] for index, site in enumerate(minors)}
    folder.mkdir(exist_ok=True)
    study = Federation(folder / "study", f'name = "ward"\ndifferences = "{differences}"\n{COLUMNS}', tables)
    study.sharing_totals = tuple(tables)
    return study


def edit(study: Federation, site: str, rows: slice, **values: Any) -> None:
    for row in study.tables[site][rows]:
        row |= values
    study.write(site)


def table(study: Federation, where: str = "") -> plan.Analysis:
    return plan.statistics(study.study, columns=["weight", "died"], by_site=True, where=where)


def names(study: Federation, *filters: str) -> list[str]:
    return ["".join(group.code for group in study.run(table(study, where)).groups) for where in filters]


def read(study: Federation, question: plan.Analysis) -> Reading:
    return Reading(study, question, study.run(question))


@pytest.mark.matrix(at_most=2)
@pytest.mark.parametrize("seed", range(12))
def test_no_sequence_of_results_by_site_isolates_a_few_people(tmp_path: Path, seed: int):
    rng = random.Random(seed)
    sites = "abcdefg" if seed % 3 == 2 else "abcd"
    study = ward(tmp_path, {site: rng.choice([0, 0, 1, 2, 30, 30, 200]) for site in sites})
    if len(sites) > 4:
        study.sharing_totals = tuple("efg")
    for site in sites:
        edit(study, site, slice(rng.choice([0, 0, 0, 1, 12, 29, 200])), weight=None)
        edit(study, site, slice(40, 40 + rng.choice([0, 1, 8])), age=50)

    readings: list[Reading] = []
    for where in rng.sample(FILTERS, 6):
        regression = plan.regression(study.study, rng.choice(FORMULAS), by_site=True, where=where)
        with suppress(OperatorError):
            readings.append(read(study, rng.choice([table(study, where), regression])))

    assert isolated_in_sequence([reading for reading in readings if reading.result.names_sites]) == {}
    # Like all pooled results, those without names are only protected in pairs.
    for pair in combinations(readings, 2):
        assert isolated_in_sequence(pair) == {}


def test_a_sites_only_minor_leaves_all_sites_unnamed(tmp_path: Path):
    study = ward(tmp_path, {"a": 0, "b": 1, "c": 30})
    everyone = study.run(table(study))
    adults = study.run(table(study, "age >= 18"))
    assert (adults.groups, adults.rows, adults.near, adults.padded) == ([], 179, False, False)
    assert any(note.startswith("There are no results by site: together") for note in adults.notes)
    assert not any("own/" in name for total in study.sums for name in total)
    assert study.run(table(study)) == everyone

    assert "only their totals" in methods([adults])
    assert "only their totals" not in methods([adults, everyone])
    assert "For result 2, the sites that had agreed" in methods([adults, everyone])


def test_without_padding_the_minor_is_isolated_with_a_warning(tmp_path: Path):
    study = ward(tmp_path, {"a": 0, "b": 1, "c": 30}, differences="log")
    readings = [read(study, table(study, where)) for where in ("", "age >= 18", "age > 50")]
    assert isolated_in_sequence(readings)["weight"] == {60}
    assert [reading.result.near for reading in readings] == [False, True, False]
    assert (study.folder / "b" / "near.log").read_text().count("\n") == 1


@pytest.mark.release
def test_results_that_are_far_apart_or_about_other_columns_keep_their_names(tmp_path: Path):
    study = ward(tmp_path, {"a": 0, "b": 5, "c": 30})
    for site in "abc":
        edit(study, site, slice(50, 52), weight=None)
    assert names(study, "", "age >= 18", "") == ["abc"] * 3
    assert study.run(plan.regression(study.study, "died ~ age", by_site=True)).site_fits
    assert study.run(plan.regression(study.study, "died ~ weight", by_site=True)).near_at_site


def test_a_silent_site_compares_its_rows_too(tmp_path: Path):
    study = ward(tmp_path, {"a": 0, "b": 1, "c": 0, "d": 0, "e": 30})
    study.sharing_totals = ("e",)
    assert names(study, "", "age >= 18") == ["e", ""]


def test_only_people_with_a_value_hide_each_other(tmp_path: Path):
    study = ward(tmp_path, {"a": 0, "b": 10, "c": 30})
    edit(study, "b", slice(9), weight=None)
    assert names(study, "", "age >= 18") == ["abc", ""]


def test_three_results_do_not_give_the_patient_between_two_filters(tmp_path: Path):
    study = ward(tmp_path, dict.fromkeys("abc", 0))
    edit(study, "a", slice(1), age=50)
    edit(study, "b", slice(9), age=50)
    assert names(study, "", "age < 50", "age > 50") == ["abc", "abc", ""]


@pytest.mark.parametrize("filters", [("", "age < 18"), ("age < 18", "")])
def test_another_result_does_not_reveal_the_cover_of_a_few_people(tmp_path: Path, filters: tuple[str, str]):
    study = ward(tmp_path, {"a": 60, "b": 1, "c": 30, "d": 30})
    assert dict(zip(filters, names(study, *filters), strict=True)) == {"": "abcd", "age < 18": ""}


def test_a_release_does_not_show_a_sites_only_edit(tmp_path: Path):
    study = ward(tmp_path, dict.fromkeys("abc", 0))
    assert names(study, "") == ["abc"]
    edit(study, "a", slice(1), weight=70)
    edit(study, "b", slice(9), weight=70)
    study.release = 2
    assert names(study, "") == [""]


@pytest.mark.parametrize("order", [1, -1])
def test_the_totals_of_a_named_site_hide_nobody_in_a_pooled_result(tmp_path: Path, order: int):
    study = ward(tmp_path, dict.fromkeys("abcd", 0))
    edit(study, "a", slice(None), weight=None)
    edit(study, "b", slice(1), weight=None)
    questions = [
        plan.statistics(study.study, columns=["died"], by_site=True),
        plan.regression(study.study, "died ~ weight"),
    ]
    readings = [read(study, question) for question in questions[::order]]
    assert isolated_in_sequence(readings) == {}
    assert readings[1].result.padded


def test_two_runs_at_once_do_not_miss_each_other(tmp_path: Path):
    study = ward(tmp_path, {"a": 0, "b": 1, "c": 30})
    with pytest.raises(OperatorError, match="ask again"):
        study.together([table(study), table(study, "age >= 18")])
    assert names(study, "", "age >= 18") == ["abc", ""]


def test_the_results_of_the_previous_release_still_count(tmp_path: Path):
    study = ward(tmp_path, {"a": 0, "b": 1, "c": 30})
    study.stats()
    (study.folder / "b" / "named").mkdir()
    members(study.sites["b"].memory.frozen_table(), np.ones(70, bool)).tofile(study.folder / "b" / "named" / "1")
    assert names(study, "age >= 18", "") == ["", "abc"]


@pytest.mark.parametrize("site", "ab")
@pytest.mark.parametrize("order", [1, -1])
def test_the_own_fit_of_a_site_without_a_column_is_compared_with_pooled_results(tmp_path: Path, site: str, order: int):
    study = ward(tmp_path, dict.fromkeys("abcd", 0) | {site: 1})
    edit(study, "b", slice(None), weight=None)
    adults = plan.regression(study.study, "died ~ age + weight", by_site=True, where="age >= 18")
    questions = [plan.regression(study.study, "died ~ age"), adults]
    readings = [read(study, question) for question in questions[::order]]
    assert len(readings[::order][1].result.site_fits) == 4
    assert isolated_in_sequence(readings) == {}


def test_two_results_do_not_give_the_totals_of_a_silent_site(tmp_path: Path):
    study = ward(tmp_path, dict.fromkeys("abcde", 0) | {"a": 60, "f": 30, "g": 30})
    study.sharing_totals = ("f", "g")
    assert names(study, "", "age >= 18") == ["fg", ""]
