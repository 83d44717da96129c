"""Predicts heart disease from one hospital's table."""

import argparse
from zlib import crc32

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import murmur

parser = argparse.ArgumentParser()
parser.add_argument("--data", default="data/processed.cleveland.data")
parser.add_argument("--lr", type=float, default=0.001)
parser.add_argument("--epochs", type=int, default=5)
args = parser.parse_args()

table = torch.tensor(np.genfromtxt(args.data, delimiter=",", filling_values=0)).float()
features = table[:, :13]
labels = (table[:, 13] > 0).long()
# A hash decides each patient's split, so that new rows move no old ones. These tables have no id to hash.
is_test = torch.tensor([crc32(row.tobytes()) % 3 == 0 for row in table.numpy()])
train_loader = DataLoader(TensorDataset(features[~is_test], labels[~is_test]), batch_size=25, shuffle=True)
test_loader = DataLoader(TensorDataset(features[is_test], labels[is_test]), batch_size=25)

torch.manual_seed(0)
model = nn.Sequential(nn.BatchNorm1d(13), nn.Linear(13, 2))
optimizer = torch.optim.Adam(model.parameters(), lr=args.lr)

for _ in murmur.epochs(range(args.epochs), model, train_loader, test=test_loader):
    for inputs, targets in train_loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), targets).backward()
        optimizer.step()
