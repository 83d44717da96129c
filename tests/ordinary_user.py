"""Runs a test as an ordinary user although the suite runs as root, whom permissions don't stop."""

import ctypes
import os
import stat
import subprocess
import sys
import traceback
import warnings
from collections.abc import Callable
from functools import cache
from pathlib import Path
from tempfile import mkdtemp

import pytest

from murmur.engine.machine import fork_server

NOBODY = 65534
CLONE_NEWNS = 0x20000
CHECKOUT = Path(__file__).parents[1]


@cache
def can_leave_root() -> bool:
    """Return whether this is root, with the right to mount, on a machine where others can use bubblewrap."""
    as_nobody = ["setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups"]
    trial = ["unshare", "--mount", *as_nobody, "bwrap", "--unshare-all", "--ro-bind", "/", "/", "true"]
    return os.geteuid() == 0 and subprocess.run(trial, capture_output=True).returncode == 0


def run_as_nobody(test: Callable[[], object], folder: Path) -> None:
    """Call the test in a forked process that owns only this folder, and fail with its error."""
    reader, writer = os.pipe()
    with warnings.catch_warnings(action="ignore"):  # about the threads of earlier tests
        pid = os.fork()
    if pid == 0:
        exit_code = 1
        try:
            _become_nobody(folder)
            fork_server._fork_server = None  # that of earlier tests would fork processes of root
            test()
            exit_code = 0
        except BaseException:
            os.write(writer, traceback.format_exc().encode()[-50_000:])  # fits into the pipe
        finally:
            os._exit(exit_code)

    os.close(writer)
    _, status = os.waitpid(pid, 0)
    with open(reader, "rb", buffering=0) as pipe:
        if status:
            pytest.fail(f"as an ordinary user:\n{pipe.read(50_000).decode(errors='replace')}", pytrace=False)


def _become_nobody(folder: Path) -> None:
    subprocess.run(["chown", "-hR", f"{NOBODY}:{NOBODY}", folder], check=True)
    assert ctypes.CDLL(None).unshare(CLONE_NEWNS) == 0
    _mount("--make-rprivate", "/")
    needed = {Path(path).resolve() for path in (folder, CHECKOUT, sys.prefix, sys.base_prefix)}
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
