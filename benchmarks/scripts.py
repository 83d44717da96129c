"""The time of a script's step under Murmur, as a multiple of its time alone.

python -m benchmarks.scripts
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import torch

from murmur import Script, simulate

PAIRS = 7  # of one run alone and one under Murmur
WIDTHS = (16, 1024)
SCRIPT = """
import pathlib, sys, time
import murmur, torch
from torch import nn

width = int(sys.argv[1])
rows = torch.utils.data.TensorDataset(torch.randn(1600, 64), torch.randint(10, (1600,)))
loader = torch.utils.data.DataLoader(rows, 32, shuffle=True)
model = nn.Sequential(nn.Linear(64, width), nn.ReLU(), nn.Linear(width, 10))
optimizer = torch.optim.Adam(model.parameters())
seconds = []
for epoch in murmur.epochs(range(40), model, loader):
    started = time.perf_counter()
    for inputs, targets in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), targets).backward()
        optimizer.step()
    seconds.append((time.perf_counter() - started) / len(loader))
pathlib.Path(__file__).with_suffix(".s").write_text(str(min(seconds)))
"""


def measure(file: Path, width: int) -> tuple[float, float]:
    """Return the seconds of a step in the fastest epoch, alone and under Murmur."""
    subprocess.run([sys.executable, file, str(width)], check=True, env=os.environ | {"OMP_NUM_THREADS": "1"})
    alone_s = float(file.with_suffix(".s").read_text())
    simulate([Script(file, [width])], train={"epochs": 10}, progress=False)
    return alone_s, float(file.with_suffix(".s").read_text())


def main() -> None:
    torch.set_num_threads(1)
    with TemporaryDirectory() as folder:
        file = Path(folder, "train.py")
        file.write_text(SCRIPT)
        for width in WIDTHS:
            pairs = [measure(file, width) for _ in range(PAIRS)]
            step_ms = 1000 * statistics.median(alone for alone, _ in pairs)
            ratios = sorted(federated / alone for alone, federated in pairs)
            spread = f"{ratios[0]:.2f} to {ratios[-1]:.2f}"
            print(f"width {width}: {step_ms:.2f} ms alone, {statistics.median(ratios):.2f} times that ({spread})")


if __name__ == "__main__":
    main()
