"""Each tutorial works as printed, in a copy of the repository's examples."""

from __future__ import annotations

import json
import random
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import nibabel as nib
import numpy as np
import pytest

from murmur.tasks.bases import folder_of

from ..tasks.scans import volumes
from ..tasks.tiny_text import make_base, write_lines
from ..waiting import wait_until
from .examples import ROOT, examples, run
from .processes import running, succeeds

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def checkout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    for name in ("hospitals", "study", "stroke"):
        shutil.copytree(ROOT / "examples" / name, tmp_path / "examples" / name)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("MURMUR_PORT", "0")  # other tests may use the default port
    yield
    sys.modules.pop("disease", None)


def follow(tutorial: str) -> dict[str, Any]:
    """Do what a reader does with each code block, and return the variables of the Python blocks."""
    page = ROOT / "docs" / "tutorials" / f"{tutorial}.md"
    names: dict[str, Any] = {"__name__": "tutorial"}
    invitations: dict[str, str] = {}
    with ExitStack() as terminals:
        for block in sorted([*examples("sh", page), *examples("python", page)], key=lambda block: block.line):
            if block.language == "sh":
                commands = [*block.commands()]
                assert len(commands) == len(block.text.replace("\\\n", "").splitlines()), "a line would be skipped"
                for command in commands:
                    enter(command[1:], invitations, terminals)
            elif file := re.match(r"# (\w+\.py)\n", block.text):
                Path(file[1]).write_text(block.text)
            else:
                run(block, names)
    return names


def enter(command: list[str], invitations: dict[str, str], terminals: ExitStack) -> None:
    match command:
        case ["coordinator", "serve"]:
            terminals.enter_context(running("coordinator", command))
            wait_until(Path("murmur-data/operator.json").exists, 30, "the coordinator", log=Path("coordinator.log"))
        case ["client", "join", "--dir", name]:
            terminals.enter_context(running(name, command))
        case ["coordinator", "invite", name, *_]:
            invitations[name] = succeeds(command).split("'")[1]
        case ["client", "enroll", "murmur://…", "--name", name, *rest]:
            succeeds(["client", "enroll", invitations[name], "--name", name, *rest])
        case ["study", "status", _]:
            wait_until(lambda: ready([*command, "--json"]) == len(invitations), 60, "the sites", every_s=0.5)
        case _:
            succeeds(command)


def ready(status: list[str]) -> int:
    return sum(site["ready"] for site in json.loads(succeeds(status))["sites"])


def test_spreadsheets_lead_to_a_forest_plot_and_predictions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir("examples/study")
    follow("spreadsheets")
    assert "angina" in Path("forest.svg").read_text()
    assert len(Path("risk.csv").read_bytes().splitlines()) == len(Path("new_patients.csv").read_bytes().splitlines())


@pytest.mark.slow
def test_a_trial_leads_to_a_report(monkeypatch: pytest.MonkeyPatch) -> None:
    """With made-up patients in the format of the trial's file."""
    pick, lines = random.Random(0).choice, ["COUNTRY,RXASP,AGE,SEX,RSBP,RCONSC,RATRIAL,ID14,OCCODE,DIED,TD"]
    choices = ("ABCD", "NY", range(50, 99), "FM", range(110, 200), "FFDU", "NY", "01", "12349", "01", range(200))
    lines += [",".join(str(pick(values)) for values in choices) for _ in range(2000)]
    Path("IST_corrected.csv").write_text("\n".join(lines))
    for block in examples("sh", ROOT / "docs" / "tutorials" / "stroke.md"):
        for program, *words in block.commands():
            if program == "python":
                subprocess.run([sys.executable, *words], check=True)
                monkeypatch.chdir("examples/stroke")
            else:
                at, sites = words.index("sites/*.toml"), sorted(map(str, Path("sites").glob("*.toml")))
                succeeds([*words[:at], *sites, *words[at + 1 :]])
    assert "No aspirin" in Path("km.svg").read_text() and "Flow chart" in Path("paper/report.html").read_text()


def test_a_script_becomes_a_task_with_the_stated_accuracy() -> None:
    assert follow("pytorch")["history"].final["accuracy"] == pytest.approx(0.8, abs=0.04)


def test_an_algorithm_is_compared_with_fedavg() -> None:
    names = follow("algorithm")
    assert names["history"].final["accuracy"] > 0.9
    assert names["proximal"].final["loss"] != names["history"].final["loss"]
    assert len(Path("murmur-sweep/table.csv").read_text().splitlines()) == 3


def test_three_agents_train_a_model(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir("examples/hospitals")
    follow("federation")
    assert Path("model.safetensors").stat().st_size > 0


@pytest.mark.slow
def test_three_files_of_answers_lead_to_an_adapter(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """With a tiny model in the place of the base."""
    monkeypatch.chdir(shutil.copytree(ROOT / "examples" / "chat", tmp_path / "chat"))
    monkeypatch.setenv("HOME", str(tmp_path))
    make_base(folder_of("HuggingFaceTB/SmolLM2-135M-Instruct"), "llama")
    for number, site in enumerate("abc"):
        write_lines(
            Path(f"{site}.jsonl"), [{"question": f"{number} {n // 10} {n % 10}", "answer": "yes"} for n in range(100)]
        )
    follow("chat")
    assert json.loads(Path("adapter/adapter_config.json").read_text())["r"] == 8


def test_three_folders_of_scans_lead_to_masks() -> None:
    """Each site stores its axes in another order."""
    for number, (site, stored) in enumerate({"north": "SRP", "south": "RAS", "west": "LPS"}.items()):
        volumes(Path("sites", site), cases=10, tested=10, seed=20 * number, stored=stored)
        about = Path("sites", site, "dataset.json")
        about.write_text(about.read_text().replace("left", "anterior").replace("right", "posterior"))
    Path("recipe.toml").write_text(examples("toml", ROOT / "docs" / "tutorials" / "scans.md")[0].text)
    follow("scans")
    mask, true = (nib.load(f"{folder}/miller10.nii.gz").get_fdata() for folder in ("masks", "sites/north/labelsTs"))
    assert np.equal(mask, true).mean() > 0.98 and Path("hippocampus.onnx").exists()
