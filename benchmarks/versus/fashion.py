"""The workload of `benchmarks.time_to_accuracy`: a script for Murmur, and the same steps for Flower and FLARE."""

# pyright: basic, reportArgumentType=false

import argparse
import itertools
import math
import os
from collections.abc import Iterable
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

BATCH_SIZE = 64
LR = 0.1


def net() -> nn.Sequential:
    convolutions = nn.Conv2d(1, 16, 3, 2, 1), nn.ReLU(), nn.Conv2d(16, 32, 3, 2, 1), nn.ReLU()
    return nn.Sequential(*convolutions, nn.Flatten(), nn.Linear(32 * 7 * 7, 10))


def net_with(arrays: Iterable[np.ndarray]) -> nn.Sequential:
    model = net()
    model.load_state_dict(dict(zip(model.state_dict(), map(torch.tensor, arrays), strict=True)))
    return model


def site_file(site: int) -> np.lib.npyio.NpzFile:
    """Return a site's images `x`, labels `y`, and the `steps` that `auto` takes there in each round."""
    return np.load(Path(os.environ["BENCH_FOLDER"], f"site{site}.npz"))


def examples(site: int) -> int:
    return len(site_file(site)["y"])


def loader_of(x: np.ndarray, y: np.ndarray) -> DataLoader:
    return DataLoader(TensorDataset(torch.tensor(x), torch.tensor(y)), BATCH_SIZE, shuffle=True)


def repeated(loader: DataLoader, steps: int) -> Iterable[list[Tensor]]:
    return itertools.islice(itertools.chain.from_iterable(itertools.repeat(loader)), steps)


def train_epoch(model: nn.Module, optimizer: torch.optim.SGD, batches: Iterable[list[Tensor]], progress: float) -> None:
    """Train at the rate that a cosine schedule has after this share of the epochs."""
    optimizer.param_groups[0]["lr"] = LR * (1 + math.cos(math.pi * progress)) / 2
    for images, labels in batches:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(images), labels).backward()
        optimizer.step()


def trained(arrays: list[np.ndarray], site: int, round: int) -> list[np.ndarray]:
    """Return a site's weights after a round of FedAvg."""
    data = site_file(site)
    model = net_with(arrays)
    torch.manual_seed(1000 * site + round)
    batches = repeated(loader_of(data["x"], data["y"]), int(data["steps"][round - 1]))
    progress = (round - 1) / int(os.environ["BENCH_ROUNDS"])
    train_epoch(model, torch.optim.SGD(model.parameters(), LR), batches, progress)
    return [tensor.numpy() for tensor in model.state_dict().values()]


def main() -> None:
    import murmur

    parser = argparse.ArgumentParser()
    parser.add_argument("--site", type=int, required=True)
    data = dict(site_file(parser.parse_args().site))
    loader = loader_of(data["x"], data["y"])
    model = net()
    optimizer = torch.optim.SGD(model.parameters(), LR)
    epochs = int(os.environ["BENCH_ROUNDS"])
    for epoch in murmur.epochs(range(epochs), model, loader):
        batches = loader if os.environ["BENCH_STRATEGY"] == "auto" else repeated(loader, int(data["steps"][epoch]))
        train_epoch(model, optimizer, batches, epoch / epochs)


if __name__ == "__main__":
    main()
