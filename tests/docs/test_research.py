"""The examples of the guides for researchers run, and print what the guides show."""

import io
import sys
from collections.abc import Iterator
from contextlib import redirect_stdout
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

from murmur.simulation import from_arrays, simulate
from murmur.simulation.partitioning import dirichlet

from ..simulation.data.fake_dataset import Rows
from .examples import ROOT, Example, example_with, examples, run, run_page
from .outputs import ANY_NUMBERS, matches
from .processes import screen
from .reader import FILE_NAME, blocks

pytestmark = pytest.mark.release

TOLERANCE = 0.02  # of a metric, for the rounding of other CPUs
SIMULATION_REFERENCE = ROOT / "docs" / "reference" / "simulation.md"


@pytest.fixture
def digits(folder: Path) -> Iterator[None]:
    """digits.py, the first example of simulation.md, on which the other guides build."""
    (folder / "digits.py").write_text(examples("python", ROOT / "docs" / "simulation.md")[0].text)
    yield
    for module in ("digits", "feddyn"):
        sys.modules.pop(module, None)


def follow(guide: str) -> None:
    """Save the guide's files, run its Python examples and each command that has an output, and compare the outputs."""
    found = blocks(ROOT / "docs" / guide)
    for block, following in zip(found, [*found[1:], None], strict=True):
        shown = following.text if following and following.language == "text" else ""
        if file := FILE_NAME.match(block.text):
            Path(file[1]).write_text(block.text)
        elif block.language == "python" or (block.language == "sh" and shown):
            printed = output_of(block)
            assert matches(shown, printed, TOLERANCE), f"{block} has another output:\n{printed}"


def output_of(block: Example) -> str:
    if block.language == "sh":
        return "".join(screen(command[1:]) for command in block.commands())
    with redirect_stdout(io.StringIO()) as printed:
        run(block, {"__name__": "examples"})
    return printed.getvalue()


@pytest.mark.usefixtures("digits")
@pytest.mark.parametrize("guide", ["simulation.md", "slow-sites.md", "algorithms.md", "flower.md"])
def test_the_examples_of_a_guide_run(guide: str) -> None:
    follow(guide)


@pytest.mark.usefixtures("digits")
def test_the_examples_of_experiments_run() -> None:
    follow("experiments.md")
    assert Path("results/table.tex").exists()


@pytest.mark.usefixtures("folder")
def test_the_algorithms_of_the_guide_and_the_reference_work() -> None:
    torch.manual_seed(0)
    x = torch.randn(2000, 20)
    y = (x[:, 0] > 0).long()
    clients = from_arrays(x, y, lambda: nn.Linear(20, 2), by=dirichlet(y, 10, alpha=0.5), test=0.2)
    names = run_page("docs/reference/algorithms.md")
    run(examples("python", ROOT / "docs" / "algorithms.md")[0], names)
    history = simulate(clients, algorithm=names["FedDyn"](alpha=0.1), rounds=10, train={"lr": 0.1})
    assert history.final["accuracy"] > 0.8
    assert names["Mean"](columns=2).columns == 2


@pytest.mark.usefixtures("folder")
def test_the_examples_of_the_references_run() -> None:
    dataset = Rows({"age": [40, 60] * 30, "dose": [1, 2] * 30, "ill": [0, 1] * 30, "hospital": [*"abc"] * 20})
    names = {"__name__": "examples", "dataset": dataset, "model": lambda: nn.Linear(2, 2)}
    run(example_with("from_huggingface", "python", SIMULATION_REFERENCE), names)
    run_page("docs/reference/flower.md")


@pytest.mark.usefixtures("folder")
def test_a_standard_data_set_trains_until_its_target() -> None:
    classes = np.arange(2000) % 10
    images = np.zeros((2000, 28, 28), np.uint8)
    images[np.arange(2000), classes] = 255  # each class has its own white row, so the target is soon reached
    np.savez("fashion_mnist.npz", x_train=images, y_train=classes, x_test=images[:100], y_test=classes[:100])

    printed = output_of(example_with("load_data(", "python", SIMULATION_REFERENCE))
    shown = example_with("reached its target", "text", SIMULATION_REFERENCE)
    assert matches(shown.text, printed, ANY_NUMBERS), printed
