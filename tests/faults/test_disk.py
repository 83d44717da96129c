"""A disk fills up during a run: no data is lost, a message says what to do, and the run resumes later."""

import os
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from ..small_disk import small_disk
from .federation import Coordinator, Federation, check_exact, finish, recipe, wait_until

pytestmark = pytest.mark.slow

SIZE = "192m"  # 5 % of it, 9.6 MB, are reserved for the database, whose log may grow to 4 MB before a checkpoint


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    """tests/coordinator/core/test_cleanup.py simulates the same without root."""
    with small_disk(tmp_path / "disk", SIZE) as folder:
        yield folder


def fill(path: Path, leave: int) -> None:
    """Write a file until only this many bytes are free."""
    found = os.statvfs(path.parent)
    try:
        path.write_bytes(bytes(max(0, found.f_bavail * found.f_frsize - leave)))
    except OSError:  # the coordinator has taken some of the space meanwhile
        print("not a byte is free")


RESERVE, NOTHING = 8 << 20, 0  # bytes that are left free
ROOM = 40 << 20  # bytes that are free at the start: enough for the run, and quick to fill


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize(
    ("secure", "leave"),
    [
        pytest.param(False, RESERVE, id="plain, the reserve is touched"),
        pytest.param(True, NOTHING, id="masked, not a byte is free"),
        pytest.param(True, RESERVE, id="masked, the reserve is touched", marks=pytest.mark.release),
        pytest.param(False, NOTHING, id="plain, not a byte is free", marks=pytest.mark.release),
    ],
)
def test_a_run_waits_for_disk_space_and_resumes_by_itself(
    coordinator: Callable[..., Coordinator], federation: Federation, disk: Path, leave: int, secure: bool
):
    one, rounds = coordinator("disk/data"), 12  # more than can finish while the last room is being filled
    one.log_file = disk.parent / "disk.log"
    fill(disk / "ballast", ROOM)
    one.start()
    federation.open_doors(one)
    run = federation.start_run(one, recipe(rounds, secure=secure))
    wait_until(lambda: one.run(run).round >= 1, 60, "a round")
    fill(disk / "filler", leave)
    status, said = wait_until(lambda: (found := one.ready())[0] == 503 and found, 60, "not ready")
    assert status == 503 and any("disk" in trouble and "Free some space" in trouble for trouble in said["troubles"])
    if leave:
        view = wait_until(lambda: (v := one.run(run)).state == "paused" and v, 60, "the run is paused")
        assert "Free some space or move the files to a larger disk" in view.reason
        assert one.run(run).round < rounds
    (disk / "filler").unlink()
    wait_until(lambda: one.ready()[0] == 200, 60, "ready again")
    finish(one, run)
    check_exact(one, run, rounds, secure=secure)
    assert "Traceback" not in one.log, one.log
    assert one.end() == 0
