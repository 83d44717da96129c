"""A real file system that is easily full, for tests that run as root."""

import os
import shutil
import subprocess
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

import pytest


@contextmanager
def small_disk(folder: Path, size: str) -> Generator[Path]:
    """The folder, made and with a tmpfs of `size` ("4m") mounted; skips the test if that is not allowed."""
    folder.mkdir()
    if os.geteuid() != 0 or not (mount := shutil.which("mount")):
        pytest.skip("needs root and the command mount")
    if subprocess.run([mount, "-t", "tmpfs", "-o", f"size={size}", "tmpfs", folder]).returncode:
        pytest.skip("this machine allows no tmpfs mounts")
    try:
        yield folder
    finally:
        subprocess.run(["umount", "-l", folder], check=True)
