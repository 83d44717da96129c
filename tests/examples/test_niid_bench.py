"""The example that repeats NIID-Bench, on made-up images."""

import json
from pathlib import Path

import numpy as np
import pytest

from ..command import murmur
from ..docs.examples import ROOT, examples

pytestmark = pytest.mark.slow

EXAMPLE = ROOT / "examples" / "niid_bench"


@pytest.fixture
def images(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    draw = np.random.default_rng(0)
    pixels, classes = draw.integers(0, 256, (1000, 28, 28), np.uint8), draw.integers(0, 10, 1000, np.uint8)
    np.savez("fashion_mnist.npz", x_train=pixels, y_train=classes, x_test=pixels[:50], y_test=classes[:50])


def test_it_has_at_most_ten_lines() -> None:
    lines = [line for path in EXAMPLE.glob("*.py") for line in path.read_text().splitlines() if line.strip()]
    assert len(lines) <= 10


@pytest.mark.release
@pytest.mark.usefixtures("images")
def test_the_readmes_command_runs_all_four_algorithms() -> None:
    (command,) = examples("sh", EXAMPLE / "README.md")[0].commands()
    done = murmur(*command[1:], "--rounds", "1", "--seeds", "1", "--set", "train.epochs=1", "--jobs", "1", "--json")
    assert done.code == 0
    assert [row["finished"] for row in json.loads(done.out)["algorithms"]] == [1, 1, 1, 1]
