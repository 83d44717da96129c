"""`murmur data partition`."""

import json
from pathlib import Path

import numpy as np
import pytest
from click.testing import CliRunner

from murmur.simulation.partitioning import dirichlet

from ...command import COMMANDS


@pytest.fixture
def file(tmp_path: Path) -> Path:
    np.savez(tmp_path / "d.npz", x=np.arange(60.0).reshape(30, 2), y=np.arange(30) % 3)
    return tmp_path / "d.npz"


def run(*words: object):
    return CliRunner().invoke(COMMANDS, ["data", "partition", *map(str, words)])


def test_a_division_is_shown_drawn_and_kept(file: Path, tmp_path: Path):
    done = run(file, "--column", "y", "--clients", 3, "--alpha", 1, "--seed", 4, "--out", tmp_path / "p.npz",
               "--plot", tmp_path / "p.svg")  # fmt: skip
    assert done.exit_code == 0, done.output
    made = dirichlet(np.arange(30) % 3, 3, 1.0, seed=4)
    assert made.described in done.output and f"median {np.median(made.sizes):.0f}" in done.output
    with np.load(tmp_path / "p.npz") as kept:
        assert [kept[str(k)].tolist() for k in range(3)] == [part.tolist() for part in made.parts]
    assert (tmp_path / "p.svg").read_text().startswith("<svg")


@pytest.mark.parametrize("method", ["iid", "shards", "quantity", "feature", "group"])
def test_every_method_can_be_asked_for(file: Path, method: str):
    done = run(file, "--column", "y", "--method", method, "--clients", 3, "--json")
    assert done.exit_code == 0, done.output
    assert (json.loads(done.output)["clients"], json.loads(done.output)["examples"]) == (3, 30)


def test_a_column_of_a_table_names_the_clients(tmp_path: Path):
    (tmp_path / "t.csv").write_text("site,age\nva,50\nbern,61\nva,47\n")
    done = run(tmp_path / "t.csv", "--column", "site", "--method", "group")
    assert [line.split() for line in done.output.splitlines() if line.startswith(("bern", "va"))] == [
        ["bern", "1"],
        ["va", "2"],
    ]


def test_the_first_row_of_a_table_is_an_example_where_it_has_no_header(tmp_path: Path):
    (tmp_path / "t.csv").write_text("50,va,1\n61,bern,0\n47,va,1\n")
    by_group = (tmp_path / "t.csv", "--method", "group", "--json", "--column")
    asked = run(*by_group, "1")  # the name is also a number, so it is ambiguous
    assert asked.exit_code == 1 and "--no-header" in asked.output
    whole, named = run(*by_group, "2", "--no-header"), run(*by_group, "50", "--header")
    assert [json.loads(done.output)["examples"] for done in (whole, named)] == [3, 2]


def test_a_table_from_a_spreadsheet_has_a_mark_before_its_header(tmp_path: Path):
    (tmp_path / "t.csv").write_text("site,age\n\nva,50\n", encoding="utf-8-sig")
    assert run(tmp_path / "t.csv", "--column", "site", "--method", "group").exit_code == 0


def test_what_is_not_there_is_named(file: Path, tmp_path: Path):
    def said(*words: object):
        return " ".join(run(*words).output.split())  # without line breaks of the terminal

    assert "has no 'z'; there are x, y" in said(file, "--column", "z")
    assert "No such file" in said(tmp_path / "none.npz", "--column", "y")
    np.save(tmp_path / "o.npy", np.array([{}], dtype=object), allow_pickle=True)
    (tmp_path / "o.npy").rename(tmp_path / "o.npz")
    assert "not an .npz with plain arrays" in said(tmp_path / "o.npz", "--column", "y")


def test_a_table_is_read_as_people_save_it(tmp_path: Path):
    text = "visit;ward;weight\n1;surgery;82,6\n;;\n2;medicine;\n3;surgery;78,5\n"
    (tmp_path / "t.csv").write_text(text)
    by_ward = run(tmp_path / "t.csv", "--column", "ward", "--method", "group")
    assert "surgery   2" in by_ward.output and "1 empty row was left out" in by_ward.output
    by_weight = run(tmp_path / "t.csv", "--column", "weight", "--method", "feature")
    assert by_weight.exit_code == 1 and "row 4 has no weight" in by_weight.output
    (tmp_path / "t.csv").write_text("visit,ward\n1,surgery\n2,\n")
    assert "1 examples have no ward" in run(tmp_path / "t.csv", "--column", "ward", "--method", "group").output
