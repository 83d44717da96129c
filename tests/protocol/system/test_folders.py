import errno
import os
from pathlib import Path

import pytest

from murmur.protocol.errors import OperatorError
from murmur.protocol.system import folders
from murmur.protocol.system.folders import require_shared_memory, require_writable


def refuse(monkeypatch: pytest.MonkeyPatch, number: int) -> None:
    """Let every new file fail, as for users without permission; root has it everywhere."""

    def fail(dir: Path) -> None:
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(folders, "TemporaryFile", fail)
    monkeypatch.setattr(os, "geteuid", lambda: 23456)


def test_a_folder_of_another_user_is_named_with_the_command_that_helps(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    require_writable(tmp_path / "new")
    refuse(monkeypatch, errno.EACCES)
    owner = tmp_path.stat().st_uid
    with pytest.raises(OperatorError) as caught:
        require_writable(tmp_path)
    assert f"it belongs to user {owner}, this process runs as user 23456" in caught.value.detail
    assert f"`sudo chown -R 23456 {tmp_path}`" in caught.value.detail


def test_the_owner_of_the_folder_above_is_never_changed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    refuse(monkeypatch, errno.EACCES)

    def fail(self: Path, **_: object) -> None:
        raise PermissionError(errno.EACCES, "Permission denied")

    monkeypatch.setattr(Path, "mkdir", fail)
    with pytest.raises(OperatorError, match=r"`sudo install -d -o 23456 -m 700 .*/new`") as caught:
        require_writable(tmp_path / "new")
    assert "chown" not in caught.value.detail


def test_a_volume_that_another_user_has_used_needs_the_same_command(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    def fail(self: Path, mode: str) -> None:
        raise PermissionError(errno.EACCES, "Permission denied")

    (tmp_path / "agent.lock").touch()
    with monkeypatch.context() as patched, pytest.raises(OperatorError, match="sudo chown -R"):
        patched.setattr(Path, "open", fail)
        require_writable(tmp_path)


def test_a_read_only_folder_needs_a_volume(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    refuse(monkeypatch, errno.EROFS)
    with pytest.raises(OperatorError, match=f"read-only\\. Mount a volume there, with `--volume murmur:{tmp_path}`"):
        require_writable(tmp_path)


def test_missing_shared_memory_is_named_with_the_option_that_gives_it(tmp_path: Path):
    require_shared_memory("for x", tmp_path)
    with pytest.raises(OperatorError, match=r"none is missing or read-only, for x: .*`--shm-size=2g`"):
        require_shared_memory("for x", tmp_path / "none")
