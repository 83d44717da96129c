"""Simulated clients on a GPU: the same weights as on a CPU, with recorded steps, and the benchmark's targets."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

ROOT = Path(__file__).parents[2]
sys.path.insert(0, str(ROOT / "tests" / "simulation"))

from alike import TRAININGS, assert_equal, both, recipe  # noqa: E402
from small_models import MODELS, federation  # noqa: E402

from murmur.simulation.backends.batched import cuda_graph as replay  # noqa: E402

pytestmark = [
    pytest.mark.gpu,
    pytest.mark.skipif(not torch.cuda.is_available(), reason="torch finds no CUDA device on this machine"),
]


@pytest.mark.parametrize(
    ("model", "training"), [(m, t) for m in MODELS for t in TRAININGS if m == "mlp" or t in ("sgd", "nesterov")]
)
def test_clients_in_lockstep_end_where_each_would_end_alone(model, training, monkeypatch):
    recorded = []
    record = replay.record
    monkeypatch.setattr(replay, "record", lambda work: recorded.append(work.__name__) or record(work))
    settled = recipe(TRAININGS[training], rounds=4)
    if model == "dropout":  # sequential training draws on the GPU, vectorized training for each client like on a CPU
        assert both(federation(model), settled)[0].final["loss"] < 3
    else:
        assert_equal(*both(federation(model), settled), near=1e-5 if "adam" in training else 1e-10)
    assert ("_one_step" in recorded) == (model != "dropout" and training != "dampening")


def test_the_aims_on_this_card_are_met():
    command = [sys.executable, "-m", "benchmarks.simulation", "--only", "gpu", "--json"]
    done = subprocess.run(command, env=os.environ, cwd=ROOT, capture_output=True, text=True, timeout=1200)
    assert done.returncode == 0, done.stderr[-3000:]
    found = json.loads(done.stdout)
    print(json.dumps(found, indent=1))
    assert [row["name"] for row in found["aims"] if not row["met"]] == []
