"""A plain script: python loop.py DATA NETWORK EPOCHS"""

# pyright: basic, reportMissingImports=false

import sys

import torch
import work
from torch.utils.data import DataLoader

import murmur

data, network, epochs = sys.argv[1:]
train = DataLoader(work.images(data, "train"), work.BATCH_SIZE, shuffle=True)
test = DataLoader(work.images(data, "test"), work.TEST_BATCH_SIZE)
model = work.network(network)
optimizer = torch.optim.SGD(model.parameters(), work.RATE)
for _ in murmur.epochs(range(int(epochs)), model, train, test=test):
    work.train_epoch(model, train, optimizer)
