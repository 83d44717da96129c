"""An ONNX file takes every size that its model takes."""

from pathlib import Path

import onnxruntime
import pytest
import torch
from torch import nn

from murmur.engine.model.onnx import export_module

pytestmark = pytest.mark.release


class Bag(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.words = nn.Embedding(30, 2)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        return self.words(tokens).mean(1)


def test_a_text_may_have_any_length(tmp_path: Path):
    model = Bag()
    exported = export_module(model, torch.randint(30, (4, 8)), tmp_path / "model.onnx", {})
    assert exported.inputs == {"tokens": [None, None]}
    longer = torch.randint(30, (3, 21))
    (output,) = onnxruntime.InferenceSession(exported.file).run(None, {"tokens": longer.numpy()})
    assert output == pytest.approx(model(longer).detach().numpy(), abs=1e-6)


def test_a_row_keeps_its_columns(tmp_path: Path):
    assert export_module(nn.Linear(3, 1), torch.rand(4, 3), tmp_path / "model.onnx", {}).inputs == {"input": [None, 3]}
