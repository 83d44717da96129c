"""`murmur run start` names the memory of recipes that need a whole model."""

from pathlib import Path

import pytest

from murmur.commands.run.report import warn_of_memory
from murmur.protocol.recipe import parse_recipe
from murmur.protocol.tensors import Layout, TensorSpec


@pytest.mark.parametrize(
    ("combine", "parameters", "ending"),
    [
        ("mean", 10**8, ""),
        ("median", 10**3, ""),
        ("median", 10**8, "plan 1.3 GB"),
        ("median", 0, "plan 430.0 MB and 9 bytes per parameter"),
    ],
)
def test_the_warning(tmp_path: Path, capsys: pytest.CaptureFixture[str], combine: str, parameters: int, ending: str):
    recipe = parse_recipe({"name": "t", "task": "t", "secure": {"on": False}, "strategy": {"combine": combine}})
    layout = Layout((TensorSpec("w", "F32", (parameters,)),))
    with (model := tmp_path / "model").open("wb") as file:
        file.write(layout.header())
        file.truncate(layout.file_bytes)
    warn_of_memory(recipe, model if parameters else None)
    assert capsys.readouterr().err.strip().rpartition(": ")[2] == ending
