"""The ordinary script that trains each workload: train.py WORKLOAD FILE SEED PASSES. It also runs without Murmur."""

import sys
from typing import Any

import torch
from safetensors.torch import load_file
from torch import nn
from torch.optim.lr_scheduler import CosineAnnealingLR, LinearLR
from torch.utils.data import DataLoader

import murmur
from benchmarks.pooled.workloads import WORKLOADS


def train(name: str, file: str, seed: int, passes: int = 1) -> nn.Module:
    """Return the trained model. Several `passes` in an epoch give FedAvg more computation."""
    workload = WORKLOADS[name]
    tensors = load_file(file)
    row_numbers: Any = range(len(tensors["y"]))
    loader = DataLoader(row_numbers, workload.batch_size, shuffle=True)
    torch.manual_seed(seed)
    model = workload.model()
    optimizer = workload.optimizer(model.parameters())
    steps = workload.epochs * passes * len(loader)
    by_step = LinearLR(optimizer, 1.0, 0.0, steps) if workload.schedule == "linear" else None
    by_epoch = CosineAnnealingLR(optimizer, workload.epochs) if workload.schedule == "cosine" else None

    for _ in murmur.epochs(range(workload.epochs), model, loader):
        for _ in range(passes):
            for rows in loader:
                optimizer.zero_grad()
                nn.functional.cross_entropy(model(tensors["x"][rows]), tensors["y"][rows]).backward()
                if workload.clip_norm:
                    nn.utils.clip_grad_norm_(model.parameters(), workload.clip_norm)
                optimizer.step()
                if by_step:
                    by_step.step()
        murmur.synchronize()  # only needed with several `passes`
        if by_epoch:
            by_epoch.step()
    return model


if __name__ == "__main__":
    train(sys.argv[1], sys.argv[2], *map(int, sys.argv[3:]))
