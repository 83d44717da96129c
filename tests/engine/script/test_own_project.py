"""What Murmur finds out about a project by running it."""

from contextlib import closing
from pathlib import Path

import pytest

from murmur import Script
from tests.scripts import write

pytestmark = pytest.mark.slow

SCRIPT = """
import importlib, torch, murmur
x = torch.randn(40, 3)
y = x.argmax(1)
model = {model}
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for epoch in murmur.epochs(range(2), model, (x, y), test=(x + 1, y)):
    torch.nn.functional.cross_entropy(model(x), y).backward()
    optimizer.step()
"""


def test_a_package_that_is_only_named_at_run_time_is_found(tmp_path: Path):
    folder = tmp_path / "src"
    folder.mkdir()
    write(folder, "import torch\nmodel = torch.nn.Linear(3, 3)", "nets.py")
    with closing(Script(write(folder, SCRIPT.format(model='importlib.import_module("src.nets").model')))) as script:
        assert script.length() == (2, "epoch")
        assert folder / "nets.py" in script.loaded_files()


@pytest.mark.parametrize(("last", "activation"), [("Identity()", "softmax"), ("Softmax(1)", "")])
def test_a_card_adds_no_second_softmax(last: str, activation: str, tmp_path: Path):
    model = f"torch.nn.Sequential(torch.nn.Linear(3, 3), torch.nn.{last})"
    with closing(Script(write(tmp_path, SCRIPT.format(model=model)))) as script:
        assert script.describe_use()[0].activation == activation
