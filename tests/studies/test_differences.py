"""What sites remember between analyses: frozen rows, answered sets, and their own limits."""

import random
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from murmur.protocol.errors import OperatorError
from murmur.protocol.studies import question_text
from murmur.studies import plan
from murmur.studies.disclosure.cells import SiteData

from .federation import Federation, Row

pytestmark = pytest.mark.slow

COLUMNS = """[columns]
age = { range = [0, 120], label = "Age" }
weight = { range = [0, 200] }
height = { range = [0, 250] }
ill = { type = "yes/no" }
"""


def person(rng: random.Random) -> Row:
    numbers = {"age": rng.randint(30, 89), "weight": rng.randint(50, 99), "height": rng.randint(150, 199)}
    return numbers | {"ill": rng.choice(("no", "yes"))}


def made(
    folder: Path, head: str = 'differences = "log"', missing: dict[str, list[int]] | None = None, **policies: Any
) -> Federation:
    """Four sites with 50 people. missing: by column, the rows without a value, numbered across sites."""
    rng = random.Random(1)
    rows = [person(rng) for _ in range(200)]
    for name, numbers in (missing or {}).items():
        for n in numbers:
            rows[n][name] = None
    tables = {site: rows[50 * n : 50 * n + 50] for n, site in enumerate("abcd")}
    return Federation(folder / "study", f'name = "made"\noutcome = "ill"\n{head}\n{COLUMNS}', tables, **policies)


def test_near_sets_are_exact_and_logged_unless_a_site_demands_padding(tmp_path: Path):
    study = made(tmp_path, missing={"weight": [7]})
    assert not study.fit("ill ~ age").near
    fit = study.fit("ill ~ weight")
    assert (fit.rows, fit.near, fit.padded, fit.missing) == (199, True, False, {"weight": None, "ill": 0})
    other = "Logistic regression of ill on Age (age)"
    assert fit.near_question == other and f"from the answer to “{other}”" in " ".join(fit.notes)
    logged = (study.folder / "c" / "near.log").read_text()
    assert logged.endswith(f" Logistic regression of ill on weight; too near: {other}\n")
    (tmp_path / "other").mkdir()
    fit = made(tmp_path / "other", missing={"weight": [7]}, b={"require_padding": True}).fit("ill ~ weight")
    assert fit.rows <= 195 and fit.padded and not fit.near and "Sites left out a few randomly" in " ".join(fit.notes)


def test_a_warning_names_no_question_that_a_site_does_not_know(tmp_path: Path):
    study = made(tmp_path, missing={"weight": [7], "height": [7, 8]})
    first = study.fit("ill ~ weight")
    assert first.near and not first.near_question  # only the whole table is near

    for path in (study.folder / "b" / "questions").iterdir():
        path.unlink()
    second = study.fit("ill ~ height")
    assert second.near and not second.near_question


@pytest.mark.parametrize("limit", [5, 12])
def test_padding_leaves_out_no_more_people_than_it_needs(tmp_path: Path, limit: int):
    surplus: list[int] = []
    for gaps in (1, 2, 3, 4):
        (tmp_path / str(gaps)).mkdir()
        study = made(tmp_path / str(gaps), 'differences = "pad"', {"weight": [*range(gaps)]}, a={"min_people": limit})
        surplus.append(200 - limit - study.fit("age ~ weight").rows)
        assert not study.model["verdict/padding"].any()
    # Now and then, the smallest share that is large enough leaves out two people at once.
    assert min(surplus) == 0 and max(surplus) <= 1


def test_people_on_both_sides_of_a_difference_count(tmp_path: Path):
    common = [*range(0, 200, 10)]
    study = made(tmp_path, 'differences = "pad"', {"weight": [*common, 1, 2, 3], "height": [*common, 4, 5]})
    assert [study.fit(formula).rows for formula in ("age ~ weight", "age ~ height")] == [177, 178]


def test_the_same_rows_are_padded_in_the_same_way_in_every_analysis(tmp_path: Path):
    study = made(tmp_path, 'differences = "pad"', {"weight": [7]})
    first, summary = study.fit("ill ~ weight"), study.stats()
    assert study.fit("ill ~ weight").estimates == first.estimates
    assert first.rows == study.fit("age ~ weight + height").rows == summary.columns["weight"].known
    assert (summary.rows, summary.columns["age"].known, study.fit("ill ~ age").padded) == (200, 200, False)


@pytest.mark.parametrize("at_once", [False, True])
def test_sets_that_are_far_from_the_table_are_compared_with_each_other(tmp_path: Path, at_once: bool):
    gaps = [*range(0, 200, 10)]
    study = made(tmp_path, 'differences = "pad"', {"weight": gaps, "height": [*gaps, 7]})
    fits = [plan.regression(study.study, formula) for formula in ("ill ~ weight", "ill ~ height")]
    one, other = study.together(fits) if at_once else map(study.run, fits)
    assert other.padded and one.padded == (one.rows != 180)


def test_changed_rows_enter_with_a_release_once_there_are_enough(tmp_path: Path):
    study, rng = made(tmp_path), random.Random(2)
    before = study.fit("weight ~ age")
    study.tables["a"][0]["weight"] = 150
    study.tables["a"].reverse()
    study.tables["b"] += [person(rng) for _ in range(3)]
    for release in (1, 2):
        study.release = release
        study.write("a")
        study.write("b")
        fit = study.fit("weight ~ age")
        assert fit.waiting and fit.estimates == before.estimates
    study.tables["c"] += [person(rng) for _ in range(2)]
    study.write("c")
    assert study.fit("height ~ age").rows == 200
    study.release = 3
    fit = study.fit("weight ~ age")
    assert (fit.rows, fit.waiting, fit.near) == (205, False, False)


def test_an_erased_person_leaves_at_once_and_is_not_revealed(tmp_path: Path):
    study = made(tmp_path, 'differences = "pad"')
    assert study.fit("weight ~ age").rows == 200
    study.tables["a"].pop()
    study.write("a")
    (study.folder / "a" / "rows.npz").unlink()
    fit = study.fit("weight ~ age")
    assert fit.padded and fit.rows <= 195 and not fit.waiting


def test_a_risk_model_counts_people_and_has_no_auc_for_a_small_outcome(tmp_path: Path):
    study = made(tmp_path)
    curves = replace(plan.risk_model(study.study, "curves"), rounds=1)
    fit = study.run(curves)
    assert (fit.people + fit.tested, fit.untested) == (200, False)
    (tmp_path / "other").mkdir()
    fit = made(tmp_path / "other", b={"min_people": 30}).run(curves)
    assert (fit.auc, fit.tested, fit.untested) == (None, 0, True)


def test_a_corrected_mapping_takes_effect_at_once(tmp_path: Path):
    study = made(tmp_path)
    before = study.stats().columns["weight"].mean
    for mapping in study.folder.glob("?.toml"):
        mapping.write_text(mapping.read_text() + "[columns]\nweight = { times = 2 }\n")
    assert study.stats().columns["weight"].mean == pytest.approx(2 * before)


def test_a_corrected_column_takes_in_no_other_changes_without_a_release(tmp_path: Path):
    study = made(tmp_path)
    study.fit("ill ~ age")
    del study.tables["a"][:10]
    study.write("a")
    with (study.folder / "a.toml").open("a") as mapping:
        mapping.write("[columns]\nweight = { times = 2 }\n")

    with pytest.raises(OperatorError, match="run murmur study release"):
        study.fit("ill ~ weight")
    assert study.fit("ill ~ age").rows == 200
    study.release = 2
    assert study.fit("ill ~ weight").rows == 190


def test_a_site_that_lacks_a_column_has_to_agree(tmp_path: Path):
    lacking = {"weight": [0, 50, *range(152, 200)]}
    study = made(tmp_path, missing=lacking)
    with pytest.raises(OperatorError, match="would reveal its totals"):
        study.fit("ill ~ weight")
    assert "a site lacks it" in study.stats().columns["weight"].hidden and study.fit("ill ~ age").rows == 200
    (tmp_path / "other").mkdir()
    assert made(tmp_path / "other", missing=lacking, d={"totals_agreed": True}).fit("ill ~ weight").rows == 150


@pytest.mark.parametrize("ill_people", [4, 5])
def test_a_sites_own_answer_counts_unless_its_totals_have_a_small_cell(tmp_path: Path, ill_people: int):
    study = made(tmp_path, missing={"weight": [*range(150, 200)]})
    for n, row in enumerate(study.tables["d"]):
        row["ill"] = "yes" if n < ill_people else "no"
    study.write("d")
    study.sharing_totals = ("d",)

    if ill_people < 5:
        with pytest.raises(OperatorError, match="would reveal its totals"):
            study.fit("ill ~ weight")
    else:
        assert study.fit("ill ~ weight").rows == 150


def test_a_combination_of_categories_is_small_although_none_of_them_is():
    smoker, ill = np.array([0, 0, 1, 1]).repeat([9, 9, 9, 2]), np.array([0, 1, 0, 1]).repeat([9, 9, 9, 2])
    people = np.arange(29).clip(max=27)  # the last two rows are one person's
    data = SiteData({"smoker": smoker.astype(float), "ill": ill.astype(float)}, people)
    assert [data.smallest_combination(names, data.known()) for names in ([], ["ill"], ["smoker", "ill"])] == [28, 10, 1]
    assert data.smallest_combination(["ill"], ~data.known()) == 0


def test_the_value_of_a_hidden_column_never_reaches_the_server(tmp_path: Path):
    sums = []
    for weight in (51, 199):
        (tmp_path / str(weight)).mkdir()
        study = made(tmp_path / str(weight), missing={"weight": [*range(200)]})
        study.tables["a"][3]["weight"] = weight
        study.write("a")
        study.stats()
        sums.append([{name: tensor.tolist() for name, tensor in total.items()} for total in study.sums])
    assert sums[0] == sums[1]


def test_the_largest_limit_applies_and_sites_keep_their_dictionary(tmp_path: Path):
    study = made(tmp_path, missing={"weight": [*range(0, 200, 20)]}, b={"min_people": 11})
    fit = study.fit("ill ~ weight")
    assert (fit.min_people, fit.near, fit.missing["weight"]) == (11, True, None)
    analysis = plan.statistics(study.study)
    with pytest.raises(OperatorError, match="defines age differently from the accepted dictionary"):
        study.run(replace(analysis, dictionary=analysis.dictionary.replace("120", "121")))


def test_a_question_in_words_names_all_columns(tmp_path: Path):
    about = made(tmp_path).study
    analyses = plan.statistics(about), plan.risk_model(about, "curves", "ill ~ age + weight")
    assert [question_text(f"study.{one.kind}", vars(one)) for one in analyses] == [
        "Counts, means, quartiles and histograms of Age (age), weight, height, ill",
        "Additive curves that predict ill from Age (age), weight",
    ]
    assert question_text("study.trees", {"dictionary": "[]"}) == "An analysis of ?"


def test_a_dictionary_without_the_key_pads(tmp_path: Path):
    assert made(tmp_path, "", {"weight": [7]}).fit("ill ~ weight").rows == 195
