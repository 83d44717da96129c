"""Classifies handwritten digits with DDP and mixed precision: `torchrun --nproc-per-node 2 with_torchrun.py`."""

import argparse
import os
from zlib import crc32

import torch
import torch.distributed as dist
from sklearn.datasets import load_digits
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, Subset, TensorDataset

import murmur

parser = argparse.ArgumentParser()
parser.add_argument("--epochs", type=int, default=10)
parser.add_argument("--batch-size", type=int, default=16, help="of each process")
args = parser.parse_args()

has_gpu = torch.cuda.is_available()
device = torch.device("cuda", int(os.environ["LOCAL_RANK"])) if has_gpu else torch.device("cpu")
dist.init_process_group("nccl" if has_gpu else "gloo")

torch.manual_seed(0)
images, labels = load_digits(return_X_y=True)
dataset = TensorDataset(torch.tensor(images / 16).float(), torch.tensor(labels))
# A hash of each image's id decides its split, so that new images move no old ones. Here, the id is its number.
is_test = [crc32(str(number).encode()) % 5 == 0 for number in range(len(dataset))]
train_set = Subset(dataset, [row for row in range(len(dataset)) if not is_test[row]])
test_set = Subset(dataset, [row for row in range(len(dataset)) if is_test[row]])
sampler = DistributedSampler(train_set)
loader = DataLoader(train_set, args.batch_size, sampler=sampler)

network = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10)).to(device)
model = DistributedDataParallel(network)
optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, args.epochs)
scaler = torch.amp.GradScaler(device.type, enabled=has_gpu)


def test():
    inputs, targets = test_set[:]
    return {"accuracy": (network(inputs.to(device)).argmax(1).cpu() == targets).float().mean().item()}


for epoch in murmur.epochs(range(args.epochs), model, loader, evaluate=test):
    sampler.set_epoch(epoch)
    for inputs, targets in loader:
        optimizer.zero_grad()
        with torch.autocast(device.type, enabled=has_gpu):
            loss = nn.functional.cross_entropy(model(inputs.to(device)), targets.to(device))
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
    scheduler.step()

print(test())
dist.destroy_process_group()
