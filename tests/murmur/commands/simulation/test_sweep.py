"""The processes of `murmur sweep`: what they import, and when they end."""

import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from ....protocol.system.pids import is_running
from ....waiting import wait_until

pytestmark = pytest.mark.release
PLANTED = Path(__file__).parents[2] / "planted.py"
# With -P, the current folder is not on the import path, as with the command `murmur`.
SWEEP = (sys.executable, "-P", "-m", "murmur", "sweep", "--set", "train.lr=[0.5]", "--rounds", "1", "--plain", "--json")
SLEEPING = """
import os, pathlib, time

def federation():
    pathlib.Path("written").write_text(str(os.getpid()))
    os.rename("written", "pid")
    time.sleep(120)
"""


@pytest.mark.parametrize("target", ["mine/task.py:federation", "mine.task:federation"])
def test_a_file_in_the_current_folder_does_not_replace_a_module(tmp_path: Path, target: str) -> None:
    (tmp_path / "random.py").write_text('"""A baseline that guesses."""\n')
    (tmp_path / "mine").mkdir()
    shutil.copy(PLANTED, tmp_path / "mine" / "task.py")

    command = [*SWEEP, target, "--set", 'metrics=["loss"]']
    sweep = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert sweep.returncode == 0, sweep.stdout + sweep.stderr
    assert [trial["reason"] for trial in json.loads(sweep.stdout)["trials"]] == [""]


def test_simulations_end_when_the_terminal_closes(tmp_path: Path) -> None:
    (tmp_path / "task.py").write_text(SLEEPING)
    command = ["env", "--default-signal=HUP", *SWEEP, "task.py:federation"]  # the tests may run under nohup
    with subprocess.Popen(command, cwd=tmp_path, start_new_session=True) as sweep:
        try:
            wait_until((tmp_path / "pid").exists, 60, "a simulation starts")
        finally:
            os.killpg(sweep.pid, signal.SIGHUP)

    simulation = int((tmp_path / "pid").read_text())
    assert simulation != sweep.pid
    wait_until(lambda: not is_running(simulation), 15, "the simulation ends")
