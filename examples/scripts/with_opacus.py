"""Classifies handwritten digits with differential privacy: DP-SGD from Opacus."""

import argparse
from zlib import crc32

import torch
from opacus import PrivacyEngine
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, Subset, TensorDataset

import murmur

parser = argparse.ArgumentParser()
parser.add_argument("--epochs", type=int, default=20)
parser.add_argument("--lr", type=float, default=1.0)
parser.add_argument("--epsilon", type=float, default=3.0)
parser.add_argument("--seed", type=int, default=0)
args = parser.parse_args()

torch.manual_seed(args.seed)
images, labels = load_digits(return_X_y=True)
dataset = TensorDataset(torch.tensor(images / 16 - 0.3).float(), torch.tensor(labels))
is_test = [crc32(str(number).encode()) % 5 == 0 for number in range(len(dataset))]
train_set = Subset(dataset, [row for row in range(len(dataset)) if not is_test[row]])
test_loader = DataLoader(Subset(dataset, [row for row in range(len(dataset)) if is_test[row]]), batch_size=128)

model = nn.Linear(64, 10)
engine = PrivacyEngine()
model, optimizer, loader = engine.make_private_with_epsilon(
    module=model,
    optimizer=torch.optim.SGD(model.parameters(), args.lr),
    data_loader=DataLoader(train_set, batch_size=64, shuffle=True),
    target_epsilon=args.epsilon,
    target_delta=1e-5,
    epochs=args.epochs,
    max_grad_norm=1.0,
)

for _ in murmur.epochs(range(args.epochs), model, loader, test=test_loader):
    for inputs, targets in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), targets).backward()
        optimizer.step()

with torch.no_grad():
    correct = sum((model(inputs).argmax(1) == targets).sum().item() for inputs, targets in test_loader)
print(f"accuracy {correct / len(test_loader.dataset):.4f}, epsilon {engine.get_epsilon(1e-5):.2f}")
