"""A project with Hydra: groups of settings, a model that is loaded by name, and a table at a relative path."""

from pathlib import Path

TRAIN = """
import hydra
import numpy as np
import torch
from hydra.utils import instantiate
from torch.utils.data import DataLoader, TensorDataset

import murmur


@hydra.main(config_path="conf", config_name="config", version_base=None)
def main(cfg):
    table = torch.tensor(np.loadtxt(cfg.data.path, delimiter=",")).float()
    loader = DataLoader(TensorDataset(table[:, 1:], table[:, 0].long()), cfg.data.batch_size, shuffle=True)
    torch.manual_seed(0)
    model = instantiate(cfg.model)
    optimizer = instantiate(cfg.optimizer, model.parameters())
    for epoch in murmur.epochs(range(cfg.trainer.epochs), model, loader):
        for inputs, targets in loader:
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(model(inputs), targets).backward()
            optimizer.step()
    torch.save(model.state_dict(), "final.pt")


if __name__ == "__main__":
    main()
"""
CONFIG = """
defaults:
  - model: small
  - optimizer: sgd
  - _self_
  - override hydra/job_logging: disabled
data: {path: data/rows.csv, batch_size: 10, seed: 7, min_age: 18}
trainer: {epochs: 2}
"""
NET = """
from torch import nn


def build(width):
    return nn.Sequential(nn.Linear(1, width), nn.Linear(width, 2))
"""
FILES = {
    "train.py": TRAIN,
    "conf/config.yaml": CONFIG,
    "conf/model/small.yaml": "_target_: nets.small.build\nwidth: 4\n",
    "conf/optimizer/sgd.yaml": "_target_: torch.optim.SGD\nlr: 1e-1\nweight_decay: 0\n",
    "conf/optimizer/adam.yaml": "_target_: torch.optim.Adam\nlr: 0.001\n",
    "nets/small.py": NET,
}
ROWS = "".join(f"{row % 2},{row % 2 + row / 100}\n" for row in range(20))


def write_project(folder: Path, files: dict[str, str] = FILES) -> Path:
    """Write the files, and return the script."""
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    return folder / "train.py"
