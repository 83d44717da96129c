"""A demo replaces only the files of an earlier demo that has ended."""

from pathlib import Path

import pytest

from murmur.commands.local.demo import MARKER_FILE
from murmur.coordinator.data_folder import lock_data_folder
from murmur.protocol.errors import OperatorError

from ....command import murmur


@pytest.fixture
def earlier_demo(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The folder of an earlier demo. A new demo ends before it starts any process."""

    def refuse_to_start(*_: object) -> None:
        raise OperatorError("not started")

    monkeypatch.setattr("murmur.commands.local.federation.local_federation", refuse_to_start)
    for name in (MARKER_FILE, "model.safetensors", "va/client.toml", "coordinator/murmur.db"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    return tmp_path


def test_files_that_the_user_has_added_stay(earlier_demo: Path):
    (earlier_demo / "task.py").touch()

    assert "not started" in murmur("demo", "--dir", earlier_demo).err
    assert {path.name for path in earlier_demo.iterdir()} == {MARKER_FILE, "task.py"}


def test_a_demo_that_is_running_stays(earlier_demo: Path):
    with lock_data_folder(earlier_demo / "coordinator"):
        done = murmur("demo", "--dir", earlier_demo)

    assert done.code == 1 and "a coordinator is running in" in done.err
    assert (earlier_demo / "coordinator" / "murmur.db").exists()
