"""The tasks with custom training loops, in the guide and in examples/, pass the check and train in masked rounds."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch.utils.data import TensorDataset

from murmur.engine.task.task import load_task
from murmur.protocol.recipe import Recipe
from murmur.protocol.recipes.training import Train
from murmur.simulation import simulate

from ..command import murmur
from .custom_loops import EVALUATE, source_of
from .examples import run

pytestmark = pytest.mark.filterwarnings("ignore")  # other libraries' own

TASKS = {"Gan": "torch", "Classifier": "transformers", "Blobs": "lightning", "Linear": "sklearn"}
SLOW_IMPORTS = "Classifier", "Blobs"


@pytest.fixture(params=[pytest.param(t, marks=pytest.mark.release) if t in SLOW_IMPORTS else t for t in TASKS])
def reference(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """A copy of a task in its own file."""
    pytest.importorskip(TASKS[request.param])
    file = tmp_path / "task.py"
    file.write_text(source_of(request.param))
    return f"{file}:{request.param}"


@pytest.mark.release
def test_a_custom_loop_trains_in_masked_rounds(reference: str) -> None:
    train = Train(lr=0.01, batch_size=16, epochs=2)
    recipe = Recipe(name="r", task="t", rounds=2, metrics=("accuracy",), train=train)
    history = simulate({f"site-{n}": load_task(reference, {}) for n in range(3)}, recipe, secure=True)
    if reference.endswith("Gan"):
        assert history.rounds[-1].train_loss > 0
    else:
        assert history.final["accuracy"] > 0.6


def test_the_example_of_evaluate_counts_correct_predictions() -> None:
    names: dict[str, Any] = {}
    run(EVALUATE, names)
    data = TensorDataset(torch.eye(3), torch.tensor([0, 1, 1]))
    context = SimpleNamespace(model=torch.nn.Identity(), data=data, device="cpu")
    assert names["evaluate"](None, context) == {"accuracy": (2, 3)}


@pytest.mark.release
def test_client_check_accepts_a_custom_loop(reference: str) -> None:
    done = murmur("client", "check", "--task", reference)
    assert done.code == 0 and "ready for a round" in done.out, done.out + done.err
