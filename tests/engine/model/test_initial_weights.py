"""`run start --init` takes the state dicts that other programs save."""

from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import save_file
from torch import nn

from murmur import load_model
from murmur.engine.model.initial_weights import as_model_file
from murmur.protocol.errors import OperatorError

from ...simulation.zoo import ZOO, sites


@pytest.mark.parametrize("metadata", [None, {"format": "pt"}])
@pytest.mark.parametrize("name", ["linear", "batch norm", "tied weights", "frozen layer", "running mean"])
def test_a_saved_state_dict_becomes_a_model_that_sites_accept(name: str, metadata: Any, tmp_path: Path) -> None:
    task = sites(ZOO[name])[0]
    model = task.model()
    nn.init.ones_([*model.parameters()][-1])
    save_file({key: tensor.clone() for key, tensor in model.state_dict().items()}, tmp_path / "given", metadata)
    file = as_model_file(tmp_path / "given", tmp_path / "out", None if name in ("linear", "batch norm") else task)
    torch.testing.assert_close(load_model(task, file).state_dict(), model.state_dict())


@pytest.mark.parametrize(
    ("change", "refusal"), [({"0.bias": torch.ones(4)}, "is frozen"), ({"2.bias": torch.ones(1)}, "no tensor '2.bias'")]
)
def test_weights_that_do_not_fit_are_refused(change: dict[str, Any], refusal: str, tmp_path: Path) -> None:
    task = sites(ZOO["frozen layer"])[0]
    save_file(task.model().state_dict() | change, tmp_path / "given")
    with pytest.raises(OperatorError, match=refusal):
        as_model_file(tmp_path / "given", tmp_path / "out", task)
