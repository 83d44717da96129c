"""Tasks whose updates are random numbers."""

import random
import warnings

import numpy as np
import torch
from torch.utils.data import DataLoader, Dataset, TensorDataset

from murmur import Algorithm, Site, Tensors

SOURCES = ("torch", "numpy", "python", "seed", "loader", "other rank")


class Draws(Dataset):
    def __len__(self):
        return 1

    def __getitem__(self, index):
        return torch.rand(()) + np.random.random() + random.random()


class Drawing:
    """Adds one number from each of the `SOURCES` to its weights."""

    def __init__(self, workers=0, examples=16):
        self.loader_processes = workers
        self.examples = examples

    def model(self):
        model = torch.nn.Linear(len(SOURCES), 1, bias=False)
        torch.nn.init.zeros_(model.weight)
        return model

    def data(self, split):
        return TensorDataset(torch.ones(self.examples, len(SOURCES)), torch.ones(self.examples, 1))

    def train(self, context):
        on_device = float(torch.rand((), device=context.device))
        of_last_rank = torch.rand((), device=context.device)
        if context.world > 1:
            of_last_rank = torch.tensor(on_device, device=context.device)
            torch.distributed.broadcast(of_last_rank, context.world - 1)

        of_seed = np.random.default_rng(context.seed).random()
        of_loader = float(next(iter(DataLoader(Draws(), num_workers=self.loader_processes))))
        numbers = [on_device, np.random.random(), random.random(), of_seed, of_loader, float(of_last_rank)]
        with torch.no_grad():
            context.model.weight += torch.tensor(numbers, device=context.device)

    def evaluate(self, context):
        of_seed = np.float32(np.random.default_rng(context.seed).random())
        return {"loss": (float(torch.rand((), device=context.device)), 1), "of_seed": (float(of_seed), 1)}


class WithOpacus(Drawing):
    def __init__(self, own_seed=None):
        super().__init__()
        self.own_seed = own_seed

    def train(self, context):
        from opacus import GradSampleModule
        from opacus.optimizers import DPOptimizer

        if self.own_seed is not None:
            torch.manual_seed(self.own_seed)
        np.random.seed(0)  # Opacus doesn't use NumPy's generator
        model = GradSampleModule(context.model)
        sgd = torch.optim.SGD(model.parameters(), 1.0)
        optimizer = DPOptimizer(sgd, noise_multiplier=1.0, max_grad_norm=1.0, expected_batch_size=16)
        with warnings.catch_warnings(action="ignore"):  # about its hooks
            model(context.data.tensors[0].to(context.device)).sum().backward()
        optimizer.step()


class KeepsOpacus(Drawing):
    """One step of DP-SGD without noise, with a private model that it makes once or in every round."""

    def __init__(self, once):
        super().__init__()
        self.once = once
        self.optimizer = None

    def train(self, context):
        from opacus import PrivacyEngine

        with warnings.catch_warnings(action="ignore"):
            if self.optimizer is None or not self.once:
                self.private_model, self.optimizer, _ = PrivacyEngine().make_private(
                    module=context.model,
                    optimizer=torch.optim.SGD(context.model.parameters(), 1.0),
                    data_loader=DataLoader(context.data, 16),
                    noise_multiplier=0.0,
                    max_grad_norm=100.0,
                )
            self.optimizer.zero_grad()
            self.private_model(context.data.tensors[0].to(context.device)).mean().backward()
        self.optimizer.step()


class Plain(Drawing):
    train = evaluate = None
    criterion = torch.nn.MSELoss()


class AddsNoise(Algorithm):
    def work(self, site: Site) -> Tensors:
        return Tensors({name: torch.randn_like(weight) for name, weight in site.weights.items()})


first_model = Drawing().model
