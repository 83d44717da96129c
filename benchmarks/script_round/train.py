"""The workload: dense layers with a million parameters each, Adam, and one batch for each site.

BENCH_LAYERS and BENCH_EPOCHS have its size. Each step adds its CPU seconds to the file BENCH_STEPS.
"""

import argparse
import os
import time

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

import murmur

WIDTH = 1024
ROWS = 16


class Block(nn.Linear):
    def forward(self, input: Tensor) -> Tensor:
        return input + 0.1 * super().forward(input).tanh()


def random_loader() -> DataLoader[tuple[Tensor, ...]]:
    return DataLoader(TensorDataset(torch.randn(ROWS, WIDTH), torch.randint(10, (ROWS,))), batch_size=ROWS)


parser = argparse.ArgumentParser()
parser.add_argument("--site", type=int, default=0)
site = parser.parse_args().site

torch.manual_seed(0)
blocks = [Block(WIDTH, WIDTH) for _ in range(int(os.environ["BENCH_LAYERS"]))]
model = nn.Sequential(*blocks, nn.Linear(WIDTH, 10))
optimizer = torch.optim.Adam(model.parameters(), 1e-4)

torch.manual_seed(1 + site)
loader = random_loader()
test_loader = random_loader()

for _ in murmur.epochs(range(int(os.environ["BENCH_EPOCHS"])), model, loader, test=test_loader):
    for inputs, labels in loader:
        began = time.process_time()
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), labels).backward()
        optimizer.step()
        with open(os.environ["BENCH_STEPS"], "a") as steps:
            print(time.process_time() - began, file=steps)
