"""An agent downloads a model's change if it can use one, and otherwise the whole model."""

import hashlib
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from murmur.clients.agent.model_cache import ModelCache
from murmur.protocol.changes import record_of_step
from murmur.protocol.errors import NotAllowed, NotFound, TooLate
from murmur.protocol.messages import ModelChange
from murmur.protocol.tensors import Layout, TensorSpec, write_file

from ..scripted import A


class Coordinator:
    """Two versions and their change, with a record of what is downloaded."""

    def __init__(self, folder: Path) -> None:
        layout = Layout((TensorSpec("w", "F32", (4000,)),))
        old = np.random.default_rng(0).random(4000, np.float32)
        write_file(folder / "old", {"w": old}, layout)
        write_file(folder / "new", {"w": old + np.float32(0.5)}, layout)
        (folder / "change").write_bytes(record_of_step(len(layout.header()), np.full(4000, 0.5, np.float32), 0.25))

        self.files = {name: (folder / name).read_bytes() for name in ("old", "new", "change")}
        self.sha256 = {name: hashlib.sha256(content).hexdigest() for name, content in self.files.items()}
        self.downloads: list[str] = []
        self.refusal: Exception | None = None

        change = ModelChange(base=self.sha256["old"], sha256=self.sha256["change"], size=len(self.files["change"]))
        first = {"model": self.sha256["old"], "model_bytes": len(self.files["old"])}
        self.first = A.model_copy(update=first)
        self.second = self.first.model_copy(update={"model": self.sha256["new"], "model_change": change})

    def download(self, sha256: str, path: Path, **_: Any) -> None:
        (name,) = (name for name, digest in self.sha256.items() if digest == sha256)
        self.downloads.append(name)
        if name == "change" and self.refusal:
            path.with_name(f"{path.name}.part").touch()
            raise self.refusal
        path.write_bytes(self.files[name])


@pytest.mark.parametrize(
    ("case", "downloads"),
    [
        ("usual", ["change"]),
        ("the previous version is gone", ["new"]),
        ("the previous version is damaged", ["change", "new"]),
        ("a restore has lost the change", ["change", "new"]),
        ("the change is not for this site", ["change", "new"]),
    ],
)
def test_the_model_is_right_in_any_case(case: str, downloads: list[str], tmp_path: Path) -> None:
    coordinator = Coordinator(tmp_path)
    cache = ModelCache(tmp_path / "cache")
    previous = cache.fetch(coordinator.first, coordinator)
    previous.with_name(f".{previous.name}.77.tmp").touch()  # of an agent that was killed
    if "gone" in case:
        previous.unlink()
    elif "damaged" in case:
        previous.write_bytes(coordinator.files["old"][:-4] + bytes(4))
    elif "restore" in case:
        coordinator.refusal = NotFound("no blob")
    elif "not for" in case:
        coordinator.refusal = NotAllowed("this file is not a model of your rounds")

    assert cache.fetch(coordinator.second, coordinator).read_bytes() == coordinator.files["new"]
    assert coordinator.downloads == ["old", *downloads]
    assert {path.suffix for path in (tmp_path / "cache").iterdir()} == {".safetensors"}


def test_a_cancelled_download_of_a_change_starts_no_other(tmp_path: Path) -> None:
    coordinator = Coordinator(tmp_path)
    cache = ModelCache(tmp_path / "cache")
    cache.fetch(coordinator.first, coordinator)
    coordinator.refusal = TooLate("the round has ended")
    with pytest.raises(TooLate):
        cache.fetch(coordinator.second, coordinator)
    assert coordinator.downloads == ["old", "change"]


@pytest.mark.parametrize("is_shared", [False, True])
def test_a_runs_previous_model_goes_unless_another_run_has_it(is_shared: bool, tmp_path: Path) -> None:
    coordinator = Coordinator(tmp_path)
    cache = ModelCache(tmp_path / "cache")
    cache.fetch(coordinator.first, coordinator)
    if is_shared:
        cache.fetch(coordinator.first.model_copy(update={"run": "other"}), coordinator)
    cache.fetch(coordinator.second, coordinator)
    assert cache.path(coordinator.first).exists() == is_shared

    cache.forget(coordinator.first.run, cache.hashes())
    assert cache.hashes() == ({coordinator.first.model} if is_shared else set())
