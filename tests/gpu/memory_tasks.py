"""Tasks whose GPU memory goes to outputs, to activations or to weights."""

import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import TensorDataset

TOKENS = torch.arange(16 * 64).view(16, 64)


class Language:
    """The logits of one example take 1 MB."""

    def model(self):
        return nn.Sequential(nn.Embedding(4000, 4), nn.Linear(4, 4000))

    def data(self, split):
        return TensorDataset(TOKENS, TOKENS) if split == "train" else None

    def loss(self, output, target):
        return F.cross_entropy(output.flatten(0, 1), target.flatten(), reduction="sum")

    def count(self, target):
        return target.numel()


class LanguageWithCriterion(Language):
    loss = None

    def criterion(self, output, target):
        return F.cross_entropy(output.flatten(0, 1), target.flatten())


class Deep(LanguageWithCriterion):
    """The outputs are small, and the activations of one example take 1 MB."""

    def model(self):
        return nn.Sequential(nn.Embedding(1024, 64), *(nn.Tanh() for _ in range(64)), nn.Linear(64, 4))

    def criterion(self, output, target):
        return output.square().mean()


class Wide(Deep):
    """The weights take 4 MB, and the activations nearly nothing."""

    def model(self):
        return nn.Sequential(nn.Embedding(250_000, 4), nn.Linear(4, 4))


class Upsampled(nn.Module):
    """Needs about as much memory for a forward pass without gradients as for a step, as with a frozen backbone."""

    def __init__(self):
        super().__init__()
        self.head = nn.Linear(64, 1500)

    def forward(self, tokens):
        # Many small tensors fill the memory completely before it runs out, and the error's traceback holds them.
        features = []
        for _ in range(80):
            features.append(tokens[:, :, None].float().repeat(1, 1, 100))
        return self.head(sum(feature.mean(2) for feature in features) / 80_000)


class FrozenFeatures(Deep):
    def model(self):
        return Upsampled()


class DeepIn3Mb(Deep):
    def __init__(self):
        torch.cuda.set_per_process_memory_fraction(3e6 / torch.cuda.get_device_properties().total_memory)
