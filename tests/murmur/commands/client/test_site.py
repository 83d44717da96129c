"""Commands about an organization's own client: `murmur client policy | status | service`."""

import fcntl
import json
import os
import shutil
import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest

from murmur.clients.agent.process import agent_pid
from murmur.clients.agent.work_folders import WorkStore
from murmur.clients.checks import status
from murmur.clients.identity import create_identity, load_identity
from murmur.clients.settings import load_settings
from murmur.clients.site import systemd
from murmur.clients.site.record import Record
from murmur.commands.client import consent
from murmur.engine.task.check_result import Report, green, yellow
from murmur.protocol.messages import Progress

from ....clients.scripted import A
from ....command import murmur


@pytest.fixture
def client(tmp_path: Path) -> Path:
    (tmp_path / "client.toml").write_text(
        'name = "clinic"\ncoordinator = "http://127.0.0.1:9"\n[policy]\nmin_clients = 5\n'
        '[tasks.xray]\nreference = "xray.py:XRay"\n'
    )
    create_identity(tmp_path / "identity.pem")
    return tmp_path


def test_the_policy_is_shown_whole_with_what_was_set_here(client: Path):
    assert json.loads(murmur("client", "policy", "--dir", client, "--json").out)["min_clients"] == 5
    rows = murmur("client", "policy", "--dir", client).out.splitlines()
    assert next(r for r in rows if r.startswith("min_clients")).split()[1:3] == ["5", "Minimum"]
    assert next(r for r in rows if r.startswith("min_degree")).split()[1:3] == ["2", "default"]
    assert next(r for r in rows if r.startswith("algorithms")).split()[1] == "*"


def test_the_agent_of_a_folder_is_found_by_its_lock(client: Path):
    assert agent_pid(client) is None
    with (client / "agent.lock").open("w") as lock:
        assert agent_pid(client) is None
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert agent_pid(client) == os.getpid()
    assert agent_pid(client) is None


def test_the_status_says_what_is_missing_and_what_to_do(client: Path):
    done = murmur("client", "status", "--dir", client, "--json")
    told = {f["subject"]: f for f in json.loads(done.out)["findings"]}
    assert done.code == 1 and told["coordinator"]["level"] == "red"
    assert told["tasks"]["said"] == f"xray ({client / 'xray.py'}:XRay)"
    assert told["agent"]["todo"] == f"murmur client join --dir {client}"
    assert murmur("client", "status", "--dir", client / "none").code == 1


@pytest.mark.parametrize("missing", ["agent", "coordinator", "stopped", ""])
def test_a_status_is_exit_code_one_unless_the_client_takes_part(
    client: Path, monkeypatch: pytest.MonkeyPatch, missing: str
):
    def reached(_: object, report: Report, *, bandwidth: bool) -> None:
        pending = yellow("coordinator", "it has not approved this client yet", "wait")
        report.add(pending if missing == "coordinator" else green("coordinator", "it answers"))

    monkeypatch.setattr(status, "check_connection", reached)
    monkeypatch.setattr(status, "agent_pid", lambda _: None if missing == "agent" else 1)
    if missing == "stopped":
        murmur("client", "stop", "--dir", client)
    assert murmur("client", "status", "--dir", client).code == (1 if missing else 0)


def test_the_service_runs_the_agent_of_its_folder_and_systemd_takes_it(client: Path):
    done = murmur("client", "service", "--dir", client, "--user", "root", "--data", "/srv/patients")
    lines = done.out.splitlines()
    assert f"ReadWritePaths={client}" in lines and "ReadOnlyPaths=-/srv/patients" in lines and "User=root" in lines
    assert next(x for x in lines if x.startswith("ExecStart=")).endswith(f"client join --dir {client}")
    assert f"Environment=TRITON_CACHE_DIR={client}/.cache/triton" in lines  # the only folder that it can write to
    if shutil.which("systemd-analyze"):
        unit = client / "murmur-agent.service"
        unit.write_text(done.out)
        checked = subprocess.run(["systemd-analyze", "verify", str(unit)], capture_output=True, text=True, timeout=60)
        assert not [line for line in checked.stderr.splitlines() if "murmur-agent" in line], checked.stderr
    assert "a special meaning for systemd" in murmur("client", "service", "--dir", client, "--data", '/a"b').err


def test_the_service_can_use_the_folders_of_its_settings_and_a_gpu(client: Path):
    settings = client / "client.toml"
    settings.write_text(f'workdir = "/scratch/work"\n{settings.read_text()}options = {{data = "/home/ada/x.csv"}}\n')
    lines = murmur("client", "service", "--dir", client).out.splitlines()
    assert "ReadWritePaths=/scratch/work" in lines and "ProtectHome=read-only" in lines
    assert [line for line in lines if line.startswith("ExecStartPre=")] == [
        "ExecStartPre=-+/usr/bin/nvidia-modprobe -u -c 0",
        "ExecStartPre=-+/sbin/runuser -u murmur-agent -- mkdir -p /scratch/work",
    ]


def test_the_service_shares_temporary_folders_only_if_it_needs_one(client: Path, monkeypatch):
    monkeypatch.setattr(systemd, "TEMPORARY_FOLDERS", (Path("/var/tmp"),))  # the test itself may be in /tmp
    assert "PrivateTmp=yes" in murmur("client", "service", "--dir", client).out

    settings = client / "client.toml"
    settings.write_text(settings.read_text() + 'options = {data = "/var/tmp/export"}\n')
    lines = murmur("client", "service", "--dir", client).out.splitlines()
    assert "PrivateTmp=no" in lines and "ReadWritePaths=/var/tmp" in lines


def test_a_service_quotes_paths_with_spaces_and_percent_signs(client: Path, tmp_path: Path):
    folder = tmp_path / "site A 5%"
    shutil.copytree(client, folder)
    done = murmur("client", "service", "--dir", folder, "--user", "root", "--data", "/srv/a b")
    lines, quoted = done.out.splitlines(), f'"{tmp_path}/site A 5%%"'
    assert f"WorkingDirectory={tmp_path}/site A 5%%" in lines  # systemd takes quotes there as a part of the name
    assert f"ReadWritePaths={quoted}" in lines and 'ReadOnlyPaths="-/srv/a b"' in lines
    assert next(x for x in lines if x.startswith("ExecStart=")).endswith(f"client join --dir {quoted}")
    if shutil.which("systemd-analyze"):
        unit = tmp_path / "murmur-agent.service"
        unit.write_text(done.out)
        checked = subprocess.run(["systemd-analyze", "verify", str(unit)], capture_output=True, text=True, timeout=60)
        assert not [line for line in checked.stderr.splitlines() if "murmur-agent" in line], checked.stderr


def test_a_receipt_in_a_file_is_reported_as_json(client: Path, tmp_path: Path):
    to = tmp_path / "receipt.json"
    told = json.loads(murmur("client", "receipt", "--dir", client, "--out", to, "--json").out)
    assert told == {"file": str(to), "bytes": to.stat().st_size}


@pytest.mark.release
def test_a_stop_is_reported_in_the_status_until_it_is_resumed(client: Path):
    assert "murmur client resume" in murmur("client", "stop", "--dir", client).out
    told = {f["subject"]: f for f in json.loads(murmur("client", "status", "--dir", client, "--json").out)["findings"]}
    assert told["stopped"]["said"].endswith("by murmur client stop")
    assert murmur("client", "resume", "--dir", client).code == 0
    assert "stopped" not in murmur("client", "status", "--dir", client).out


def test_a_run_that_waits_is_named_in_the_status_and_answered(client: Path):
    assert murmur("client", "approve", "heart", "--dir", client).err.startswith("error: no run 'heart' waits for")
    record = Record(client / "record.sqlite")
    record.consent(A)
    assert f"murmur client approve r --dir {client}" in " ".join(
        murmur("client", "status", "--dir", client).out.split()
    )
    assert murmur("client", "approve", "r", "--dir", client).code == 0 and record.consent(A) == "approved"
    assert murmur("client", "deny", "r", "--dir", client).code == 0 and record.consent(A) == "denied"
    record.close()


def test_approve_waits_for_the_request_for_more_rounds(client: Path, monkeypatch: pytest.MonkeyPatch):
    settings = client / "client.toml"
    settings.write_text(settings.read_text().replace("[policy]", "[policy]\nask = true"))
    record, more = Record(client / "record.sqlite"), A.model_copy(update={"rounds": 20, "id": "r.11.2.alpha"})
    record.request(A.model_copy(update={"rounds": 10}))
    assert "r is approved" in murmur("client", "approve", "r", "--dir", client).out
    assert "no new request has arrived" in murmur("client", "approve", "r", "--dir", client).out
    monkeypatch.setattr("murmur.clients.agent.process.agent_pid", lambda _: 4711)
    monkeypatch.setattr(consent, "time", SimpleNamespace(monotonic=lambda: 0, sleep=lambda _: record.request(more)))
    assert "r is approved" in murmur("client", "approve", "r", "--dir", client).out
    assert record.request(more) == "approved"
    record.close()


def test_a_receipt_is_written_and_checked(client: Path, tmp_path: Path):
    path = tmp_path / "receipt.json"
    assert murmur("client", "receipt", "--dir", client, "--out", path).code == 0
    key = load_identity(client / "identity.pem").fingerprint
    facts = json.loads(murmur("client", "receipt", "--verify", path, "--key", key, "--json").out)
    assert facts["client"] == "clinic" and facts["fingerprint"] == key and facts["messages"] == 0
    assert "not with 0000" in murmur("client", "receipt", "--verify", path, "--key", "0000").err
    path.write_bytes(path.read_bytes().replace(b"clinic", b"klinik"))
    assert "signature is wrong" in murmur("client", "receipt", "--verify", path).err


@pytest.mark.parametrize(
    ("progress", "text"),
    [
        (Progress(phase="uploading", bytes=10_000_000), "uploading, 10.0 MB"),
        (Progress(phase="training", step=90, steps=1000), "training, 9 %"),
    ],
)
def test_the_status_shows_current_work_and_transfers_nothing(
    client: Path, monkeypatch: pytest.MonkeyPatch, progress: Progress, text: str
):
    settings = load_settings(client)
    settings.workdir.mkdir()
    work = WorkStore(settings.workdir, resume=True).create(A, "digest")
    work.note_progress(A, progress)
    monkeypatch.setattr(status, "agent_pid", lambda directory: 4711)
    asked = dict[str, object]()
    monkeypatch.setattr(status, "check_connection", lambda settings, report, **how: asked.update(how))
    shown = " ".join(murmur("client", "status", "--dir", client).out.split())
    assert f"run {A.run}, round {A.round}: {text}" in shown
    assert asked == {"bandwidth": False}
