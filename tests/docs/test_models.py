"""A model predicts as the guide to tasks shows, also from the int8 file of the reference."""

from pathlib import Path
from typing import Any

import torch

from murmur.engine.model.files import initial_model

from ..command import murmur
from .examples import ROOT, example_with, examples, run


def test_a_model_predicts_as_the_docs_say(folder: Path) -> None:
    from tasks import Heart  # pyright: ignore[reportMissingImports]: written by the fixture

    initial_model(Heart(), 0, folder / "model.safetensors")
    predict = example_with("load_model(", "python", ROOT / "docs" / "tasks.md")
    (small,) = examples("python", ROOT / "docs" / "reference" / "models.md")
    names: dict[str, Any] = {"__name__": "examples"}
    run(predict, names)
    exact = names["model"](names["inputs"]).detach().clone()
    assert murmur("model", "export", "model.safetensors", "--int8", "--out", "small.safetensors").code == 0
    run(small, names)
    assert torch.allclose(names["model"](names["inputs"]), exact, atol=0.02)
