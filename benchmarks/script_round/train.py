"""The workload: dense layers, Adam, and one batch for each site.

BENCH_MODEL has the number of layers, their width and the rank of any adapters, and BENCH_EPOCHS the script's length.
Each step adds the times of its start and its end to the file BENCH_STEPS.
"""

import argparse
import os
import time

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

import murmur

LAYERS, WIDTH, RANK = map(int, os.environ["BENCH_MODEL"].split())
ROWS = 16


class Block(nn.Linear):
    def forward(self, input: Tensor) -> Tensor:
        return input + 2.5 / max(25, LAYERS) * super().forward(input).tanh()


class AdaptedBlock(Block):
    """LoRA: the block is frozen, and two small matrices train."""

    def __init__(self) -> None:
        super().__init__(WIDTH, WIDTH)
        self.requires_grad_(False)
        self.adapter = nn.Sequential(nn.Linear(WIDTH, RANK, bias=False), nn.Linear(RANK, WIDTH, bias=False))

    def forward(self, input: Tensor) -> Tensor:
        return super().forward(input) + 0.1 * self.adapter(input)


def random_loader() -> DataLoader[tuple[Tensor, ...]]:
    return DataLoader(TensorDataset(torch.randn(ROWS, WIDTH), torch.randint(10, (ROWS,))), batch_size=ROWS)


parser = argparse.ArgumentParser()
parser.add_argument("--site", type=int, default=0)
site = parser.parse_args().site

torch.manual_seed(0)
blocks = [AdaptedBlock() if RANK else Block(WIDTH, WIDTH) for _ in range(LAYERS)]
model = nn.Sequential(*blocks, nn.Linear(WIDTH, 10))
optimizer = torch.optim.Adam(model.parameters(), 1e-4)

torch.manual_seed(1 + site)
loader = random_loader()
test_loader = random_loader()

for _ in murmur.epochs(range(int(os.environ["BENCH_EPOCHS"])), model, loader, test=test_loader):
    for inputs, labels in loader:
        began = time.time()
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), labels).backward()
        optimizer.step()
        with open(os.environ["BENCH_STEPS"], "a") as steps:
            print(began, time.time(), file=steps)
