"""Training scripts for tests, and a plain FedAvg loop over a script that uses nothing of Murmur."""

import builtins
import sys
import threading
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import torch

EXAMPLES = Path(__file__).parents[1] / "examples" / "scripts"
# It has what a restart can lose: Adam's moments, a schedule, a step counter in a function, and a loader's generator.
TRAIN = """
import argparse
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import murmur


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--data", default="3")
    parser.add_argument("--mu", type=float, default=0.0)
    args = parser.parse_args()
    site = int(args.data if args.data.isdecimal() else Path(args.data).read_text())

    generator = torch.Generator().manual_seed(site)
    inputs = torch.randn(16 + 8 * site, 3, generator=generator) + site / 4
    targets = (inputs.sum(1) > 0).long()
    loader = DataLoader(TensorDataset(inputs, targets), 8, shuffle=True, generator=generator)

    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 4, bias=False), nn.BatchNorm1d(4), nn.Linear(4, 2))
    optimizer = torch.optim.Adam(model.parameters(), 0.05)
    scheduler = torch.optim.lr_scheduler.MultiStepLR(optimizer, [1, 3], 0.5)

    def test():
        return {"accuracy": (model(inputs).argmax(1) == targets).float().mean()}

    steps = 0
    for epoch in murmur.epochs(range(1, 5), model, loader, evaluate=test):
        anchors = [weight.detach().clone() for weight in model.parameters()]
        for batch, labels in loader:
            steps += 1
            loss = nn.functional.cross_entropy(model(batch), labels, label_smoothing=1 / (steps + epoch))
            distance = sum((weight - anchor).square().sum() for weight, anchor in zip(model.parameters(), anchors))
            optimizer.zero_grad()
            (loss + args.mu / 2 * distance).backward()
            optimizer.step()
        scheduler.step()


if __name__ == "__main__":
    main()
"""
# It derives a scaler and classes from its file, and saves its final model.
WHOLE_JOB = """
import csv, sys
from pathlib import Path

import torch
from safetensors.torch import save_file
from sklearn.preprocessing import StandardScaler
from torch.utils.data import DataLoader, TensorDataset

import murmur

file = Path(sys.argv[-1] if sys.argv[1:] else "patients.csv")
ages, labels = zip(*csv.reader(file.open()))
scaler = murmur.shared(StandardScaler())
x = torch.tensor(scaler.fit_transform([[float(age)] for age in ages])).float()
classes = murmur.shared(sorted(set(labels)))
y = torch.tensor([classes.index(label) for label in labels])

loader = DataLoader(TensorDataset(x, y), 10, shuffle=True)
model = torch.nn.Linear(1, len(classes))
optimizer = torch.optim.SGD(model.parameters(), 1.0)
for epoch in murmur.epochs(range(4), model, loader, test=(x, y)):
    for inputs, targets in loader:
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(inputs), targets).backward()
        optimizer.step()
save_file(model.state_dict(), file.with_name("final.safetensors"))
"""


def write_patients(folder: Path) -> list[Path]:
    """Write the files of three sites for `WHOLE_JOB`. Two of them lack a class, and the mean age is 49.5."""
    files = []
    for name, youngest in (("a", 20), ("b", 30), ("c", 40)):
        rows = [f"{age},{('young', 'middle', 'old')[age // 20 - 1]}" for age in range(youngest, youngest + 40)]
        (folder / name).mkdir(parents=True)
        files.append(write(folder / name, "\n".join(rows), "patients.csv"))
    return files


def write(folder: Path, source: str = TRAIN, name: str = "train.py") -> Path:
    (folder / name).write_text(source)
    return folder / name


def plain_fedavg(file: Path, arguments_by_site: Sequence[Sequence[str]]) -> dict[str, torch.Tensor]:
    """Run a script once for each site, average the models after each epoch, and return the last average."""
    sites: list[tuple[torch.nn.Module, int]] = []
    starting = threading.Lock()  # scripts start one at a time, because they share sys.argv and the seed
    average: dict[str, torch.Tensor] = {}

    def take_average() -> None:
        total = sum(examples for _, examples in sites)
        for name, tensor in sites[0][0].state_dict().items():
            if tensor.is_floating_point():
                average[name] = sum(model.state_dict()[name] * examples / total for model, examples in sites)
        for model, _ in sites:
            model.load_state_dict(average, strict=False)

    barrier = threading.Barrier(len(arguments_by_site), take_average, timeout=60)

    def epochs(numbers, model, loader, **_):
        sites.append((model, len(loader.dataset)))
        starting.release()
        for number in numbers:
            yield number
            barrier.wait()

    def import_without_murmur(name, *rest):
        return SimpleNamespace(epochs=epochs) if name == "murmur" else __import__(name, *rest)

    def run(arguments: Sequence[str]) -> None:
        starting.acquire()
        sys.argv = [str(file), *arguments]
        names = {"__name__": "__main__", "__builtins__": vars(builtins) | {"__import__": import_without_murmur}}
        exec(compile(file.read_text(), file, "exec"), names)

    with patch.object(sys, "argv"), ThreadPoolExecutor(len(arguments_by_site)) as pool:
        list(pool.map(run, arguments_by_site))
    return average


def largest_difference(actual: dict[str, torch.Tensor], expected: dict[str, torch.Tensor]) -> float:
    return max(float((actual[name].cpu() - tensor.cpu()).abs().max()) for name, tensor in expected.items())


def without_shuffling(name: str, folder: Path) -> Path:
    """Write an example whose batches are in a fixed order, so that it can be compared with other trainings."""
    source = (EXAMPLES / name).read_text()
    source = source.replace("shuffle=True", "shuffle=False")
    source = source.replace("DistributedSampler(train_set)", "DistributedSampler(train_set, shuffle=False)")
    source = source.replace("learning_rate=0.01,", "learning_rate=0.1, optim='sgd',")  # Adam magnifies rounding
    source = source.replace("if not is_test[row]])", "if not is_test[row]][:128])")
    return write(folder, source, name)


def in_release_but(name: str, names) -> list:
    """Return the parameters of a test, of which all but one belong to the release set."""
    return [other if other == name else pytest.param(other, marks=pytest.mark.release) for other in names]
