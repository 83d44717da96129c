"""A user's algorithm finds a site's tensors on one device: the model's, or the CPU if it needs no model."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import TensorDataset

from murmur import Algorithm, Ask, Sent, Tensors, simulate

pytestmark = pytest.mark.gpu

FEATURES = torch.randn(12, 3, generator=torch.Generator().manual_seed(0))
CLASSES = torch.arange(12) % 2


class Rows:
    def __init__(self, device="cpu"):
        self.device = device

    def data(self, split):
        return TensorDataset(FEATURES.to(self.device), CLASSES.to(self.device)) if split == "train" else None


class Classifier(Rows):
    criterion = nn.CrossEntropyLoss()

    def model(self):
        model = nn.Linear(3, 2, bias=False)
        nn.init.zeros_(model.weight)
        return model


class Offset(Algorithm):
    """Sums the distances from a center that the server sends."""

    weighting = "sum"

    def ask(self, server):
        server.model = server.model or Tensors(center=torch.ones(3))
        return Ask()

    def sends(self, model):
        return {"offset": Sent((3,), most=100)}

    def work(self, site):
        center = site.before.get("center", torch.ones(3))
        return {"offset": (site.tensors()[0] - center).numpy().sum(0)}


class FullBatch(Algorithm):
    """One step of gradient descent on all rows, with momentum that each site keeps."""

    def work(self, site):
        features, classes = site.tensors()
        assert features.is_cuda
        [gradient] = torch.autograd.grad(F.cross_entropy(site.module(features), classes), site.module.weight)
        site.state["momentum"] = gradient + 0.5 * site.state.get("momentum", torch.zeros_like(gradient))
        site.weights = {"weight": site.before["weight"] - site.state["momentum"]}
        return site.change


@pytest.mark.parametrize("site", [Rows(), Rows("cuda"), Classifier()], ids=["no model", "data on the GPU", "a model"])
def test_a_statistic_is_computed_on_the_cpu(site):
    totals = []

    class Recorded(Offset):
        def step(self, server, total):
            totals.append(total["offset"].float())

    simulate([site] * 3, algorithm=Recorded(), rounds=1)
    torch.testing.assert_close(totals[-1], 3 * (FEATURES - 1).sum(0))


def test_with_a_model_the_data_and_the_state_are_on_its_device():
    model = Classifier().model()
    optimizer = torch.optim.SGD(model.parameters(), lr=1, momentum=0.5)
    for _ in range(3):
        optimizer.zero_grad()
        F.cross_entropy(model(FEATURES), CLASSES).backward()
        optimizer.step()

    history = simulate([Classifier() for _ in range(3)], algorithm=FullBatch(), rounds=3)
    torch.testing.assert_close(history.state_dict(), dict(model.state_dict()))
