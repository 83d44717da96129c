"""`murmur doctor`: findings about a machine, a coordinator and a client, with advice."""

import datetime as dt
import email.utils
import json
import shutil
import sqlite3
import time
from pathlib import Path

import httpx
import pytest

from murmur.commands.doctor.command import check_certificate, check_database, check_responds, check_schema
from murmur.commands.doctor.machine_report import check_disk, check_memory, network_file_system
from murmur.coordinator import tls
from murmur.coordinator.store import Store
from murmur.coordinator.store.sql.migrate import revisions

from ....command import murmur

ROOT = Path(__file__).parents[4]
DAY = dt.timedelta(days=1)


def test_little_memory_is_reported():
    (found,) = check_memory({"MemAvailable": 1 << 30, "MemTotal": 16 << 30})
    assert found.level == "yellow" and found.said == "1.1 of 17.2 GB free"
    assert [f.level for f in check_memory({"MemAvailable": 2 << 30, "MemTotal": 16 << 30})] == ["green"]
    assert not [*check_memory({})]


@pytest.mark.parametrize(("free", "level"), [((5 << 30) - 1, "yellow"), (5 << 30, "green")])
def test_a_disk_with_less_than_five_gib_is_reported(monkeypatch: pytest.MonkeyPatch, free: int, level: str):
    monkeypatch.setattr(shutil, "disk_usage", lambda place: shutil._ntuple_diskusage(1 << 40, 0, free))
    found = check_disk(Path("/srv"))
    assert (found.level, found.said) == (level, "5.4 GB free at /srv") and bool(found.todo) == (level == "yellow")


@pytest.mark.parametrize(
    ("body", "behind_s", "told"),
    [
        ({"status": "ready", "troubles": []}, 0, [("coordinator", "green", "is ready")]),
        (
            {"status": "not ready", "troubles": ["no room", "rounds have stalled for 20 s"]},
            0,
            [("coordinator", "red", "no room; rounds have stalled for 20 s")],
        ),
        (
            {"status": "ready", "troubles": []},
            60,
            [("coordinator", "green", "is ready"), ("clock", "yellow", "s different from the coordinator")],
        ),
    ],
)
def test_a_coordinators_answer_and_clock_difference_are_reported(
    monkeypatch: pytest.MonkeyPatch, body: dict[str, object], behind_s: int, told: list[tuple[str, str, str]]
):
    asked = list[str]()

    def get(url: str, **_: object) -> httpx.Response:
        asked.append(url)
        date = email.utils.formatdate(time.time() - behind_s, usegmt=True)
        return httpx.Response(503 if body["troubles"] else 200, json=body, headers={"date": date})

    monkeypatch.setattr(httpx, "get", get)
    found = [*check_responds("http://127.0.0.1:8443", "")]
    assert asked == ["http://127.0.0.1:8443/healthz/ready"]
    for finding, (subject, level, words) in zip(found, told, strict=True):
        assert (finding.subject, finding.level) == (subject, level) and words in finding.said


MOUNTS = """/dev/sda1 / ext4 rw 0 0
fileserver:/export /srv/shared nfs4 rw 0 0
/dev/sdb1 /srv/shared/local xfs rw 0 0
"""


def test_a_network_file_system_is_known_by_the_innermost_mount():
    assert network_file_system(Path("/srv/shared/murmur-data"), MOUNTS) == "nfs4"
    assert network_file_system(Path("/srv/shared/local/data"), MOUNTS) == ""
    assert network_file_system(Path("/home"), MOUNTS) == ""


def test_a_database_of_this_release_of_an_older_and_of_a_newer_one(tmp_path: Path):
    path = tmp_path / "murmur.db"
    Store(f"sqlite:///{path}", clock=lambda: 0.0).close()
    (found,) = check_database(f"sqlite:///{path}")
    assert found.level == "green" and revisions()[0] in found.said
    older = min(revisions()[1] - {revisions()[0]})
    assert check_schema(older).level == "yellow" and "migrates" in check_schema(older).todo
    assert check_schema("9999").level == "red"
    before = path.read_bytes()
    [*check_database(f"sqlite:///{path}")]
    assert path.read_bytes() == before
    with pytest.raises(sqlite3.OperationalError):
        [*check_database(f"sqlite:///{tmp_path / 'none.db'}")]
    assert not (tmp_path / "none.db").exists()


def test_an_old_sqlite_is_a_finding(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    Store(f"sqlite:///{tmp_path / 'murmur.db'}", clock=lambda: 0.0).close()
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 34, 1))
    old, schema = check_database(f"sqlite:///{tmp_path / 'murmur.db'}")
    assert (old.level, schema.level) == ("red", "green") and "3.37 or newer is needed" in old.said


def test_a_file_that_is_not_a_database_is_a_finding_and_no_traceback(tmp_path: Path):
    (tmp_path / "murmur.db").write_bytes(b"not a database" * 100)
    (tmp_path / "operator.json").write_text(json.dumps({"url": "http://127.0.0.1:9", "token": "x"}))
    done = murmur("doctor", "--data", tmp_path, "--json")
    told = {f["subject"]: f for f in json.loads(done.out)["findings"] if f["level"] == "red"}
    assert done.code == 1 and told.keys() == {"database", "coordinator"}
    assert "not a database" in told["database"]["said"] and "does not answer" in told["coordinator"]["said"]


def test_a_certificate_is_reported_before_it_expires(tmp_path: Path):
    now = dt.datetime.now(dt.UTC)
    fresh = tls.ensure(tmp_path / "fresh", ("localhost",), now=now)
    assert check_certificate(fresh.chain, self_issued=True).level == "green"
    soon = tls.ensure(tmp_path / "soon", ("localhost",), now=now - (tls.SERVER_DAYS - 10) * DAY)
    assert check_certificate(soon.chain, self_issued=True).level == "yellow"
    over = tls.ensure(tmp_path / "over", ("localhost",), now=now - (tls.SERVER_DAYS + 1) * DAY)
    found = check_certificate(over.chain, self_issued=False)
    assert (found.level, found.todo) == ("red", "renew it and restart the coordinator")
    assert "it renews the certificate" in check_certificate(over.chain, self_issued=True).todo


def test_a_folder_without_anything_says_how_to_begin(tmp_path: Path):
    done = murmur("doctor", "--data", tmp_path, "--dir", tmp_path, "--json")
    todo = [f["todo"] for f in json.loads(done.out)["findings"] if f["level"] == "red"]
    assert done.code == 1
    assert todo == [
        f"start one: murmur coordinator serve --data {tmp_path}",
        f"enroll it: murmur client enroll INVITATION --name NAME --dir {tmp_path}",
    ]


def test_a_database_of_an_older_release_is_upgraded_without_a_start(tmp_path: Path):
    path = tmp_path / "murmur.db"
    Store(f"sqlite:///{path}", clock=lambda: 0.0).close()
    migrate, head = ("coordinator", "migrate", "--data", tmp_path), revisions()[0]
    assert murmur(*migrate).out == f"database schema: {head}, unchanged\n"
    path.unlink()
    old = sqlite3.connect(path)
    old.executescript((ROOT / "tests" / "fixtures" / "release-0.1.0" / "murmur.sql").read_text())
    old.close()
    assert [f.level for f in check_database(f"sqlite:///{path}")] == ["yellow", "yellow"]  # for the journal, too
    assert f"database schema: {head}, before it was " in murmur(*migrate).out
    assert [f.level for f in check_database(f"sqlite:///{path}")] == ["green"]
    assert murmur(*migrate[:-1], tmp_path / "none").code == 1
