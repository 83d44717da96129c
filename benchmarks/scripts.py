"""The time of a script's step under Murmur, as a multiple of its time alone.

Two processes differ by more than that. So one script takes turns: an epoch with Murmur's hooks, and one without.

python -m benchmarks.scripts
"""

import argparse
import json
import statistics
from pathlib import Path
from tempfile import TemporaryDirectory

import torch

from murmur import Script, simulate

WIDTHS = (16, 1024)
SCRIPT = """
import pathlib, sys, time
from inspect import unwrap
import murmur, torch
from torch import nn
from torch.optim.optimizer import _global_optimizer_post_hooks, _global_optimizer_pre_hooks
from unittest.mock import patch

width = int(sys.argv[1])
rows = torch.utils.data.TensorDataset(torch.randn(1600, 64), torch.randint(10, (1600,)))
loader = torch.utils.data.DataLoader(rows, 32, shuffle=True)
model = nn.Sequential(nn.Linear(64, width), nn.ReLU(), nn.Linear(width, 10))
optimizer = torch.optim.Adam(model.parameters())

def step_seconds():
    started = time.thread_time()
    for inputs, targets in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), targets).backward()
        optimizer.step()
    return (time.thread_time() - started) / len(loader)

pairs = []
for epoch in murmur.epochs(range(200), model, loader):
    with (
        patch.object(torch.autograd, "backward", unwrap(torch.autograd.backward)),
        patch.object(type(loader), "__iter__", unwrap(type(loader).__iter__)),
        patch.dict(_global_optimizer_pre_hooks, clear=True),
        patch.dict(_global_optimizer_post_hooks, clear=True),
    ):
        alone = step_seconds()
    pairs.append([alone, step_seconds()])
pathlib.Path(__file__).with_suffix(".json").write_text(str(pairs))
"""


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    torch.set_num_threads(1)
    with TemporaryDirectory() as folder:
        file = Path(folder, "train.py")
        file.write_text(SCRIPT)
        for width in WIDTHS:
            simulate([Script(file, [width])], strategy={"name": "fedavg"}, train={"epochs": 50}, progress=False)
            pairs = json.loads(file.with_suffix(".json").read_text())
            step_ms = 1000 * statistics.median(plain_s for plain_s, _ in pairs)
            ratio = statistics.median(federated / plain_s for plain_s, federated in pairs)
            print(f"width {width}: a step takes {step_ms:.2f} ms alone, and {ratio:.3f} times that under Murmur")


if __name__ == "__main__":
    main()
