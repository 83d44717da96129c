"""A site gives up optional files before its disk is full. Then it waits for space, and says so."""

import errno
import os
import sqlite3
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from murmur.clients.agent import agent, availability, conversation, disk_space, training
from murmur.clients.agent.disk_space import is_disk_full
from murmur.clients.checks import status
from murmur.clients.site.record_file import RESERVE_FILE
from murmur.clients.trainer.trainer import TrainerFailed
from murmur.protocol.availability import Availability, Wait
from murmur.protocol.errors import StorageFull
from murmur.protocol.memory import SITE_RESERVE_BYTES
from murmur.protocol.reasons import Why

from ..conftest import Party
from ..coordinator_double import CoordinatorDouble
from ..running import Running, until
from ..scripted import A

FULL = Wait(code="disk")
NO_SPACE = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """The bytes that are `free` besides the reserve."""
    disk = SimpleNamespace(free=1 << 40)
    monkeypatch.setattr(disk_space, "free_bytes", lambda _: SITE_RESERVE_BYTES + disk.free)
    return disk


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[Running, CoordinatorDouble]]:
    for module, name in ((agent, "SWITCH_S"), (availability, "ASK_S"), (disk_space, "CHECK_S"), (training, "RETRY_S")):
        monkeypatch.setattr(module, name, 0.02)
    running = Running(tmp_path, ("alpha",), {"require_secure": False})
    yield running, CoordinatorDouble(tmp_path / "coordinator", running.identities, masked=False)
    running.stop()


def reported(coordinator: CoordinatorDouble) -> Availability:
    return coordinator.reports[-1] if coordinator.reports else Availability()


@pytest.mark.parametrize("lacks", ["its reserve", "the model", "the update"])
def test_a_round_waits_for_space_and_says_so(site, disk: SimpleNamespace, monkeypatch: pytest.MonkeyPatch, lacks: str):
    running, coordinator = site
    disk.free = -1 if lacks == "its reserve" else 0
    if lacks == "the update":
        monkeypatch.setattr(disk_space.DiskSpace, "wait_to_download", Mock())
    running.start(coordinator)

    expected = Availability(site=FULL if lacks == "its reserve" else None, runs={"run1": FULL})
    until(lambda: reported(coordinator) == expected, "the report")
    assert expected.why("run1").code is Why.SITE_DISK_FULL and not expected.takes_no_work
    assert not running.trainers["alpha"].jobs
    (finding,) = status._check_disk(running.homes["alpha"])
    assert finding.level == "red" and "are needed" in finding.said

    disk.free = 1 << 40
    until(lambda: coordinator.counted() and reported(coordinator) == Availability(), "the update")
    assert not [*status._check_disk(running.homes["alpha"])]


def test_a_job_whose_write_has_failed_is_repeated(site, monkeypatch: pytest.MonkeyPatch):
    running, coordinator = site
    trainer = running.trainers["alpha"]
    trainer.error = TrainerFailed(0, "OSError", f"OSError: {NO_SPACE}")
    running.start(coordinator)
    until(lambda: reported(coordinator).runs == {"run1": FULL}, "the report")

    trainer.error = None
    monkeypatch.setattr(disk_space, "RETRY_S", 0.0)
    until(coordinator.counted, "the update")
    assert len(trainer.jobs) == 2


def test_a_failed_write_of_the_agent_is_an_excuse(site, monkeypatch: pytest.MonkeyPatch):
    running, coordinator = site
    monkeypatch.setattr(conversation.Conversation, "_prepare_upload", Mock(side_effect=NO_SPACE))
    monkeypatch.setattr(conversation.Link, "fail", fail := Mock())
    running.start(coordinator)
    until(lambda: fail.called, "the failure")
    assert fail.call_args.args[1].why.code is Why.SITE_DISK_FULL
    assert reported(coordinator).runs == {"run1": FULL}


def test_optional_files_go_before_a_run_waits(party: Party, disk: SimpleNamespace):
    site = party.site("alpha")
    for run in ("counted", "open"):
        for round in range(1, 5):
            (state := site.settings.workdir / "state").write_text("ten bytes.")
            site.local_state.adopt(run, round, state)
    site.local_state.note_counted("counted", 4)
    used, unused = (A.model_copy(update={"model": digit * 64}) for digit in "12")
    for assignment in (used, unused):
        site.models.path(assignment).touch()

    def states() -> list[str]:
        return sorted(path.stem for path in site.settings.workdir.glob("own/*.safetensors"))

    with site.models.holding(used):
        site.disk.tend()
        assert len(states()) == 8 and len(site.models.hashes()) == 2
        disk.free = -15
        site.disk.tend()
        assert len(states()) == 6 and states()[0] == "counted.3" and site.models.hashes() == {used.model}
        disk.free = -1000
        site.disk.tend()
        assert states() == ["counted.4", "open.3", "open.4"]


def test_a_full_record_takes_the_space_of_its_reserve(party: Party):
    site = party.site("alpha")
    reserve = site.settings.directory / RESERVE_FILE
    assert reserve.exists()

    error = sqlite3.OperationalError("database or disk is full")
    error.sqlite_errorcode = sqlite3.SQLITE_FULL
    with pytest.raises(StorageFull) as full, site.record.file.write():
        raise error
    assert is_disk_full(full.value) and not reserve.exists()
    site.disk.tend()
    assert reserve.exists()


@pytest.mark.parametrize(
    "error",
    [
        StorageFull(Why.DISK_FULL(what="0 bytes are free")),
        TrainerFailed(0, "RuntimeError", "unable to write to file </torch_1_2>: No space left on device (28)"),
        FileNotFoundError(errno.ENOENT, "no such file"),
    ],
    ids=["the coordinator's", "shared memory", "another error"],
)
def test_other_errors_are_no_full_disk(error: Exception):
    assert not is_disk_full(error)
