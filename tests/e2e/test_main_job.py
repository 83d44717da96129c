"""The main job with real processes: from each site's own file, through masked rounds, to the pooled model."""

from pathlib import Path

import numpy as np
import psutil
import pytest
from safetensors.numpy import load_file

from ..command import murmur
from .sites import NAMES, begun

ROUNDS = 3
RATE = 0.1
RECIPE = f"""
name = "t"
task = "t"
rounds = {ROUNDS}
cohort.min = 3
strategy.name = "fedavg"
train.lr = {RATE}
train.batch_size = 100
"""
TASK = """
import numpy as np
import torch


class Line:
    criterion = torch.nn.MSELoss()

    def __init__(self, file=""):
        self.file = file

    def model(self):
        model = torch.nn.Linear(2, 1, bias=False)
        torch.nn.init.zeros_(model.weight)
        return model

    def data(self, split):
        rows = torch.from_numpy(np.loadtxt(self.file, dtype=np.float32))
        return torch.utils.data.TensorDataset(rows[:, :2], rows[:, 2:])
"""


def pooled_weights(rows: np.ndarray) -> np.ndarray:
    """Gradient descent on all rows. FedAvg equals it if each site takes one step on all of its own."""
    inputs, targets = rows[:, :2], rows[:, 2]
    weights = np.zeros(2)
    for _ in range(ROUNDS):
        weights -= RATE * 2 * inputs.T @ (inputs @ weights - targets) / len(rows)
    return weights


def test_three_unequal_sites_train_the_pooled_model_under_masks(tmp_path: Path):
    (tmp_path / "line.py").write_text(TASK)
    task = f"{tmp_path / 'line.py'}:Line"
    draw = np.random.default_rng(0)
    tables = [draw.normal(mean, size=(size, 3)) for mean, size in ((0, 20), (1, 40), (-2, 70))]

    with begun(tmp_path, RECIPE, cold=True) as sites:
        for name, rows in zip(NAMES, tables, strict=True):
            file = tmp_path / f"{name}.txt"
            np.savetxt(file, rows)
            sites.enroll(name, "--task", f"t={task}", "--option", f"t.file={file}")
            sites.join(name)
        run = sites.run(task, "--watch")["run"]
        assert run["state"] == "finished"
        assert run["recipe"]["secure"]["on"]
        assert (
            murmur("model", "pull", run["id"], "--out", tmp_path / "model.safetensors", "--data", sites.data).code == 0
        )

        # Averaging needs no PyTorch.
        workers = psutil.Process(sites.pid("server")).children(recursive=True)
        assert workers
        assert not any("libtorch" in mapped.path for worker in workers for mapped in worker.memory_maps())

    (weights,) = load_file(tmp_path / "model.safetensors")["weight"]
    assert weights == pytest.approx(pooled_weights(np.concatenate(tables)), abs=1e-4)
