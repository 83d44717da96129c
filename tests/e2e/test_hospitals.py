"""The demo end to end, with real processes, data and masks, and the same models in a simulation."""

import json
import os
import re
import shlex
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import parse_qs, urlsplit

import httpx
import numpy as np
import pytest
from safetensors.numpy import load_file

from murmur.client import Client, find_access
from murmur.protocol.study_results import WARNINGS

from ..docs.examples import examples
from ..waiting import wait_until
from ..web.markup import text_of
from .sites import processes_of

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
ROUNDS = 3


class Done(NamedTuple):
    """A finished demo: its JSON line, the final model, the page behind its last link, and the sites' comparisons."""

    result: dict[str, Any]
    model: dict[str, np.ndarray[Any, Any]]
    page: str = ""
    compared_sites: tuple[str, ...] = ()


def demo(folder: Path, *arguments: str) -> Done:
    """Run the demo to its end."""
    command = [
        sys.executable,
        "-m",
        "murmur",
        "demo",
        "--exit",
        "--json",
        "--no-study",
        "--dir",
        str(folder),
        *arguments,
    ]
    done = subprocess.run(command, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, f"{done.stderr}\n{logs(folder)}"
    return Done(json.loads(done.stdout.splitlines()[-1]), load_file(folder / "model.safetensors"))


def logs(folder: Path) -> str:
    return "\n".join(f"== {p.name}\n{p.read_text()[-1500:]}" for p in sorted((folder / "logs").glob("*.log")))


def open_link(link: str) -> str:
    """Press the button behind a one-time link; the text of the page that follows."""
    address = urlsplit(link)
    with httpx.Client(base_url=f"{address.scheme}://{address.netloc}", headers={"sec-fetch-site": "same-origin"}) as c:
        assert "Sign in as operator" in c.get(link).text
        sent = {name: value for name, (value,) in parse_qs(address.query).items()}
        page = c.post("/login", data=sent, follow_redirects=True).text
    return text_of(page[page.index("<h1") :]).strip()


@pytest.fixture(scope="module")
def masked(tmp_path_factory: pytest.TempPathFactory) -> Done:
    """Opens the link in the demo's last line, then presses Ctrl-C."""
    folder = tmp_path_factory.mktemp("masked") / "demo"
    command = [sys.executable, "-m", "murmur", "demo", "--json", "--dir", str(folder), "--rounds", str(ROUNDS)]
    command.append("--no-study")
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as child:
        assert child.stdout is not None and child.stderr is not None
        try:
            link = next((line.strip() for line in child.stderr if "&next=" in line), "")
            assert link, logs(folder)
            result, page = json.loads(child.stdout.readline()), open_link(link)
        finally:
            child.send_signal(signal.SIGINT)
        assert child.wait(60) == 0
    compared_sites = tuple(sorted(file.parent.name for file in folder.glob("*/comparison.heart.json")))
    return Done(result, load_file(folder / "model.safetensors"), page, compared_sites)


@pytest.fixture(scope="module")
def plain(tmp_path_factory: pytest.TempPathFactory) -> Done:
    return demo(tmp_path_factory.mktemp("plain") / "demo", "--rounds", str(ROUNDS), "--plain")


def test_the_demo_reports_each_hospital_and_the_mean(masked: Done):
    result = masked.result
    assert set(result["hospitals"]) == {"cleveland", "hungarian", "switzerland", "va"}
    for column in ("local", "pooled", "federated"):
        values = [row[column] for row in result["hospitals"].values()]
        assert result["mean"][column] == pytest.approx(sum(values) / 4, abs=1e-3)
        assert 0.5 < result["mean"][column] < 0.95
    assert (result["rounds"], result["secure"]) == (ROUNDS, True)


def test_the_last_line_of_the_demo_signs_in_and_opens_the_run(masked: Done):
    assert masked.page.startswith("heart Finished") and re.search(r"va alone 0\.\d+ .*Federated 0\.", masked.page)
    assert masked.compared_sites == ("cleveland", "hungarian", "switzerland", "va")


def simulated(secure: Any, **train: int) -> dict[str, np.ndarray[Any, Any]]:
    """The final model of a simulation with the demo's settings."""
    import torch

    from murmur import simulate

    torch.set_num_threads(1)  # as in the demo's trainers, because the number of threads affects the order of sums
    settings: dict[str, Any] = {"options": {"hidden": 0}, "train": {"epochs": 1, **train}, "rounds": ROUNDS, "seed": 0}
    settings["strategy"] = {"name": "auto"}
    history = simulate(ROOT / "examples" / "hospitals", **settings, secure=secure, backend="sequential")
    return {name: tensor.numpy() for name, tensor in history.state_dict().items()}


@pytest.mark.parametrize("secure", ["real", pytest.param(False, marks=pytest.mark.release)])
def test_the_simulator_ends_in_the_coordinators_model(secure: Any, request: pytest.FixtureRequest):
    found = simulated(secure)
    model = request.getfixturevalue("masked" if secure else "plain").model
    assert found.keys() == model.keys()
    for name, array in model.items():
        np.testing.assert_allclose(found[name], array, atol=1e-6, rtol=0, err_msg=name)


@pytest.mark.release
def test_masked_and_plain_runs_end_in_the_same_model():
    # With masks, a last batch of fewer than five rows is filled up. No hospital has one with this size.
    masked, plain = (simulated(secure, batch_size=50) for secure in ("real", False))
    assert masked.keys() == plain.keys()
    for name, array in plain.items():
        np.testing.assert_allclose(masked[name], array, atol=1e-4, rtol=0, err_msg=name)
        # the rounding proves that the run was masked
        assert not np.array_equal(masked[name], array) or array.size < 2


@pytest.mark.release
def test_two_training_processes_reach_the_accuracy_of_one(tmp_path: Path, plain: Done):
    result, model, *_ = demo(tmp_path / "demo", "--rounds", str(ROUNDS), "--plain", "--processes", "2")
    for name, array in plain.model.items():
        np.testing.assert_allclose(model[name], array, atol=1e-4, rtol=0, err_msg=name)
    assert result["mean"]["federated"] == pytest.approx(plain.result["mean"]["federated"], abs=0.01)


@pytest.mark.release
def test_the_demo_prints_what_the_readme_shows_and_its_commands_work(tmp_path: Path):
    environment = os.environ | {"COLUMNS": "80"}
    command = [sys.executable, "-m", "murmur", "demo"]
    with subprocess.Popen(command, cwd=tmp_path, env=environment, stdout=subprocess.PIPE, text=True) as child:
        try:
            lines = []
            for line in child.stdout or ():
                lines.append(line.rstrip())
                if "--sites 4" in line:
                    break
            compare, stats, _up = (shlex.split(line) for line in lines[-5::2])
            outputs = [subprocess.check_output(words, cwd=tmp_path, text=True) for words in (compare, stats)]
            with Client(find_access(tmp_path / "murmur-demo" / "coordinator")) as client:
                fit_run = next(run for run in client.runs() if run.recipe.strategy.name.endswith("regression"))
                notes = dict(client.study("heart-disease").result(fit_run.id).note_values())
        finally:
            child.send_signal(signal.SIGINT)
        assert child.wait(60) == 0

    assert len(lines) <= 40
    shown = examples("text", ROOT / "README.md")[0]
    assert shown.text in "\n".join(lines)
    assert "alone" in outputs[0] and "heart-disease" in outputs[1]
    # The demo prints no notes, so none of them may be a warning.
    assert "site_effects" in notes and not notes.keys() & set(WARNINGS)
    # As in a logistic regression of the four files with an intercept for each, fitted by Newton's method.
    assert "3.45 (2.18 to 5.46)" in (tmp_path / "murmur-demo" / "forest.svg").read_text()


@pytest.mark.release
def test_ctrl_c_ends_every_process_of_the_demo(tmp_path: Path):
    folder = tmp_path / "demo"
    command = [sys.executable, "-m", "murmur", "demo", "--no-study", "--rounds", "500", "--dir", str(folder)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, start_new_session=True) as child:
        log = folder / "logs" / "coordinator.log"
        wait_until(lambda: log.exists() and "round committed" in log.read_text(), 120, "the first round")
        assert len(processes_of(folder)) >= 6  # the demo, the coordinator, four agents, their trainers
        os.killpg(child.pid, signal.SIGINT)
        assert child.wait(60) == 130
    wait_until(lambda: not processes_of(folder), 5, "no process of the demo is left")


@pytest.mark.release
def test_a_folder_that_is_not_a_demos_is_not_deleted(tmp_path: Path):
    (tmp_path / "thesis.tex").write_text("x")
    command = [sys.executable, "-m", "murmur", "demo", "--exit", "--dir", str(tmp_path)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300)
    assert done.returncode == 1 and "not from a demo" in done.stderr
    assert (tmp_path / "thesis.tex").exists()


@pytest.mark.release
@pytest.mark.parametrize("seed", [1, 8])  # with 8, the lead is the smallest of twenty seeds
def test_the_demos_comparison_holds_for_other_seeds(seed: int):
    from murmur import simulate
    from murmur.commands.local.demo import EPOCHS, HOSPITALS, MODEL_OPTIONS

    settings: dict[str, Any] = {"options": MODEL_OPTIONS | {"seed": seed}, "train": {"epochs": EPOCHS}, "seed": seed}
    baselines = simulate(ROOT / "examples" / "hospitals", **settings, secure=False, baselines=True).baselines
    best_alone = max(baselines.main_values().by_site[hospital] for hospital in HOSPITALS)
    assert 0.75 < best_alone < baselines.overall.metrics["federated"]["accuracy"].value
