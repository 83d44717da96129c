"""Every result says what it modelled, and the model is the one that was meant. The numbers can be counted by hand."""

import csv
import json
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from murmur.commands.study.group import FAMILY_CHOICE
from murmur.commands.study.show import show_result
from murmur.protocol.errors import MurmurError, OperatorError
from murmur.protocol.study_results import Estimate, read_result
from murmur.simulation import simulate
from murmur.studies import plan
from murmur.studies.families import FAMILIES
from murmur.studies.regression import Regression
from murmur.studies.result import dictionary_text
from murmur.studies.site import StudySite
from murmur.study import LocalStudy
from murmur.study_results import RegressionResult, result_of

from ..command import murmur

pytestmark = pytest.mark.slow

YES_NO = '{ type = "yes/no" }'
LABELLED = '{ categories = [0, 1], labels = { 0 = "Placebo", 1 = "Drug" } }'
STAGES = '{ categories = ["I", "II", "III", "IV"] }'
TWO_BY_TWO = ["x,y", *["no,0"] * 8, *["no,1"] * 2, *["yes,0"] * 5, *["yes,1"] * 5]  # the odds ratio of y = 1 is 4
TIMES = ["x,y,z,t,u", *(f"{n % 2},{int(n % 5 > 0)},{int(n % 3 > 0)},{n + 9 * (n % 2)},{40 - n}" for n in range(20))]
TIMED = f'time = "t"\nevent = "y"\n[columns]\nx = {YES_NO}\ny = {YES_NO}\nz = {YES_NO}\nt = {{}}\nu = {{}}'


@pytest.fixture(autouse=True)
def in_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def made(dictionary: str, *tables: Sequence[str]) -> LocalStudy:
    """A study with a site for each table; three sites share a single one."""
    Path("study.toml").write_text(f'name = "made"\n{dictionary}')
    tables = tables * 3 if len(tables) == 1 else tables
    for n, lines in enumerate(tables):
        Path(f"{n}.csv").write_text("\n".join(lines))
        Path(f"{n}.toml").write_text(f'study = "study.toml"\ntable = "{n}.csv"\n')
    return LocalStudy("study.toml", [f"{n}.toml" for n in range(len(tables))])


def risks(model: Any, *rows: str) -> list[str]:
    Path("new.csv").write_text("\n".join(["x,id", *(f"{row},1" for row in rows)]))
    model.predict("new.csv", "risk.csv")
    return [row["risk"] for row in csv.DictReader(Path("risk.csv").read_text().splitlines())]


def stored(analysis: plan.Analysis, rounds: int) -> dict[str, torch.Tensor]:
    sites = {f"site-{n}": StudySite(f"{n}.toml") for n in range(3)}
    return simulate(sites, algorithm=analysis, rounds=rounds, secure="ideal", progress=False).state_dict()


@pytest.mark.release
def test_an_event_that_is_listed_first_is_modelled_and_named_in_every_output():
    made(f'[columns]\nx = {YES_NO}\ny = {{ categories = [1, 0], labels = {{ 1 = "Yes", 0 = "No" }} }}', TWO_BY_TWO)
    files = ("--csv", "fit.csv", "--plot", "fit.svg", "--out", "fit.safetensors")
    done = murmur("study", "fit", "study.toml", "y ~ x", "0.toml", "1.toml", "2.toml", *files)
    for text in (done.out, Path("fit.csv").read_text(), Path("fit.svg").read_text()):
        assert "Event: y = Yes, 21 events. Reference levels: x = no." in text.replace("\n", " ")
        assert "Participating sites: 0, 1, 2." in text.replace("\n", " ")
    paragraph = murmur("study", "result", "fit.safetensors", "--paragraph").out
    assert "regression for y = Yes was fitted to 60 complete rows from 3 sites with 21 events" in paragraph
    values = json.loads(murmur("study", "result", "fit.safetensors", "--json").out)
    assert (values["event"], values["event_label"], values["references"]) == ("1", "Yes", {"x": "no"})
    assert values["estimates"][1]["ratio"] == pytest.approx(4)
    assert "the risk of y = Yes" in murmur("predict", "fit.safetensors", "0.csv", "--out", "risk.csv").out
    assert Path("risk.csv").read_text().splitlines()[1] == "no,0,0.2,"


@pytest.mark.release
def test_risk_models_predict_an_event_that_is_listed_first():
    study = made(f'outcome = "y"\n[columns]\nx = {YES_NO}\ny = {{ categories = [1, 0] }}', TWO_BY_TWO + TWO_BY_TWO[1:])
    model = study.fit_risk_model("curves", hold_out=False)
    assert (model.target, model.events) == ("y = 1", 42) and "y = 1" in model._repr_html_()
    assert [*map(float, risks(model, "no", "yes"))] == pytest.approx([0.2, 0.5], abs=0.05)


@pytest.mark.release
def test_an_event_in_doubt_has_to_be_named():
    labels = 'labels = { 0 = "dead", 1 = "alive" }'
    study = made(f"[columns]\nx = {YES_NO}\ny = {{ categories = [0, 1], {labels} }}", TWO_BY_TWO)
    for ask in (lambda: study.fit("y ~ x"), lambda: study.fit("y ~ x", event="ill")):
        with pytest.raises(OperatorError, match=r"which category of y is the event, 0 \(dead\) or 1 \(alive\)"):
            ask()
    assert study.fit("y ~ x", event="dead").estimates[1].ratio == pytest.approx(1 / 4)


def test_a_model_of_an_earlier_release_keeps_its_event_and_names_it():
    about = made(f"[columns]\nx = {YES_NO}\ny = {{ categories = [1, 0] }}", TWO_BY_TWO).dictionary()
    version = stored(Regression(formula="y ~ x", study=about.sha256, dictionary=dictionary_text(about)), 20)
    keys = ("kind", "study", "formula", "family", "sites", "estimates", "rows", "missing", "deviance", "events")
    earlier = {key: read_result(version).to_dict()[key] for key in keys}
    fit = result_of(version | {"result": torch.tensor([*json.dumps(earlier).encode()], dtype=torch.uint8)})
    assert isinstance(fit, RegressionResult) and "Event: y = 0, 39 events." in fit.notes
    assert (fit.effect, fit.references, risks(fit, "no")) == ("odds ratio", {"x": "no"}, ["0.8"])


@pytest.mark.release
def test_a_second_end_point_needs_its_own_time():
    study = made(TIMED, TIMES)
    with pytest.raises(OperatorError, match="t is the time until y, not until z: name the time of z with --time"):
        study.fit("z ~ x", family="cox")
    second = study.fit("z ~ x", time="u")
    assert "Time: u." in second.notes and "Time: u." in second.paragraph
    assert second.estimates == made(TIMED.replace('"t"', '"u"').replace('"y"', '"z"'), TIMES).fit("z ~ x").estimates


@pytest.mark.release
def test_missing_times_are_counted_as_such_and_negative_ones_are_refused():
    fit = made(TIMED, [*TIMES, "1,1,1,,1", "0,1,1,,1", "0,,1,5,1"]).fit("y ~ x")
    assert (fit.rows, fit.missing) == (60, {"x": 0, "y": None, "t": 6})
    with pytest.raises(MurmurError, match="negative"):
        made(TIMED, [*TIMES, "1,1,1,-3,1"]).fit("y ~ x")


@pytest.mark.release
def test_sites_and_people_are_counted_by_their_complete_rows():
    rows = ["id,x,y", *(f"p{n // 2},{row}" for n, row in enumerate(TWO_BY_TWO[1:] * 2))]
    dictionary = f'person = "id"\n[columns]\nid = {{ type = "text" }}\nx = {YES_NO}\ny = {YES_NO}'
    fit = made(dictionary, rows, rows, rows, ["id,x,y", "a,no,1", "b,no,0"], ["id,x,y", "a,,1", "b,,0"]).fit("y ~ x")
    assert (fit.rows, fit.people, fit.sites, fit.empty_sites) == (122, 62, 4, 1)
    assert "Sites without a complete row: 1 of 5." in fit.paragraph and "belong to 62 people" in fit.paragraph
    assert fit.to_check == {"x": ["4.toml"]}  # as on a coordinator, which isn't told that 3.toml has only one value


@pytest.mark.release
@pytest.mark.parametrize(("reference", "other"), [("I", "III"), ("II", "IV")])
@pytest.mark.parametrize("family", ["linear", "logistic", "poisson", "cox"])
def test_unused_categories_are_named_and_change_no_estimate(family: str, reference: str, other: str):
    rows = [TIMES[0], *(f"{(reference, other)[int(row[0])]}{row[1:]}" for row in TIMES[1:])]
    formula, dictionary = "u ~ x" if family in ("linear", "poisson") else "y ~ x", TIMED + "\n"
    dictionary = dictionary.replace("u = {}", "u = { range = [0, 50] }")
    expected = made(dictionary, TIMES).fit(formula, family=family).estimates[-1]
    fit = made(dictionary.replace(f"x = {YES_NO}", f"x = {STAGES}"), rows).fit(formula, family=family)
    assert fit.references == {"x": reference} and {*fit.unused["x"]} == {"I", "II", "III", "IV"} - {reference, other}
    assert [one.term for one in fit.estimates if one.column] == [f"x: {other}"]
    assert (*fit.estimates[-1].effect, fit.estimates[-1].p) == pytest.approx((*expected.effect, expected.p))
    if family == "logistic":
        assert risks(fit, reference, other, fit.unused["x"][0]) == ["0.8", "0.8", ""]


@pytest.mark.release
def test_a_site_that_lacks_a_column_takes_part_in_everything_else():
    wide = [f"{row},{'w' if n == 0 else n}" for n, row in enumerate(TWO_BY_TWO)]
    study = made(f"[columns]\nx = {YES_NO}\ny = {YES_NO}\nw = {{ range = [0, 50] }}", wide, wide, TWO_BY_TWO)
    summary = study.stats()
    assert (summary.rows, [*summary.columns], summary.unfit) == (60, ["x", "y"], {"w": ["2.toml"]})
    assert "don&#39;t fit at every site: w (2.toml)" in summary._repr_html_()
    assert study.fit("y ~ x").rows == 60


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("rows", [10, 11, 12, 13])
def test_quartiles_are_those_of_numpy_also_between_distant_values(rows: int):
    values = np.random.default_rng(rows).permutation(1000)[: 3 * rows + 1]
    tables = [["x", *map(str, part)] for part in np.array_split(values, 3)]
    summary = made('[columns]\nx = { type = "whole", range = [0, 1000] }', *tables).stats()
    assert (summary.quartile_type, summary.columns["x"].quartiles) == (7, [*np.quantile(values, [0.25, 0.5, 0.75])])


@pytest.mark.parametrize(
    ("effect", "text"),
    [
        ((0.99698, 0.99586, 0.99809), "0.9970 (0.9959 to 0.9981)"),
        ((1.00000031, 1.00000022, 1.0000004), "1.00000031 (1.00000022 to 1.00000040)"),
        ((1.3, 1.0004, 1.69), "1.3000 (1.0004 to 1.6900)"),
        ((2.732, 1.138, 6.56), "2.73 (1.14 to 6.56)"),
        ((0.0213, 0.00412, 0.11), "0.0213 (0.00412 to 0.11)"),
        ((1234.5, 1201.2, 1268.7), "1234 (1201 to 1269)"),
        ((3e-9, 1e-12, 9e6), "3.00e-09 (1.00e-12 to 9.00e+06)"),
    ],
)
def test_an_interval_has_enough_digits(effect: tuple[float, float, float], text: str):
    ratios = dict(zip(("ratio", "ratio_low", "ratio_high"), effect, strict=True))
    assert Estimate.model_construct(None, p=0.04, **ratios).text == f"{text}, p = 0.040"


def test_statistics_show_labels_and_keep_equal_ones_apart(capsys: pytest.CaptureFixture[str]):
    columns = f'x = {{ type = "yes/no", labels = {{ no = "A", yes = "A" }} }}\ny = {LABELLED}'
    show_result(made(f'outcome = "y"\n[columns]\n{columns}', TWO_BY_TWO).stats())
    shown = " ".join(re.findall(r"[\w%()]+", capsys.readouterr().out))
    assert "Placebo 65% Drug 35%" in shown and "Placebo Drug x A (no) 24 6 x A (yes) 15 15" in shown


def test_the_command_offers_every_family():
    assert [*FAMILY_CHOICE.choices] == ["auto", *(family.name for family in FAMILIES)]


@pytest.mark.release
def test_rows_show_labels_and_the_paragraph_names_no_file(capsys: pytest.CaptureFixture[str]):
    fit = made(TIMED.replace(f"x = {YES_NO}", f"x = {LABELLED}"), TIMES).fit("y ~ x", family="logistic")
    fit = fit.model_copy(update={"to_check": {"x": ["a.toml"]}})
    show_result(fit)
    assert "x: Drug" in capsys.readouterr().out
    assert "the coding of x." in fit.paragraph and "a.toml" not in fit.paragraph
