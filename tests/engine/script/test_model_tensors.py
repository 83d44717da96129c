"""A version has a script's extra state, and the weights of its optimizer's evaluation mode."""

from pathlib import Path

import pytest
import torch
from safetensors.torch import load_model
from torch import nn

from murmur import Script, simulate
from murmur.engine.script.inside.model_tensors import ModelTensors
from murmur.engine.script.weights import Role
from murmur.protocol.errors import OperatorError
from tests.scripts import write


class WithState(nn.Linear):
    def __init__(self, state):
        super().__init__(1, 1)
        self.state = state

    def get_extra_state(self):
        return self.state.clone() if torch.is_tensor(self.state) else self.state

    def set_extra_state(self, state):
        self.state = state


class Shifting(torch.optim.SGD):
    """Its result is 1 below the weight with which it trains."""

    is_training = True

    def train(self, mode=True):
        self.param_groups[0]["params"][0].data += mode - self.is_training
        self.is_training = mode

    def eval(self):
        self.train(False)


class Swapping(Shifting):
    """It keeps its result beside the weight."""

    other = torch.tensor([[4.0]])

    def train(self, mode=True):
        if mode != self.is_training:
            weight = self.param_groups[0]["params"][0]
            weight.data, self.other = self.other.clone(), weight.data
        self.is_training = mode


def test_extra_state_is_shared_like_a_buffer():
    model = nn.Sequential(WithState(torch.tensor([1.0])))
    tensors = ModelTensors(model)
    assert {part.names[0]: part.role for part in tensors.parts()}["0._extra_state"] is Role.BUFFER
    assert tensors.copy().keys() == model.state_dict().keys()

    with tensors.replaced_by({"0._extra_state": torch.tensor([20.0])}):
        assert model[0].state == 20
    assert model[0].state == 1


def test_other_extra_state_must_be_constant():
    model = WithState({"steps": 0})
    tensors = ModelTensors(model)
    assert tensors.copy().keys() == {"weight", "bias"}

    model.state["steps"] += 1
    with pytest.raises(OperatorError, match="return one tensor of floats"):
        tensors.copy()
    with pytest.raises(OperatorError, match="can't average '_extra_state'"):
        ModelTensors(WithState({"centre": torch.zeros(2)}))


@pytest.mark.parametrize("optimizer_class", [Shifting, Swapping])
@pytest.mark.parametrize("is_training", [True, False])
def test_a_version_has_the_evaluation_weights_of_any_optimizer(is_training: bool, optimizer_class: type):
    model = nn.Linear(1, 1, bias=False)
    nn.init.constant_(model.weight, 5)
    optimizer = optimizer_class(model.parameters())
    tensors = ModelTensors(model)
    tensors.modes.note_step(optimizer)
    optimizer.train(is_training)
    assert tensors.copy()["weight"] == 4

    tensors.load({"weight": torch.tensor([[7.0]])})
    assert optimizer.is_training == is_training
    optimizer.eval()
    assert model.weight == 7
    optimizer.train()
    assert model.weight == 8


@pytest.mark.slow
def test_complex_weights_load_with_safetensors(tmp_path: Path):
    source = """
import torch, murmur
model = torch.nn.Linear(2, 1, dtype=torch.cfloat)
model.register_buffer("a", torch.zeros(1))  # its 4 bytes come first in the file
optimizer = torch.optim.SGD(model.parameters(), 0.5)
for epoch in murmur.epochs(range(2), model, 8):
    optimizer.zero_grad()
    (model.weight - 2j).abs().square().sum().backward()
    optimizer.step()
"""
    script = write(tmp_path, source)
    history = simulate([Script(script)], strategy={"name": "fedavg"}, folder=tmp_path / "run")
    model = nn.Linear(2, 1, dtype=torch.cfloat)
    model.register_buffer("a", torch.zeros(1))
    load_model(model, history.model)
    torch.testing.assert_close(model.weight.data, torch.full((1, 2), 2j))
