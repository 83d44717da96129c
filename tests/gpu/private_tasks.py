"""Tasks for DP-SGD on a GPU."""

import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import TensorDataset


class Images:
    """Sixteen images, and a model with 27,467 parameters in the usual kinds of layers."""

    def model(self):
        convolution = [nn.Conv2d(1, 4, 3), nn.GroupNorm(2, 4), nn.Tanh(), nn.Flatten()]
        return nn.Sequential(*convolution, nn.Linear(16, 1371), nn.Tanh(), nn.Linear(1371, 3))

    def data(self, split):
        images = torch.randn(16, 1, 4, 4, generator=torch.Generator().manual_seed(0))
        return TensorDataset(images, torch.arange(16) % 3) if split == "train" else None

    def loss(self, output, target):
        return F.cross_entropy(output, target, reduction="sum")


class ImagesOnGpu(Images):
    def loss(self, output, target):
        assert output.is_cuda
        return super().loss(output, target)


class OneInfinite(Images):
    """The gradient of the last example is not finite."""

    def data(self, split):
        dataset = super().data(split)
        if dataset is not None:
            dataset.tensors[0][-1] = torch.inf
        return dataset


class Deep:
    """Most memory goes to activations, 2 MB for each example in fp32."""

    def model(self):
        return nn.Sequential(*(nn.Linear(8, 8) for _ in range(32)))

    def data(self, split):
        sequences = torch.randn(4, 2048, 8, generator=torch.Generator().manual_seed(0))
        return TensorDataset(sequences, torch.zeros(4)) if split == "train" else None

    def loss(self, output, target):
        return output.square().mean((1, 2)).sum()


class Wide(Deep):
    """Most memory goes to weights and gradients, 1 MB for each copy."""

    def model(self):
        return nn.Sequential(nn.Linear(8, 512), nn.Linear(512, 512))

    def data(self, split):
        return TensorDataset(torch.ones(4, 1, 8), torch.zeros(4)) if split == "train" else None
