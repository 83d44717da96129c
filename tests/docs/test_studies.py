"""The guides to studies show what their examples print. The tables are on this machine, so there is no coordinator."""

import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from murmur.study import LocalStudy

from .examples import ROOT, examples, run_page
from .outputs import matches
from .processes import screen

pytestmark = pytest.mark.release
TABLES = ["london.xlsx", "berlin.csv", "lyon.csv"]


@pytest.fixture(autouse=True)
def example_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(shutil.copytree(ROOT / "examples" / "study", tmp_path / "study"))


def test_the_first_command_leads_from_tables_to_a_report() -> None:
    page = ROOT / "docs" / "studies.md"
    (command,) = examples("sh", page)[0].commands()
    printed = screen(command[1:], terminal=True)
    assert matches(examples("text", page)[0].text, printed), printed


def test_python_asks_questions_and_writes_a_report(monkeypatch: pytest.MonkeyPatch) -> None:
    screen(["study", "try", *TABLES, "--from", "redcap_dictionary.csv", "--outcome", "ill", "--out", "heart", "--yes"])
    study = LocalStudy("heart/study.toml", [f"heart/{Path(table).stem}.toml" for table in TABLES])
    monkeypatch.setattr("murmur.Client", lambda: SimpleNamespace(study={"heart": study}.get))

    run_page("docs/questions.md")
    assert "5.41" in Path("paper/report.html").read_text()
    assert Path("forest.svg").exists()
