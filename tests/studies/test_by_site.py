"""Tables and regressions by site. by_site.R has made by_site.json from the tables of `hospitals`."""

import json
import random
import re
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from murmur.protocol.errors import OperatorError
from murmur.studies import plan
from murmur.studies.disclosure import by_site
from murmur.studies.disclosure.analysis import SITE_IDS
from murmur.studies.table import Table
from murmur.study import LocalStudy
from murmur.web.paper.questions import question_of

from ..command import murmur
from .federation import Federation, Row
from .published import Reading

pytestmark = pytest.mark.slow

IN_R = json.loads(Path(__file__).with_name("by_site.json").read_text())
DICTIONARY = """name = "trial"
differences = "log"
[columns]
drug = { type = "yes/no" }
ill = { type = "yes/no" }
stage = { categories = ["I", "II", "III"] }
age = { range = [0, 120] }
days = { range = [0, 2000] }
died = { type = "yes/no" }
"""
TERMS = "drug + ill + age"


def patients(rng: random.Random, count: int, effect: float = -0.4, ill: float = 0.3) -> list[Row]:
    rows: list[Row] = []
    for _ in range(count):
        row = {"drug": int(rng.random() < 0.5), "ill": int(rng.random() < ill), "age": round(30 + 60 * rng.random(), 1)}
        risk = 1 / (1 + np.exp(0.4 - effect * row["drug"] - 0.5 * row["ill"]))
        row |= {"died": int(rng.random() < risk), "days": round(900 * rng.random() + 300 * effect * row["drug"]) + 400}
        rows.append(row | {"stage": ("I", "II", "III")[int(3 * rng.random())]})
    return rows


def hospitals(folder: Path, change: Callable[[dict[str, list[Row]]], Any] = len, **policies: Any) -> Federation:
    """Five sites that share their totals; a is the smallest. At e, nobody is ill and the drug does harm."""
    rng = random.Random(1)
    tables = {site: patients(rng, 200 + 20 * n) for n, site in enumerate("abcd")}
    tables["e"] = patients(rng, 400, effect=0.8, ill=0)
    change(tables)
    study = Federation(folder / "study", DICTIONARY, tables, **policies)
    study.sharing_totals = tuple(tables)
    return study


def fit_by_site(study: Federation, formula: str = f"died ~ {TERMS}", **options: Any) -> Any:
    return study.run(plan.regression(study.study, formula, by_site=True, **options))


def table_by_site(study: Federation, **options: Any) -> Any:
    return study.run(plan.statistics(study.study, by_site=True, **options))


def named(fit: Any, term: str) -> str:
    return "".join(site.site for site in fit.site_fits for one in site.estimates if one.term.startswith(term))


def keep_few(rows: list[Row], **values: Any) -> None:
    """Remove all but two of the rows with these values."""
    for row in [row for row in rows if values.items() <= row.items()][2:]:
        rows.remove(row)


@pytest.mark.release
@pytest.mark.parametrize(("family", "outcome"), [("logistic", "died"), ("cox", "Surv(days, died)"), ("linear", "days")])
def test_the_sites_estimates_and_their_means_equal_metafor(tmp_path: Path, family: str, outcome: str):
    study = hospitals(tmp_path)
    fit = fit_by_site(study, f"{outcome} ~ {TERMS}")
    assert [named(fit, term) for term in ("drug", "ill")] == ["abcde", "abcd"]
    assert [site.rows for site in fit.site_fits] == [200, 220, 240, 260, 400]

    for estimate, sites in zip(fit.estimates, fit.heterogeneity, strict=True):
        own = [one for site in fit.site_fits for one in site.estimates if one.term == estimate.term]
        numbers = [one.coefficient for one in own] + [one.error for one in own]
        numbers += [sites.fixed, sites.fixed_error, sites.random, sites.random_error, sites.tau2, sites.q]
        numbers += [one.random_weight for one in own]
        assert numbers == pytest.approx(IN_R[f"{family} {estimate.column}"], rel=1e-6, abs=1e-9)

    study.sharing_totals = ()
    without_names = study.run(plan.regression(study.study, f"{outcome} ~ {TERMS}", site_effects=True))
    assert not without_names.site_fits
    assert [sites.i2 for sites in without_names.heterogeneity] == pytest.approx([one.i2 for one in fit.heterogeneity])


@pytest.mark.release
def test_a_level_that_separates_a_sites_outcomes_only_costs_that_term(tmp_path: Path):
    def nobody_ill_survives(tables: dict[str, list[Row]]) -> None:
        tables["b"] = [row for row in tables["b"] if row["died"] or not row["ill"]]

    study = hospitals(tmp_path, nobody_ill_survives)
    fit = fit_by_site(study, "died ~ drug + ill")
    assert (named(fit, "drug"), named(fit, "ill")) == ("abcde", "acd")

    def odds(drug: int) -> float:
        deaths = [row["died"] for row in study.tables["b"] if row["drug"] == drug and not row["ill"]]
        return sum(deaths) / deaths.count(0)

    assert fit.site_fits[1].estimates[0].coefficient == pytest.approx(np.log(odds(1) / odds(0)), rel=1e-5)


@pytest.mark.release
def test_a_site_without_the_reference_level_has_no_estimate_against_it(tmp_path: Path):
    study = hospitals(tmp_path, lambda tables: tables.update(c=[row for row in tables["c"] if row["stage"] != "I"]))
    fit = fit_by_site(study, "died ~ drug + stage")
    assert (named(fit, "drug"), named(fit, "stage: III")) == ("abcde", "abde")


@pytest.mark.release
def test_a_site_without_a_column_fits_the_other_terms(tmp_path: Path):
    study = hospitals(tmp_path, lambda tables: [row.update(age=None) for row in tables["c"]])
    fit = fit_by_site(study, "died ~ drug + age")
    assert (fit.sites, named(fit, "drug"), named(fit, "age")) == (4, "abcde", "abde")
    assert any(note.startswith("c has no values of age.") for note in fit.notes)
    crude = fit_by_site(study, "died ~ drug")
    assert fit.site_fits[2].estimates[0].coefficient == pytest.approx(crude.site_fits[2].estimates[0].coefficient)


def test_heterogeneity_is_withheld_if_subtraction_would_give_a_large_sites_estimate(tmp_path: Path):
    def nobody_treated_survives(tables: dict[str, list[Row]]) -> None:
        tables["e"] = [row for row in tables["e"] if row["died"] or not row["drug"]]

    study = hospitals(tmp_path, nobody_treated_survives)
    fit = study.run(plan.regression(study.study, "died ~ drug + age", site_effects=True))
    assert [(sites.term, sites.sites) for sites in fit.heterogeneity] == [("age", 5)]
    assert any("no estimate of heterogeneity for drug: yes:" in note for note in fit.notes)


def test_a_small_cell_withholds_the_term_at_its_site_and_at_the_smallest_other(tmp_path: Path):
    study = hospitals(tmp_path, lambda tables: keep_few(tables["c"], ill=1, died=1))
    fit = fit_by_site(study)
    assert (named(fit, "drug"), named(fit, "ill")) == ("abcde", "bd")
    assert [sites.sites for sites in fit.heterogeneity] == [5, 2, 5]
    assert not study.sums[-1]["own fit"][2, :, 2].any() and not study.sums[-1]["fraction/own fit"][2, :, 2].any()


@pytest.mark.parametrize("silent", ["a", "ab", "abc"])
def test_a_few_silent_sites_keep_all_unnamed_and_send_nothing_of_their_own(tmp_path: Path, silent: str):
    study = hospitals(tmp_path)
    study.sharing_totals = tuple({*"abcde"} - {*silent})
    fit = fit_by_site(study)
    assert not fit.site_fits and fit.heterogeneity[0].sites == 5 and SITE_IDS not in study.model
    table = table_by_site(study)
    assert not table.groups and table.columns["age"].mean and SITE_IDS not in study.model
    assert all(any("murmur client totals yes" in note for note in result.notes) for result in (fit, table))


def test_four_silent_sites_count_without_their_names(tmp_path: Path):
    study = hospitals(tmp_path)
    study.sharing_totals = ("a",)
    fit = fit_by_site(study)
    # Only three silent sites have ill patients.
    assert (named(fit, "drug"), named(fit, "ill"), fit.heterogeneity[0].sites) == ("a", "", 5)
    assert [group.code for group in table_by_site(study).groups] == ["a"]


def test_a_site_is_not_named_if_the_question_does_not_say_so(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    def begin_with_names(self: Table, server: Any, census: Any, begin: Any = Table.begin) -> None:
        begin(self, server, census)
        server.model[SITE_IDS] = torch.zeros(5)

    monkeypatch.setattr(Table, "begin", begin_with_names)
    study = hospitals(tmp_path)
    assert plan.statistics(study.study, by_site=True).question.endswith(", by site")
    with pytest.raises(OperatorError, match="which its question doesn't say"):
        study.run(plan.statistics(study.study, where="age > 0"))


def test_table_one_has_each_sites_own_statistics(tmp_path: Path):
    study = hospitals(tmp_path)
    table = table_by_site(study, tests=True)
    for group, (site, rows) in zip(table.groups, study.tables.items(), strict=True):
        ages = [row["age"] for row in rows]
        age = group.columns["age"]
        assert (group.code, group.rows, age.known) == (site, len(rows), len(rows))
        assert [age.mean, age.deviation] == pytest.approx([np.mean(ages), np.std(ages, ddof=1)])
        assert age.quartiles == pytest.approx(np.quantile(ages, [0.25, 0.5, 0.75]))
        assert group.columns["ill"].counts["yes"] == sum(row["ill"] for row in rows)
    assert table.tests["ill"].p < 0.001 and not any("suppressed" in note for note in table.notes)


def test_a_small_count_is_suppressed_at_two_sites_only(tmp_path: Path):
    table = table_by_site(hospitals(tmp_path, lambda tables: keep_few(tables["c"], stage="III")))
    suppressed = {
        group.code: [code for code, count in group.columns["stage"].counts.items() if count is None]
        for group in table.groups
    }
    assert suppressed == {"a": ["II", "III"], "b": [], "c": ["II", "III"], "d": [], "e": []}


@pytest.mark.parametrize(("pads", "sites"), [(False, "abcde"), (True, "")])
def test_rows_that_differ_by_a_few_people_at_one_site_are_noticed(tmp_path: Path, pads: bool, sites: str):
    def add_the_oldest(tables: dict[str, list[Row]]) -> None:
        for site, count in {"b": 8, "c": 2, "d": 8}.items():
            for row in tables[site][:count]:
                row["age"] = 100

    study = hospitals(tmp_path, add_the_oldest, c={"require_padding": pads})
    assert not table_by_site(study, columns=["drug"]).near
    table = table_by_site(study, columns=["drug"], where="age < 100")
    assert ("".join(group.code for group in table.groups), table.near) == (sites, not pads)
    fit = fit_by_site(study, "died ~ drug", where="age < 100")
    assert (named(fit, "drug"), fit.near) == (sites, not pads)


def disclosures(folder: Path, seed: int) -> list[str]:
    """What the results by site of seven sites with rare groups disclose. With odd seeds, four of them are silent."""
    rng = random.Random(seed)
    tables = {
        site: patients(rng, rng.choice([3, 12, 25, 60, 90, 90]), ill=rng.choice([0, 0.05, 0.5])) for site in "abcd"
    }
    tables |= {site: patients(rng, rng.randint(60, 90), ill=0.5) for site in "efg"}
    for row in rng.choice([*tables.values()])[:2] + tables["e"][:7]:
        row |= {"age": None, "stage": None}
    study = Federation(folder / str(seed), DICTIONARY, tables)
    study.sharing_totals = tuple("efg" if seed % 2 else tables)

    questions = [plan.regression(study.study, f"died ~ {term}", by_site=True) for term in ("ill", "stage")]
    found: list[str] = []
    for question in (plan.statistics(study.study, columns=["ill", "stage", "age"], by_site=True), *questions):
        with suppress(OperatorError):
            found += Reading(study, question, study.run(question)).disclosures()
    return found


def test_no_combination_isolates_a_few_people_or_a_silent_site(tmp_path: Path):
    assert [(seed, found) for seed in range(8) if (found := disclosures(tmp_path, seed))] == []


def test_without_a_cover_subtraction_would_isolate_a_few_people(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(by_site, "smallest", lambda candidates, _: torch.arange(len(candidates)) == 2)  # c itself
    study = hospitals(tmp_path, lambda tables: keep_few(tables["c"], drug=1))
    for question in (
        plan.statistics(study.study, by_site=True),
        plan.regression(study.study, "died ~ drug", by_site=True),
    ):
        assert any("people" in found for found in Reading(study, question, study.run(question)).disclosures())


@pytest.mark.release
def test_the_commands_name_the_tables_and_draw_their_forest_plot(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.chdir(hospitals(tmp_path).folder)
    maps = [f"{site}.toml" for site in "edcba"]
    done = murmur("study", "fit", "study.toml", "died ~ drug + ill", *maps, "--by-site", "--plot", "sites.svg")
    assert re.search(r"  e +\d+/400 +2\.\d+ \(.*%\s+  d +\d+/260", done.out), done.out
    assert Path("sites.svg").read_text().count("Random effects (I²") == 2

    table = LocalStudy("study.toml", maps).stats(by_site=True, columns=["age"])
    assert [(group.label, group.rows) for group in table.groups][::4] == [("e", 400), ("a", 200)]
    assert question_of(table).by_site


def test_sites_also_suppress_the_partner_that_the_total_has_chosen(tmp_path: Path):
    def only_c_has_stage_one(tables: dict[str, list[Row]]) -> None:
        for site, rows in tables.items():
            for index, row in enumerate(rows):
                row["stage"] = ("I" if index < 2 else "III") if site == "c" else ("II", "III")[index % 2]

    study = hospitals(tmp_path, only_c_has_stage_one)
    question = plan.statistics(study.study, columns=["stage"], by_site=True)
    assert [*Reading(study, question, study.run(question)).disclosures()] == []


def test_a_table_and_a_regression_hide_a_tiny_site_behind_the_same_cover(tmp_path: Path):
    def add_tiny_site(tables: dict[str, list[Row]]) -> None:
        tables["t"] = patients(random.Random(2), 3)
        for row in tables["b"][:40]:  # so b has the fewest complete rows
            row["age"] = None

    study = hospitals(tmp_path, add_tiny_site)
    assert [group.code for group in table_by_site(study, columns=["died"]).groups] == [*"bcde"]
    assert [site.site for site in fit_by_site(study, "died ~ drug + age").site_fits] == [*"bcde"]


def test_a_site_without_a_column_also_compares_its_rows(tmp_path: Path):
    def change(tables: dict[str, list[Row]]) -> None:
        for row in tables["c"]:
            row["age"] = None
        for row in tables["c"][:1] + tables["a"][:9] + tables["b"][:9] + tables["d"][:9]:
            row["days"] = 2000

    study = hospitals(tmp_path, change, c={"require_padding": True})
    assert "c" in named(fit_by_site(study, "died ~ drug + age"), "drug")
    assert "c" not in [site.site for site in fit_by_site(study, "died ~ drug + age", where="days < 2000").site_fits]


def test_the_events_of_one_silent_site_do_not_follow_from_the_named_ones(tmp_path: Path):
    def add_silent_sites(tables: dict[str, list[Row]]) -> None:
        tables["w"] = patients(random.Random(2), 90)
        tables |= {site: [row | {"died": 0} for row in tables["a"]] for site in "xyz"}

    study = hospitals(tmp_path, add_silent_sites)
    study.sharing_totals = tuple("abcde")
    assert not fit_by_site(study, "died ~ drug").site_fits


def test_a_site_that_withdraws_during_the_run_ends_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    study = hospitals(tmp_path)

    def withdraw_after_counting(*arguments: Any, invite: Any = by_site.invite) -> None:
        invite(*arguments)
        study.sharing_totals = tuple("abde")

    monkeypatch.setattr(by_site, "invite", withdraw_after_counting)
    with pytest.raises(OperatorError, match="changed its answer"):
        table_by_site(study)
    assert table_by_site(study).few_silent_sites


@pytest.mark.release
def test_scaled_errors_allow_for_each_sites_own_overdispersion(tmp_path: Path):
    study = hospitals(tmp_path)
    plain, scaled = (fit_by_site(study, "days ~ drug", family="poisson", errors=kind) for kind in ("model", "scaled"))
    assert any("probably too narrow" in note for note in plain.notes)
    assert not any("too narrow" in note for note in scaled.notes)

    by_arm = [np.array([row["days"] for row in study.tables["a"] if row["drug"] == arm]) for arm in (0, 1)]
    dispersion = sum(((days - days.mean()) ** 2).sum() / days.mean() for days in by_arm) / (200 - 2)
    variance = dispersion * sum(1 / days.sum() for days in by_arm)
    assert scaled.site_fits[0].estimates[0].error == pytest.approx(variance**0.5)


def test_a_total_is_shown_if_all_sites_show_their_counts(tmp_path: Path):
    def only_a_has_the_last_stage(tables: dict[str, list[Row]]) -> None:
        for site in "bcde":
            tables[site] = [row for row in tables[site] if row["stage"] != "III"]

    study = hospitals(tmp_path, only_a_has_the_last_stage)
    count = sum(row["stage"] == "III" for row in study.tables["a"])
    assert table_by_site(study).columns["stage"].counts["III"] == count
    study.sharing_totals = tuple("bcd")
    assert table_by_site(study).columns["stage"].counts["III"] is None
