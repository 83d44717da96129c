"""The task of test_federation.py: a small convolutional network that notes where and how it trains."""

from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import TensorDataset

CLASSES = 3


class Hospital:
    """Noisy images of three classes. Each hospital has its own mix of classes, so that FedProx has work to do.

    Each process describes its latest training pass in a file in the folder `notes`: device, dtype, DDP or not.
    """

    criterion = nn.CrossEntropyLoss()

    def __init__(self, patients: int, notes: str = "") -> None:
        self.patients = patients
        self.notes = notes

    def model(self) -> nn.Module:
        network = nn.Sequential(
            nn.Conv2d(1, 4, kernel_size=3),
            nn.GroupNorm(2, 4),
            nn.GELU(),
            nn.Flatten(),
            nn.Linear(4 * 6 * 6, CLASSES),
        )
        if self.notes:
            network.register_forward_hook(self._note_training_pass)
        return network

    def data(self, split: str) -> TensorDataset:
        typical_images = torch.randn(CLASSES, 1, 8, 8, generator=torch.Generator().manual_seed(0))
        generator = torch.Generator().manual_seed(self.patients + (1000 if split == "test" else 0))
        prevalence = torch.rand(CLASSES, generator=generator)
        labels = torch.multinomial(prevalence, self.patients, replacement=True, generator=generator)
        noise = torch.randn(self.patients, 1, 8, 8, generator=generator)
        return TensorDataset(0.3 * typical_images[labels] + noise, labels)

    def _note_training_pass(self, network: nn.Module, inputs: tuple[Tensor], output: Tensor) -> None:
        if network.training:
            wrapper = "DDP" if DistributedDataParallel._get_active_ddp_module() else "alone"
            Path(self.notes, f"{output.device}.txt").write_text(f"{output.device} {output.dtype} {wrapper}")
