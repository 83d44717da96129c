"""Regression from masked sums gives the same result as statsmodels on all rows, and reports when there is none."""

import json
import struct
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import numpy as np
import pytest

from ..command import murmur

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
HOSPITALS = ("cleveland", "hungarian", "switzerland", "va")
POOLED: dict[str, Any] = json.loads((Path(__file__).parent / "pooled.json").read_text())
STUDY = """
name = "heart"
outcome = "ill"
[columns]
age = { type = "whole", unit = "years", range = [18, 110] }
sex = { categories = ["f", "m"] }
cp = { categories = [1, 2, 3, 4] }
thalach = { unit = "1/min", range = [40, 240] }
exang = { type = "yes/no" }
oldpeak = { unit = "mm", range = [-5, 10] }
ca = { range = [0, 4] }
num = { categories = [0, 1, 2, 3, 4] }
ill = { type = "yes/no" }
"""
MAP = """
study = "heart.toml"
table = "{table}"
header = false
[columns]
age = {{ from = "1" }}
sex = {{ from = "2", values = {{ 0 = "f", 1 = "m" }} }}
cp = {{ from = "3" }}
thalach = {{ from = "8" }}
exang = {{ from = "9" }}
oldpeak = {{ from = "10" }}
ca = {{ from = "12", missing = [9] }}
num = {{ from = "14" }}
ill = {{ from = "14", values = {{ 2 = "yes", 3 = "yes", 4 = "yes" }} }}
"""


@pytest.fixture
def maps(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    monkeypatch.chdir(tmp_path)
    Path("heart.toml").write_text(STUDY)
    for name in HOSPITALS:
        table = ROOT / "examples" / "hospitals" / "data" / f"processed.{name}.data"
        Path(f"{name}.toml").write_text(MAP.format(table=table))
    return [f"{name}.toml" for name in HOSPITALS]


@pytest.mark.matrix(at_most=2)
@pytest.mark.parametrize("wide", [False, True], ids=["usual ranges", "wide ranges"])
@pytest.mark.parametrize("pooled", POOLED["fits"], ids=lambda fit: fit["family"])
def test_masked_sums_give_the_pooled_regression(maps: list[str], pooled: dict[str, Any], wide: bool):
    if wide:  # as for laboratory values, whose extremes are thousands of times the median
        Path("heart.toml").write_text(STUDY.replace("[40, 240]", "[0, 200000]").replace("[-5, 10]", "[-5, 5000]"))
    done = murmur("study", "fit", "heart.toml", pooled["formula"], *maps, "--family", pooled["family"], "--json")
    assert done.code == 0, done.err
    found = json.loads(done.out)
    assert found["rows"] == pooled["rows"]
    for name in ("coefficient", "error", "p", "low", "high"):
        assert [one[name] for one in found["estimates"]] == pytest.approx(pooled[name], rel=1e-6, abs=1e-6), name


@pytest.mark.release
def test_the_result_is_a_table_for_people_and_one_for_programs(maps: list[str]):
    done = murmur("study", "fit", "heart.toml", "ill ~ age + exang", *maps, "--csv", "fit.csv")
    assert "complete rows from 4 sites" in done.out and "exang 55" in done.out
    assert Path("fit.csv").read_text().splitlines()[0].startswith("term,unit,coefficient,error,p")


@pytest.mark.matrix(at_most=2)
@pytest.mark.parametrize(
    ("formula", "said"),
    [
        ("ill ~ age + ca", "too few sites have enough people with complete rows (it takes 3 sites with 10 people each"),
        ("ill ~ num", "num: 0 determines the outcome"),
        ("ill ~ age + height", "'height': there is no such column"),
        ("ill ~ age / 10", "put arithmetic inside I()"),
        ("num ~ age", "5 categories"),
        ("ill age", "is not a formula"),
    ],
)
def test_what_has_no_estimate_is_refused_before_the_fit(maps: list[str], formula: str, said: str):
    done = murmur("study", "fit", "heart.toml", formula, *maps)
    assert done.code == 1 and said in " ".join(done.err.split())


@pytest.mark.release
def test_a_term_that_follows_from_others_is_named(maps: list[str]):
    Path("heart.toml").write_text(STUDY + 'same = { type = "yes/no" }\n')
    for name in maps:
        Path(name).write_text(Path(name).read_text() + 'same = { from = "9" }\n')
    done = murmur("study", "fit", "heart.toml", "ill ~ exang + same", *maps)
    assert done.code == 1 and "same: yes follows from the terms before it" in done.err


def fit_rows(columns: str, rows: list[str], *arguments: str):
    """Fit `y ~ x` to three sites that each have these rows."""
    Path("study.toml").write_text(f'name = "made"\n[columns]\n{columns}')
    Path("rows.csv").write_text("\n".join(["x,y", *rows]))
    Path("site.toml").write_text('study = "study.toml"\ntable = "rows.csv"\n')
    return murmur("study", "fit", "study.toml", "y ~ x", *["site.toml"] * 3, "--json", *arguments)


NUMBER, YES_NO, COUNT = "{ range = [0, 100] }", '{ type = "yes/no" }', '{ type = "whole" }'
LEVELS = '{ categories = ["a", "b", "c"] }'


@pytest.mark.release
@pytest.mark.usefixtures("maps")
@pytest.mark.parametrize(("usual", "rare"), [(1, 300), (1_000_000, 2_000_000)])
def test_a_large_rate_ratio_and_large_counts_are_fitted(usual: int, rare: int):
    """A full first step would overflow. The estimate is the ratio of the means, its variance 1 / a + 1 / b."""
    rows = [f"no,{usual}"] * 398 + [f"yes,{rare}"] * 2
    done = fit_rows(f"x = {YES_NO}\ny = {COUNT}", rows, "--family", "poisson")
    assert done.code == 0, done.err
    found = json.loads(done.out)["estimates"][1]
    error = (1 / (3 * 398 * usual) + 1 / (6 * rare)) ** 0.5
    assert (found["ratio"], found["error"]) == pytest.approx((rare / usual, error), rel=1e-8)


@pytest.mark.release
@pytest.mark.usefixtures("maps")
@pytest.mark.parametrize(
    ("x", "y", "rows", "family", "said"),
    [
        (NUMBER, YES_NO, [f"{n},{int(n > 9)}" for n in range(20)], "auto", "x separates the outcomes"),
        (NUMBER, YES_NO, ["9,1", *(f"{n},{int(n > 9)}" for n in range(20))], "auto", "x separates the outcomes"),
        (LEVELS, YES_NO, ["a,0", "b,0", "b,1", "c,0", "c,1"] * 4, "auto", "x: a determines the outcome"),
        (LEVELS, COUNT, ["a,1", "b,2", "c,0"] * 4, "poisson", "x: c determines the outcome"),
        (LEVELS, COUNT, ["a,0", "b,0", "c,0"] * 4, "poisson", "the outcome is the same in all rows"),
        (LEVELS, COUNT, ["a,1", "b,2", "c,-1"] * 4, "poisson", "needs counts"),
        (LEVELS, NUMBER, ["a,1", "a,2", "a,3"] * 4, "auto", "x: b is in all rows or in none"),
        (NUMBER, NUMBER, [f"{n},{2 * n}" for n in range(20)], "auto", "y follows exactly from the terms"),
        ("{ range = [0, 1e9] }", NUMBER, [f"{n},{n % 3}" for n in range(20)], "auto", "narrow the range"),
    ],
)
def test_a_fit_without_an_exact_estimate_names_the_cause(x: str, y: str, rows: list[str], family: str, said: str):
    merging = "--no-merge-rare" if "determines" in said else "--merge-rare"
    done = fit_rows(f"x = {x}\ny = {y}", rows, "--family", family, merging)
    assert done.code == 1 and said in " ".join((done.out + done.err).split())


def test_two_sites_are_too_few(maps: list[str]):
    done = murmur("study", "fit", "heart.toml", "ill ~ age", *maps[:2])
    assert done.code == 1 and "2 sites are too few" in done.err


def test_a_site_in_another_unit_is_refused_before_anything_is_summed(maps: list[str]):
    Path("heart.toml").write_text(STUDY.replace("range = [40, 240]", "range = [0.5, 4]"))
    done = murmur("study", "fit", "heart.toml", "ill ~ thalach", *maps)
    assert done.code == 1 and "is outside 0.5 to 4" in done.err


@pytest.mark.also_on_gpu
def test_no_value_of_a_single_site_is_kept(maps: list[str]):
    """One site alone has a marker value; neither it nor its scaled form may be in a version, the database or a log."""
    from murmur.simulation import simulate
    from murmur.studies.plan import regression
    from murmur.studies.site import StudySite
    from murmur.tables.study import load_study

    marker = 97.53171
    study = load_study(Path("heart.toml"))
    rows = (ROOT / "examples/hospitals/data/processed.va.data").read_text().splitlines()
    cells = rows[0].split(",")
    Path("va.data").write_text("\n".join([",".join([*cells[:7], str(marker), *cells[8:]]), *rows[1:]]))
    Path("va.toml").write_text(MAP.format(table="va.data"))
    sites = {name: StudySite(name) for name in maps}
    columns = [site.data("train").rows(study.part(["thalach"]))[1]["thalach"] for site in sites.values()]
    scaled, alone = (marker - 140) / 100, [float(np.nansum((column - 140) / 100)) for column in columns]
    assert any(marker in column for column in columns)
    algorithm = regression(study, "ill ~ age + thalach")
    history = simulate(sites, algorithm=algorithm, rounds=99, secure="real", store=Path("store"))
    published = float(history.state_dict()["weights"][2])
    searched = [str(marker).encode(), str(scaled).encode()]
    searched += [struct.pack(kind, value) for kind in ("<d", "<f") for value in (marker, scaled, *alone)]
    files = {path: path.read_bytes() for path in Path("store").rglob("*") if path.is_file()}
    assert any(struct.pack("<d", published) in data for data in files.values())  # proves that the search works
    for path, data in files.items():
        assert not any(text in data for text in searched), path


@pytest.mark.release
def test_a_forest_plot_and_a_summary_for_a_paper(maps: list[str]):
    done = murmur("study", "fit", "heart.toml", "ill ~ age + exang", *maps, "--plot", "fit.svg", "--paragraph")
    picture = ElementTree.fromstring(Path("fit.svg").read_text())
    said = [text.text or "" for text in picture.iter("{http://www.w3.org/2000/svg}text")]
    assert "age, per year" in said and "exang: yes" in said and not any("constant" in text for text in said)
    numbers = said[said.index("exang: yes") + 1]
    assert numbers.endswith("p < 0.001") and f"exang: yes {numbers}" in done.out
    refused = murmur("study", "fit", "heart.toml", "ill ~ age", *maps, "--plot", "fit.png")
    assert refused.code == 1 and "use fit.svg" in refused.err
