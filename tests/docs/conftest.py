import sys
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

from .examples import ROOT, write_site


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The current folder, with the files that examples read: a task, its data, a model and images."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "tasks", raising=False)  # the simulation's tests have a module of this name
    write_site(tmp_path)
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    draw = np.random.default_rng(0)
    images, classes = draw.integers(0, 256, (5000, 28, 28), np.uint8), draw.integers(0, 10, 5000, np.uint8)
    np.savez("fashion_mnist.npz", x_train=images, y_train=classes, x_test=images[:500], y_test=classes[:500])
    yield tmp_path
    sys.modules.pop("tasks", None)
