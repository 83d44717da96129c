"""Forked children: what they get at their start, and when they end."""

import subprocess
import sys
from pathlib import Path

import pytest

from ...waiting import wait_until
from .pids import is_running

# The parent is a new interpreter, because the tests' process has threads.
PARENT = """
import atexit, os, signal, sys, time
from pathlib import Path
from murmur.protocol.errors import OperatorError
from murmur.protocol.system.children import Children
from murmur.protocol.system.forks import ForkedChild

children = Children(Path())

def start(main, *descriptors):
    child = ForkedChild(main)
    os.environ["SET_AFTER_THE_FORK"] = "yes"
    with children.open_log("child") as log:
        child.start(log, *descriptors)
    return child
"""


def run_parent(code: str, folder: Path) -> str:
    return subprocess.run(
        [sys.executable, "-c", PARENT + code], cwd=folder, stdout=subprocess.PIPE, text=True, timeout=60
    ).stdout


def test_a_child_gets_its_log_variables_and_descriptors_and_runs_only_its_own_exit_handlers(tmp_path: Path):
    code = """
def main(output):
    atexit.register(print, "the child's handler")
    print(os.environ["SET_AFTER_THE_FORK"], os.getsid(0) == os.getpid())
    os.write(output, b"written\\n")
    return 3

atexit.register(print, "the parent's handler")
print(start(main, 1).wait(30))
"""
    assert run_parent(code, tmp_path) == "written\n3\nthe parent's handler\n"
    assert (tmp_path / "child.log").read_text() == "yes True\nthe child's handler\n"


@pytest.mark.parametrize(
    ("error", "last_line"), [("OperatorError('no port')", "error: no port"), ("KeyError(1)", "KeyError: 1")]
)
def test_an_error_ends_the_child_and_is_the_last_line_of_its_log(error: str, last_line: str, tmp_path: Path):
    assert run_parent(f"def main(): raise {error}\nprint(start(main).wait(30))", tmp_path) == "1\n"
    assert (tmp_path / "child.log").read_text().splitlines()[-1] == last_line


def test_the_end_of_the_block_ends_a_child_that_was_never_started(tmp_path: Path):
    code = "with children:\n    children.add(child := ForkedChild(print))\nprint(child.poll() is not None)"
    assert run_parent(code, tmp_path) == "True\n"


def test_children_end_with_a_killed_parent_although_a_later_fork_lives(tmp_path: Path):
    code = """
started = start(lambda: time.sleep(60))
waiting = ForkedChild(print)
if os.fork() == 0:  # like a fork server, which ends only after the children
    os.close(1)
    while Path("running").exists():
        time.sleep(0.05)
    os._exit(0)
print(started.pid, waiting.pid, flush=True)
os.kill(os.getpid(), signal.SIGKILL)
"""
    (tmp_path / "running").touch()
    try:
        started, waiting = map(int, run_parent(code, tmp_path).split())
        wait_until(lambda: not is_running(started) and not is_running(waiting), 5, "both children end")
    finally:
        (tmp_path / "running").unlink()
