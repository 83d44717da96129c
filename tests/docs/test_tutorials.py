"""Each tutorial works and prints what it shows, in a copy of the repository's examples."""

import json
import random
import shutil
import sys
from collections.abc import Iterator
from itertools import dropwhile, pairwise
from pathlib import Path

import nibabel as nib
import numpy as np
import pytest

from murmur.tasks.bases import folder_of

from ..tasks.scans import volumes
from ..tasks.tiny_text import make_base, write_lines
from .examples import ROOT
from .outputs import ANY_NUMBERS, matches
from .reader import TUTORIALS, blocks, follow, follow_blocks

pytestmark = pytest.mark.slow
TRAINING_TOLERANCE = 0.03  # another CPU or PyTorch rounds differently, which can change two of 76 predictions


@pytest.fixture(autouse=True)
def checkout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    for name in ("hospitals", "study", "stroke"):
        shutil.copytree(ROOT / "examples" / name, tmp_path / "examples" / name)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("MURMUR_PORT", "0")  # other tests may use the default port
    yield
    for module in ("disease", "task"):
        sys.modules.pop(module, None)


@pytest.mark.parametrize("page", sorted(TUTORIALS.glob("*.md")), ids=lambda page: page.stem)
def test_each_tutorial_shows_output_that_a_test_compares(page: Path) -> None:
    languages = [block.language for block in blocks(page)]
    assert "text" in languages
    assert all(before == "sh" for before, language in pairwise(["", *languages]) if language == "text")
    assert f'follow("{page.stem}"' in Path(__file__).read_text()


@pytest.mark.parametrize(
    ("shown", "tolerance", "expected"),
    [
        ("run a-…\nround 1   loss 0.52\n\ndone", 0, True),
        ("…\ndone", 0, True),
        ("run …\ndone", 0, False),
        ("round 1 loss 0.52", 0, False),
        ("…\nround 1 loss 0.53\n…", 0, False),
        ("…\nround 1 loss 0.53\n…", 0.02, True),
        ("…\nround 1 loss 0.55\n…", 0.02, False),
        ("…\nround 2 loss 0.52\n…", 0.02, False),
        ("…\nround 1,000 loss 7\n…", ANY_NUMBERS, True),
        ("…\nround 1 error 0.52\n…", ANY_NUMBERS, False),
    ],
)
def test_output_may_differ_only_by_omissions_and_the_tolerance(shown: str, tolerance: float, expected: bool) -> None:
    assert matches(shown, "run a-1f\nround 1 loss 0.52\ndone\n", tolerance) == expected


@pytest.mark.slow
def test_the_script_and_the_study_of_the_readme_work() -> None:
    """The blocks before the script are the demo's, which tests/e2e/test_hospitals.py compares."""
    steps = dropwhile(lambda block: block.language != "python", blocks(ROOT / "README.md"))
    follow_blocks(steps, TRAINING_TOLERANCE)


@pytest.mark.release
def test_spreadsheets_lead_to_a_report_and_predictions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir("examples/study")
    follow("spreadsheets")
    assert all("4.70" in Path(folder, "report.html").read_text() for folder in ("heart/report", "paper"))
    assert "angina" in Path("forest.svg").read_text()
    assert len(Path("risk.csv").read_bytes().splitlines()) == len(Path("new_patients.csv").read_bytes().splitlines())


@pytest.mark.release
def test_a_trial_leads_to_a_report(monkeypatch: pytest.MonkeyPatch) -> None:
    """With made-up patients in the format of the trial's file."""
    choices = {  # similar enough to the trial that the tables have the same layout
        "COUNTRY": "ABCD",
        "RXASP": "NY",
        "AGE": [55, *[65, 73, 80] * 3, 90],
        "SEX": "FM",
        "RSBP": range(110, 200),
        "RCONSC": "FFDU",
        "RATRIAL": "NY",
        "ID14": "01",
        "OCCODE": "1122349",
        "DIED": "00001",
        "TD": [*range(200), *[200] * 100],
    }
    pick = random.Random(0).choice
    lines = [",".join(choices)]
    lines += [",".join(str(pick(values)) for values in choices.values()) for _ in range(2000)]
    Path("IST_corrected.csv").write_text("\n".join(lines))
    follow("stroke", ANY_NUMBERS)
    monkeypatch.chdir("examples/stroke")
    assert "No aspirin" in Path("km.svg").read_text() and "Flow chart" in Path("paper/report.html").read_text()


@pytest.mark.release
def test_a_script_becomes_a_task_that_agents_and_a_simulation_train() -> None:
    follow("pytorch", TRAINING_TOLERANCE)


@pytest.mark.release
def test_an_algorithm_is_compared_with_fedavg() -> None:
    follow("algorithm", TRAINING_TOLERANCE)
    assert len(Path("murmur-compare/runs.csv").read_text().splitlines()) == 1 + 9


@pytest.mark.release
def test_three_agents_train_a_model(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir("examples/hospitals")
    follow("federation", TRAINING_TOLERANCE)
    assert Path("model.safetensors").stat().st_size > 0


@pytest.mark.release
def test_three_files_of_answers_lead_to_an_adapter(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """With a tiny model in the place of the base."""
    monkeypatch.chdir(shutil.copytree(ROOT / "examples" / "chat", tmp_path / "chat"))
    monkeypatch.setenv("HOME", str(tmp_path))
    make_base(folder_of("HuggingFaceTB/SmolLM2-135M-Instruct"), "llama")
    for number, site in enumerate("abc"):
        write_lines(
            Path(f"{site}.jsonl"), [{"question": f"{number} {n // 10} {n % 10}", "answer": "yes"} for n in range(100)]
        )
    follow("chat", ANY_NUMBERS)
    assert json.loads(Path("adapter/adapter_config.json").read_text())["r"] == 8


@pytest.mark.release
def test_a_script_with_lora_leads_to_a_pipeline(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """With a tiny model in the hub's cache. To it, all words of the last step are one unknown word."""
    shutil.copytree(ROOT / "examples" / "scripts", tmp_path / "examples" / "scripts")
    cached = tmp_path / "hub" / "models--sentence-transformers--all-MiniLM-L6-v2"
    make_base(cached / "snapshots" / ("0" * 40), "bert")
    (cached / "refs").mkdir()
    (cached / "refs" / "main").write_text("0" * 40)
    monkeypatch.setenv("HF_HUB_CACHE", str(cached.parent))
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")

    Path("sites").mkdir()
    words = {"causes": "hot", "symptoms": "wet", "treatment": "unknown"}
    for site in ("north", "south", "west"):
        rows = [f"{word} {word} {word} {n},{label}" for label, word in words.items() for n in range(40)]
        Path("sites", f"{site}.csv").write_text("\n".join(["text,label", *rows]))
    follow("fine-tuning", ANY_NUMBERS)


@pytest.mark.release
@pytest.mark.monai
def test_three_folders_of_scans_lead_to_masks() -> None:
    """Each site stores its axes in another order."""
    for number, (site, stored) in enumerate({"north": "SRP", "south": "RAS", "west": "LPS"}.items()):
        volumes(Path("sites", site), cases=10, tested=10, seed=20 * number, stored=stored)
        about = Path("sites", site, "dataset.json")
        about.write_text(about.read_text().replace("left", "anterior").replace("right", "posterior"))
    follow("scans", ANY_NUMBERS)
    mask, true = (nib.load(f"{folder}/miller10.nii.gz").get_fdata() for folder in ("masks", "sites/north/labelsTs"))
    assert np.equal(mask, true).mean() > 0.98 and Path("hippocampus.onnx").exists()
