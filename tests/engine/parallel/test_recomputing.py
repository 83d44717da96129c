"""Activation checkpointing changes neither gradients nor running statistics."""

import copy

import torch
from torch import nn

from murmur.engine.parallel.in_place import wrapping
from murmur.engine.parallel.recomputing import checkpoint_activations


def test_a_block_with_batchnorm_that_changes_its_input_gives_the_same_as_without_checkpoints() -> None:
    plain = nn.Sequential(nn.LeakyReLU(0.3, inplace=True), nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Tanh())
    recomputed = copy.deepcopy(plain)
    with wrapping(recomputed):
        checkpoint_activations(recomputed)

    gradients = []
    for block in (plain, recomputed):
        inputs = torch.linspace(-1, 1, 12).view(3, 4).requires_grad_()
        hidden = 2 * inputs
        (block(hidden) * hidden).sum().backward()
        gradients.append([inputs.grad, *(parameter.grad for parameter in block.parameters())])

    torch.testing.assert_close(gradients[1], gradients[0])
    torch.testing.assert_close(recomputed.state_dict(), plain.state_dict())
    assert recomputed.state_dict()["2.num_batches_tracked"] == 1
