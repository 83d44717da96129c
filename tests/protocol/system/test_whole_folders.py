"""A folder is written completely or not at all, and a killed command can be repeated."""

import subprocess
import sys
from pathlib import Path

import pytest

from murmur.protocol.errors import OperatorError
from murmur.protocol.system.whole_folders import scratch_folder, whole_folder

KILLED_DOWNLOAD = """
import os, pathlib, sys
from murmur.protocol.system.whole_folders import scratch_folder, whole_folder

target = pathlib.Path(sys.argv[1])
with scratch_folder(target) as scratch, whole_folder(target) as content:
    (scratch / "download").touch()
    (content / "weights").touch()
    os._exit(9)
"""


def all_names(folder: Path) -> list[str]:
    return sorted(path.name for path in folder.rglob("*"))


@pytest.mark.parametrize("exists", [False, True])
def test_a_killed_download_can_be_repeated_and_then_leaves_nothing(tmp_path: Path, exists: bool):
    target = tmp_path / "model"
    if exists:
        target.mkdir()
    assert subprocess.run([sys.executable, "-c", KILLED_DOWNLOAD, target]).returncode == 9
    assert "download" in all_names(tmp_path) and not (target / "weights").exists()

    with scratch_folder(target) as scratch:
        (scratch / "download").write_text("all")
        with whole_folder(target) as content:  # this spares the scratch folder that is in use
            (content / "weights").write_text((scratch / "download").read_text())
    assert all_names(tmp_path) == ["model", "weights"] and (target / "weights").read_text() == "all"


def test_a_folder_with_other_files_is_refused(tmp_path: Path):
    (tmp_path / ".notes").touch()
    with pytest.raises(OperatorError, match="not empty"), whole_folder(tmp_path):
        pass
