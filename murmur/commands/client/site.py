"""An organization's view of its own client: policy, status, and a systemd service."""

from __future__ import annotations

import shlex
import shutil
import sys
from dataclasses import asdict
from pathlib import Path
from typing import Any

from murmur.clients.agent.work_folders import current_work
from murmur.clients.checks.check_result import CheckResult, Report, green, red, yellow
from murmur.clients.checks.connection_check import reach
from murmur.clients.identity import load_identity
from murmur.clients.settings import FILE, Settings, SitePolicy, load_settings
from murmur.clients.site.record import FILE as RECORD
from murmur.clients.site.record import Record
from murmur.clients.site.run_requests import request_in_words
from murmur.clients.site.stop_switch import FILE as STOPPED
from murmur.clients.site.stop_switch import Switch
from murmur.clients.site.study_assessment import assessment
from murmur.commands.client.check_report import show_finding
from murmur.output import FAILED, out, plain, print_json, print_table
from murmur.protocol.errors import OperatorError

UNIT = """[Unit]
Description=Murmur agent
After=network-online.target
Wants=network-online.target
StartLimitIntervalSec=0

[Service]
WorkingDirectory={folder}
ExecStart={command} client join --dir {argument}
User={user}
UMask=0077
ReadWritePaths={directory}{data}
Restart=always
RestartSec=5
KillMode=mixed
TimeoutStopSec=30
LimitNOFILE=65536
NoNewPrivileges=yes
ProtectSystem=strict
ProtectHome={home}
PrivateTmp=yes
ProtectKernelTunables=yes
ProtectControlGroups=yes
RestrictSUIDSGID=yes
CapabilityBoundingSet=

[Install]
WantedBy=multi-user.target
"""


def show_policy(directory: Path, *, as_json: bool) -> None:
    """Each setting of the policy with its meaning and whether it was set here, then what its studies disclose."""
    policy = (settings := load_settings(directory)).policy
    if as_json:
        return print_json(policy.model_dump(mode="json"))
    rows = [
        (name, _value(getattr(policy, name)), "" if name in policy.model_fields_set else "default", field.description)
        for name, field in SitePolicy.model_fields.items()
    ]
    print_table(f"Policy of {directory / FILE}", ("setting", "value", "", "meaning"), rows)
    for heading, text in assessment(settings):
        out.print(f"\n[bold]{plain(heading)}[/]\n{plain(text)}", soft_wrap=True)


def _value(value: Any) -> str:
    if isinstance(value, dict):
        return ", ".join(sorted(value)) or "none"
    return str(value).lower() if isinstance(value, bool) else str(value)


def show_status(directory: Path, *, as_json: bool) -> int:
    """Print this client's status line by line; returns 1 if it can't take part."""
    settings = load_settings(directory)
    report = Report((lambda finding: None) if as_json else show_finding)
    report.add(*local(settings))
    reach(settings, report, bandwidth=False)  # a transfer would slow down a current upload
    if as_json:
        print_json(report.to_json() | {"client": settings.name, "findings": [asdict(f) for f in report.findings]})
    idle = any(f.subject in ("agent", "coordinator", "stopped") and f.level != "green" for f in report.findings)
    return FAILED if idle or not report.ok else 0


def _progress(now: dict[str, Any]) -> str:
    """A line such as "run heart-1a2b, round 3: uploading, 10.0 MB"."""
    steps = f", step {now['step']} of {now['steps']}" if now["steps"] else ""
    sent = f", {now['bytes'] / 1e6:,.1f} MB" if now["bytes"] else ""
    return f"run {now['run']}, round {now['round']}: {now['phase']}{steps}{sent}"


def local(settings: Settings) -> list[CheckResult]:
    """The client's status as far as it is known without the coordinator."""
    identity = load_identity(settings.key_file)
    here = ("--dir", str(settings.directory))
    found = [green("client", f"{settings.name}, key {identity.fingerprint}")]
    if pid := running(settings.directory):
        found.append(green("agent", f"running, process {pid}"))
        found += [green("work", _progress(now)) for now in current_work(settings.workdir)]
    else:
        found.append(yellow("agent", "not running", shlex.join(("murmur", "client", "join", *here))))
    if stopped := Switch(settings.directory).stopped():
        said = f"since {stopped.at}, by {stopped.by}" if stopped.at else f"stopped by the file {STOPPED}"
        found.append(yellow("stopped", said, shlex.join(("murmur", "client", "resume", *here))))
    for run, request in waiting(settings).items():
        text = "\n".join((f"run {run} waits for approval", *(f"{label}: {answer}" for label, answer in request)))
        found.append(yellow("consent", text, shlex.join(("murmur", "client", "approve", run, *here))))
    if not settings.tasks:
        todo = shlex.join(("murmur", "client", "task", "add", "NAME=file.py:Class", *here))
        return [*found, red("tasks", "none installed, so no run can use this site", todo)]
    return [*found, green("tasks", ", ".join(f"{name} ({e.reference})" for name, e in sorted(settings.tasks.items())))]


def waiting(settings: Settings) -> dict[str, list[tuple[str, str]]]:
    """Runs that wait for this site's approval, with their requests in words."""
    record = Record(settings.directory / RECORD)
    try:
        asked = {c.run: record.assignments(c.run)[-1:] for c in record.consents() if c.state == "waiting"}
        return {
            run: [row for a in last for row in request_in_words(a.about, settings.directory, record)]
            for run, last in asked.items()
        }
    finally:
        record.close()


def running(directory: Path, locks: Path = Path("/proc/locks")) -> int | None:
    """The process id of the agent that has locked a client's folder.

    Reads the lock table, because trying the lock could disturb the agent.
    """
    try:
        inode = (directory / "agent.lock").stat().st_ino
        lines = locks.read_text().splitlines()
    except OSError:
        return None
    for fields in map(str.split, lines):  # "1: FLOCK  ADVISORY  WRITE 4711 08:01:1234 0 EOF"
        if len(fields) > 5 and fields[1] == "FLOCK" and fields[5].rpartition(":")[2] == str(inode):
            return int(fields[4])
    return None


def unit(directory: Path, user: str, data: tuple[Path, ...]) -> str:
    """A systemd unit for the agent of a folder. data: folders that it may read but not write."""
    load_settings(directory)
    installed = shutil.which("murmur")
    words = [installed] if installed else [sys.executable, "-m", "murmur"]
    for path in (directory, *data, words[0]):
        if any(c in "\"'\\" or not c.isprintable() for c in str(path)):
            raise OperatorError(f"{path} has a character with a special meaning for systemd: use another folder")
    homes = [path for path in (directory, *data) if path.is_relative_to("/home") or path.is_relative_to("/root")]
    home = "read-only" if homes else "yes"
    readable = "".join(f"\nReadOnlyPaths={_quoted(f'-{path}')}" for path in data)
    return UNIT.format(
        command=" ".join(map(_quoted, words)),
        argument=_quoted(str(directory).replace("$", "$$")),  # arguments can contain variables
        directory=_quoted(str(directory)),
        folder=str(directory).replace("%", "%%"),  # used literally, without quotes
        user=user,
        data=readable,
        home=home,
    )


def _quoted(word: str) -> str:
    """Quote a word for a systemd unit, where % starts a specifier."""
    word = word.replace("%", "%%")
    return f'"{word}"' if " " in word else word
