"""Unusual criteria and models train as in a plain loop, and the checks before training leave no trace."""

from __future__ import annotations

import copy
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import TensorDataset

from murmur import simulate
from murmur.clients.engine.model import side_effects, whole_model

pytestmark = pytest.mark.also_on_gpu

FEATURES = torch.randn(8, 4, generator=torch.Generator().manual_seed(0))
CLASSES = torch.tensor([1, 0, 0, 0, 0, 0, 0, 1])


def assert_step_equals_a_plain_one(model, criterion, *, count=None, **train):
    """`criterion` gets the model, the output and the target."""
    expected = copy.deepcopy(model)
    criterion(expected, expected(FEATURES), CLASSES).backward()
    torch.optim.SGD(expected.parameters(), lr=0.5).step()

    task = SimpleNamespace(
        model=lambda: model,
        data=lambda split: TensorDataset(FEATURES, CLASSES),
        criterion=lambda output, target: criterion(model, output, target),
        count=count,
    )
    history = simulate([task], rounds=1, train={"lr": 0.5, "batch_size": 8, **train})
    torch.testing.assert_close(history.state_dict(), dict(expected.state_dict()))


def test_a_penalty_on_the_weights_has_its_gradient():
    def penalized(model, output, target):
        return F.cross_entropy(output, target) + 0.1 * model.weight.square().sum()

    assert_step_equals_a_plain_one(nn.Linear(4, 2), penalized)


def test_a_count_that_does_not_add_up_over_micro_batches_gives_the_mean():
    def count_events(target):
        return max(1, int(target.sum()))

    def per_event(model, output, target):
        return (output[:, 0].logsumexp(0) - output[:, 0] * target).sum() / count_events(target)

    assert_step_equals_a_plain_one(nn.Linear(4, 2), per_event, count=count_events, micro_batch=2)


class Spectrum(nn.Linear):
    def forward(self, features):
        return torch.fft.fft(super().forward(features))


def test_complex_outputs_of_micro_batches_have_gradients():
    assert_step_equals_a_plain_one(Spectrum(4, 3), lambda model, output, target: output.abs().std(), micro_batch=2)


def test_weights_are_restored_after_a_check_if_buffers_make_the_model_too_large_to_copy(monkeypatch):
    model = Spectrum(4, 3)
    model.register_buffer("table", torch.zeros(10))
    for module in (side_effects, whole_model):
        monkeypatch.setattr(module, "SMALL", 20)  # enough for the 15 parameters, but not with the buffer

    def criterion(model, output, target):
        return F.cross_entropy(output.real, target)

    assert_step_equals_a_plain_one(model, criterion, micro_batch=2)
