"""The commands of the docs: those that end, and those that keep running."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

from ..command import murmur


def succeeds(command: list[str]) -> str:
    done = murmur(*command, answers="\n" * 50)  # Enter accepts each proposal
    assert done.code == 0, f"{command}: {done.out}{done.err}"
    return done.out


@contextmanager
def running(name: str, command: list[str]) -> Generator[None]:
    """A command that runs until the end of the block, as a process."""
    with Path(f"{name}.log").open("wb") as log:
        process = subprocess.Popen([sys.executable, "-m", "murmur", *command], stdout=log, stderr=log)
    try:
        yield
    finally:
        process.terminate()
        assert process.wait(60) == 0, Path(f"{name}.log").read_text()
