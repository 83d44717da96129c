"""The Python examples of the guide to models and of its reference run."""

import re
from pathlib import Path
from typing import Any

import pytest
import torch

from murmur.engine.model.files import initial_model

from ..command import murmur
from .examples import ROOT, examples, run


def test_a_model_predicts_as_the_docs_say(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    from tasks import Heart  # pyright: ignore[reportMissingImports]: written by the fixture

    initial_model(Heart(), 0, folder / "model.safetensors")
    predict, _ = examples("python", ROOT / "docs" / "models.md")
    (small,) = examples("python", ROOT / "docs" / "reference" / "models.md")
    names: dict[str, Any] = {"__name__": "examples"}
    run(predict, names)
    assert len(re.findall(r"\[0\.\d+, 0\.\d+\]", capsys.readouterr().out)) == 3
    exact = names["model"](names["inputs"]).detach().clone()
    assert murmur("model", "export", "model.safetensors", "--int8", "--out", "small.safetensors").code == 0
    run(small, names)
    assert torch.allclose(names["model"](names["inputs"]), exact, atol=0.02)
