"""A statistic without a model on real sites, from files installed by the organizations."""

from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from ..command import murmur
from .sites import NAMES, begun

pytestmark = pytest.mark.release

ROOT = Path(__file__).parents[2]
RECIPE = """
name = "t"
task = "t"
rounds = 5
cohort = {size = 3, min = 3}
strategy = {name = "least-squares", options = {columns = 2}}
"""
TABLE = """
import numpy as np
import torch
from torch.utils.data import TensorDataset


class Table:
    def __init__(self, part=0):
        x = np.random.default_rng(part).normal(size=(100 + part, 2))
        self.rows = TensorDataset(torch.from_numpy(x), torch.from_numpy(x @ [2.0, -1.0] + 3))

    def data(self, split):
        return self.rows if split == "train" else None
"""


def test_three_sites_fit_a_line_through_all_their_rows(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    page = ROOT / "examples" / "sums" / "linear_regression.py"
    table = tmp_path / "table.py"
    table.write_text(TABLE)
    monkeypatch.setenv("MURMUR_ALGORITHMS", f'{{"least-squares": "{page}"}}')
    with begun(tmp_path, RECIPE) as sites:
        for k, name in enumerate(NAMES):
            home = sites.enroll(name, "--task", f"t={table}:Table", "--option", f"t.part={k}")
            with (home / "client.toml").open("a") as settings:
                settings.write(f'\n[algorithms]\nleast-squares = "{page}"\n')
            sites.join(name)
        run = sites.run(f"{table}:Table", "--watch")["run"]
        assert (run["state"], run["version"]) == ("finished", 1)
        model = tmp_path / "model.safetensors"
        assert murmur("model", "pull", run["id"], "--out", model, "--data", sites.data).code == 0
    assert load_file(model)["weights"] == pytest.approx(np.array([2, -1, 3]), abs=1e-9)
