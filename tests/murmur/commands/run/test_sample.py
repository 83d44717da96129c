"""A script whose data is not on this machine is left to the sites without a start."""

from pathlib import Path

import pytest

from murmur.commands.run.first_model import first_model_if_possible
from murmur.commands.run.sample import missing_input
from murmur.protocol.recipe import parse_recipe

from ....hydra_project import FILES, write_project


@pytest.mark.parametrize(
    ("source", "missing"),
    [
        ('add_argument("--table", required=True)', "--table"),
        ('add_argument("folder")', "folder"),
        ('add_argument("--data-dir", default="scans")', "scans"),
        ('add_argument("--table", default="a.csv")', "a.csv"),
        ('pd.read_csv("a.csv"); pd.read_csv("b.csv")', "a.csv"),
        ('pd.read_csv("a.csv"); pd.read_csv("here.csv")', ""),
        ('add_argument("--lr", type=float, required=True); add_argument("overrides", nargs="*")', ""),
        ('add_argument("--data", default="mnist"); add_argument("--out", default="a.csv")', ""),
        ('load_digits(); torch.load("best.pt"); table.to_csv("a.csv"); pd.read_csv("https://a.org/a.csv")', ""),
    ],
)
def test_what_a_script_lacks(source: str, missing: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.chdir(tmp_path)
    assert missing_input(str(write_project(tmp_path, {"train.py": source, "here.csv": ""}))) == missing


def test_a_project_without_its_data_is_not_started(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys):
    monkeypatch.chdir(tmp_path)
    script = str(write_project(tmp_path, FILES))
    recipe = parse_recipe({"name": "t", "task": "t"})
    with first_model_if_possible(script, {}, recipe, None, share=str, must_run=False) as first:
        assert first.file is None
    assert capsys.readouterr().err == "The sites will prepare the run, because train.py lacks data/rows.csv here.\n"
    assert not (tmp_path / "outputs").exists()  # which Hydra creates at each start
