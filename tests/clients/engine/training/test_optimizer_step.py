from __future__ import annotations

import pytest
import torch
from torch import nn

from murmur.clients.engine.training import optimizer_step as optimization
from murmur.clients.engine.training.gradient_hooks import FedAvg
from murmur.clients.engine.training.optimizer_step import Stepper, resolve_precision
from murmur.protocol.recipe_training import Train


def test_auto_precision_is_fp32_on_a_cpu_without_bf16_instructions(monkeypatch):
    cpu = torch.device("cpu")
    for has, expected in ((True, "bf16"), (False, "fp32")):
        monkeypatch.setattr(optimization, "_cpu_has_bf16", lambda has=has: has)
        assert resolve_precision("auto", cpu) == expected
        assert resolve_precision("fp16", cpu) == "fp16"


@pytest.mark.gpu
def test_auto_precision_on_a_gpu_is_bf16_from_ampere_on():
    major, _ = torch.cuda.get_device_capability()
    assert resolve_precision("auto", torch.device("cuda", 0)) == ("bf16" if major >= 8 else "fp16")


@pytest.mark.gpu
def test_the_loss_scale_is_where_the_gradients_are():
    """With parallel.offload, gradients are on the CPU and losses on the GPU."""
    parameters = [nn.Parameter(torch.zeros(2))]
    stepper = Stepper(parameters, Train(precision="fp16"), FedAvg({"w": parameters[0]}), torch.device("cuda", 0))
    assert stepper.scaler._scale.is_cpu
