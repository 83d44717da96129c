"""Classifies handwritten digits."""

import argparse
from zlib import crc32

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, Subset, TensorDataset

import murmur

parser = argparse.ArgumentParser()
parser.add_argument("--epochs", type=int, default=10)
parser.add_argument("--lr", type=float, default=0.01)
args = parser.parse_args()

torch.manual_seed(0)
images, labels = load_digits(return_X_y=True)
dataset = TensorDataset(torch.tensor(images / 16).float(), torch.tensor(labels))
# A hash of each image's id decides its split, so that new images move no old ones. Here, the id is its number.
is_test = [crc32(str(number).encode()) % 5 == 0 for number in range(len(dataset))]
train_set = Subset(dataset, [row for row in range(len(dataset)) if not is_test[row]])
test_set = Subset(dataset, [row for row in range(len(dataset)) if is_test[row]])
loader = DataLoader(train_set, batch_size=16, shuffle=True)

model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
optimizer = torch.optim.Adam(model.parameters(), args.lr)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, args.epochs * len(loader))


def test():
    inputs, targets = test_set[:]
    return {"accuracy": (model(inputs).argmax(1) == targets).float().mean().item()}


for epoch in murmur.epochs(range(args.epochs), model, loader, evaluate=test):
    for inputs, targets in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), targets).backward()
        optimizer.step()
        scheduler.step()
    print(epoch, test())
