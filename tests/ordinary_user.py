"""Runs a test as an ordinary user although the suite runs as root, whom permissions don't stop."""

import ctypes
import os
import stat
import subprocess
import sys
from functools import cache
from pathlib import Path
from tempfile import TemporaryFile, mkdtemp

import pytest

NOBODY = 65534
CLONE_NEWNS = 0x20000
CHECKOUT = Path(__file__).parents[1]


@cache
def can_leave_root() -> bool:
    """Return whether this is root, with the right to mount, on a machine where others can use bubblewrap."""
    as_nobody = ["setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups"]
    trial = ["unshare", "--mount", *as_nobody, "bwrap", "--unshare-all", "--ro-bind", "/", "/", "true"]
    return os.geteuid() == 0 and subprocess.run(trial, capture_output=True).returncode == 0


def run_as_nobody(test: pytest.Function, folder: Path) -> None:
    """Run the test in a new pytest that owns only this folder, and fail with its output.

    A fork would be faster, but isn't safe after earlier tests have started threads in native libraries.
    """
    options = ["-q", "-p", "no:cacheprovider", f"--basetemp={folder / 't'}", "--sets=quick,slow,release"]
    if test.config.getoption("gpu"):
        options.append("--gpu")
    command = [sys.executable, "-P", __file__, folder, *options, f"{CHECKOUT}/{test.nodeid}"]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}

    with TemporaryFile("w+", errors="replace") as log:  # a pipe would wait for processes that the test leaves behind
        done = subprocess.run(command, env=environment, stdout=log, stderr=log)
        log.seek(0)
        output = log.read()
    if done.returncode or "1 passed" not in output:
        pytest.fail(f"as an ordinary user, with exit code {done.returncode}:\n{output}", pytrace=False)


def _become_nobody(folder: Path) -> None:
    subprocess.run(["chown", "-hR", f"{NOBODY}:{NOBODY}", folder], check=True)
    assert ctypes.CDLL(None).unshare(CLONE_NEWNS) == 0
    _mount("--make-rprivate", "/")
    paths = [Path(path) for path in (folder, CHECKOUT, sys.prefix, sys.base_prefix)]
    needed = {*paths, *(path.resolve() for path in paths)}  # Python's folder may be a link in a closed one
    _open_the_way(sorted(needed), scratch=folder)

    os.setgroups([])
    os.setgid(NOBODY)
    os.setuid(NOBODY)
    os.chdir(folder)
    os.environ |= {"HOME": str(folder), "USER": "nobody", "LOGNAME": "nobody"}


def _open_the_way(needed: list[Path], scratch: Path) -> None:
    """For this process only, replace each closed folder above the paths, such as /root, by one with just them."""
    for parent in sorted({parent for path in needed for parent in path.parents}):
        if parent.stat().st_mode & stat.S_IXOTH:
            continue
        replacement = Path(mkdtemp(dir=scratch))
        _mount("-t", "tmpfs", "-o", "mode=755", "tmpfs", replacement)
        for path in needed:
            if path.is_relative_to(parent):
                _mount("--bind", "-o", "X-mount.mkdir", path, replacement / path.relative_to(parent))
        _mount("--move", replacement, parent)
        replacement.rmdir()


def _mount(*arguments: str | Path) -> None:
    subprocess.run(["mount", "--no-mtab", *arguments], check=True)


if __name__ == "__main__":
    _become_nobody(Path(sys.argv[1]))
    sys.exit(pytest.main(sys.argv[2:]))
