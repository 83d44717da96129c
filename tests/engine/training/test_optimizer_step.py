import pytest
import torch
from torch import nn

from murmur.engine.local.rule import LocalRule
from murmur.engine.training.optimizer_step import Stepper
from murmur.protocol.recipes.training import Train


@pytest.mark.gpu
def test_the_loss_scale_is_where_the_gradients_are():
    """With parallel.offload, gradients are on the CPU and losses on the GPU."""
    parameters = [nn.Parameter(torch.zeros(2))]
    stepper = Stepper(parameters, Train(precision="fp16"), LocalRule(), torch.device("cuda", 0))
    assert stepper.scaler._scale.is_cpu
