"""The Python examples of the guides to training run."""

from pathlib import Path
from textwrap import indent
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import save_file
from torch import nn

from murmur.engine.model.files import initial_model

from ..command import murmur
from .examples import ROOT, examples, run, run_page
from .outputs import matches

TASKS = ROOT / "docs" / "tasks.md"


def write_cleveland(file: Path) -> None:
    """The table for which the guides show their outputs: complete rows, with standardized columns."""
    rows = np.genfromtxt(ROOT / "examples/hospitals/data/processed.cleveland.data", delimiter=",")
    rows = rows[~np.isnan(rows).any(1)]
    inputs = (rows[:, :-1] - rows[:, :-1].mean(0)) / rows[:, :-1].std(0)
    np.savetxt(file, np.column_stack([inputs, rows[:, -1] > 0]), delimiter=",", header="names")


def simulate_as_shown(page: Path, number: int, task: str = "tasks.py:Heart") -> None:
    """Run one of a page's simulations, and compare it with the output below it."""
    block = [block for block in examples("sh", page) if block.text.startswith("murmur simulate")][number]
    shown = next(output for output in examples("text", page) if output.line > block.line)
    done = murmur(*block.text.replace("tasks.py:Heart", task).split()[1:])
    assert matches(shown.text, done.out, tolerance=0.02), done.out + done.err


@pytest.mark.release
def test_a_task_trains_and_predicts_as_the_guides_show(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    write_cleveland(folder / "patients.csv")
    simulate_as_shown(TASKS, 0)
    simulate_as_shown(ROOT / "docs" / "training.md", 0)

    run_page("docs/tasks.md")
    risks = next(output for output in examples("text", TASKS) if output.text.startswith("tensor"))
    assert matches(risks.text, capsys.readouterr().out, tolerance=0.02)


@pytest.mark.release
def test_a_task_reports_the_scores_of_the_guide(folder: Path) -> None:
    pytest.importorskip("sklearn")
    write_cleveland(folder / "patients.csv")
    task, *others = (block.text for block in examples("python", TASKS))
    scores = next(code for code in others if code.startswith("def scores"))
    (folder / "scored.py").write_text(task + indent(scores, "    "))
    simulate_as_shown(TASKS, 1, "scored.py:Heart")


def test_the_examples_of_data_run() -> None:
    run_page("docs/data.md")


class Transformer(nn.Module):
    """A model with the layers that the example of adapters names."""

    def __init__(self) -> None:
        super().__init__()
        self.query, self.value = nn.Linear(4, 768), nn.Linear(4, 768)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.query(x) * self.value(x)


def test_the_examples_of_training_run(folder: Path) -> None:
    base = folder / "base.safetensors"
    save_file(Transformer().state_dict(), base)
    names: dict[str, Any] = {"__name__": "examples", "nn": nn, "Transformer": Transformer}
    adapters, merged, local = examples("python", ROOT / "docs" / "training.md")
    run(adapters, names, **{"/models/base.safetensors": str(base)})
    initial_model(names["Reports"](), 0, folder / "model.safetensors")
    run(merged, names)
    assert names["model"](torch.ones(1, 4)).shape == (1, 12)
    run(local, names)
