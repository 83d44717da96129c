"""Statistics from two masked sums equal those of all rows, and hide data of few people or sites."""

import json
from pathlib import Path

import numpy as np
import pytest

from ..command import murmur

pytestmark = pytest.mark.slow

MAPS = [f"{site}.toml" for site in range(4)]
STUDY = """
name = "made"
outcome = "ill"
[columns]
age = { type = "whole", unit = "years", range = [0, 120] }
crp = { unit = "mg/L", range = [0, 2000] }
ward = { categories = ["a", "b", "c"] }
rare = { range = [0, 1] }
ill = { type = "yes/no" }
"""


@pytest.fixture
def rows(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> np.ndarray:
    """Four sites; only two know `rare`, and ward c has three patients."""
    monkeypatch.chdir(tmp_path)
    Path("made.toml").write_text(STUDY)
    draw = np.random.default_rng(1)
    table = np.stack([draw.integers(20, 90, 400), draw.lognormal(2, 1, 400).round(2)], axis=1)
    ward = ["c"] * 3 + ["a"] * 150 + ["b"] * 247
    draw.shuffle(ward)
    for site in range(4):
        lines = ["age;crp;ward;rare;ill"]
        for row in range(site * 100, site * 100 + 100):
            rare = "0.5" if site < 2 else ""
            crp, ill = table[row, 1] if row % 10 else "", "yes" if row % 3 else "no"
            lines.append(f"{table[row, 0]:.0f};{crp};{ward[row]};{rare};{ill}")
        Path(f"{site}.csv").write_text("\n".join(lines))
        Path(f"{site}.toml").write_text(f'study = "made.toml"\ntable = "{site}.csv"\n')
    table[::10, 1] = np.nan
    return table


def test_masked_sums_describe_all_rows(rows: np.ndarray):
    done = murmur("study", "stats", "made.toml", *(f"{site}.toml" for site in range(4)), "--json")
    assert done.code == 0, done.err
    found = json.loads(done.out)
    assert found["rows"] == 400 and found["columns"]["crp"]["known"] == 360
    for at, name in enumerate(("age", "crp")):
        known = rows[:, at][~np.isnan(rows[:, at])]
        about, cell = found["columns"][name], (120, 2000)[at] / 65536
        assert about["mean"] == pytest.approx(known.mean(), rel=1e-9)
        assert about["deviation"] == pytest.approx(known.std(ddof=1), rel=1e-6)
        assert about["quartiles"] == pytest.approx(np.quantile(known, [0.25, 0.5, 0.75]), abs=cell)


@pytest.mark.release
def test_values_that_fill_little_of_their_range_are_described_as_well(rows: np.ndarray):
    Path("made.toml").write_text(STUDY.replace("[0, 2000]", "[0, 1_000_000]"))
    about = json.loads(murmur("study", "stats", "made.toml", *MAPS, "--json").out)["columns"]["crp"]
    known = rows[:, 1][~np.isnan(rows[:, 1])]
    assert (about["mean"], about["deviation"]) == pytest.approx((known.mean(), known.std(ddof=1)), rel=1e-6)
    assert about["quartiles"] == pytest.approx(np.quantile(known, [0.25, 0.5, 0.75]), rel=0.001)


@pytest.mark.release
def test_categories_are_counted_by_outcome(rows: np.ndarray):
    """A rare ward hides the others' outcomes too. So ward c becomes b, which then has enough people."""
    for site in range(4):
        Path(f"{site}.csv").write_text(Path(f"{site}.csv").read_text().replace(";c;", ";b;"))
    found = json.loads(murmur("study", "stats", "made.toml", *MAPS, "--json").out)["columns"]["ward"]["by_outcome"]
    counted = sum(Path(f"{site}.csv").read_text().count(";b;") for site in range(4))
    ill = sum(
        line.split(";")[2:][:1] == ["b"] and line.endswith(";yes")
        for site in range(4)
        for line in Path(f"{site}.csv").read_text().splitlines()
    )
    assert (found["b"], found["c"]) == ({"no": counted - ill, "yes": ill}, {"no": 0, "yes": 0})
    assert f"b  {counted - ill} " in murmur("study", "stats", "made.toml", *MAPS).out


def test_small_counts_and_columns_of_few_sites_are_hidden(rows: np.ndarray):
    maps = [f"{site}.toml" for site in range(4)]
    found = json.loads(murmur("study", "stats", "made.toml", *maps, "--json").out)["columns"]
    assert found["ward"]["counts"] == {"a": 150, "b": None, "c": None}  # with b, the total would reveal c
    assert [*found["rare"]] == ["hidden"]
    assert found["ward"]["by_outcome"]["c"] == {"no": None, "yes": None}
    shown = murmur("study", "stats", "made.toml", *maps).out
    assert "400 rows from 4 sites" in shown and "a 38%" in shown
    assert murmur("study", "stats", "made.toml", *maps[:2]).code == 1
