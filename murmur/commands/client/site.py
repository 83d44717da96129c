"""An organization's view of its own client: policy, status, and a systemd service."""

from __future__ import annotations

import shutil
import sys
from contextlib import closing
from dataclasses import asdict
from pathlib import Path
from typing import Any

from murmur.clients.agent.peer_keys import PeerKeys
from murmur.clients.agent.work_folders import current_work
from murmur.clients.checks.connection_check import check_connection
from murmur.clients.identity import load_identity
from murmur.clients.machines.roster import NO_SECRET, SECRET_REMEDY, join_command, missing_machines
from murmur.clients.machines.secret import FILE as SECRET_FILE
from murmur.clients.settings import FILE, Settings, SitePolicy, load_settings
from murmur.clients.site.partners import Partners
from murmur.clients.site.record import FILE as RECORD
from murmur.clients.site.record import Record
from murmur.clients.site.run_requests import request_in_words
from murmur.clients.site.stop_switch import FILE as STOPPED
from murmur.clients.site.stop_switch import Switch
from murmur.clients.site.study_assessment import assessment
from murmur.clients.site.totals_question import describe_answer
from murmur.commands.client.check_report import show_finding
from murmur.commands.output import FAILED, out, plain, print_json, print_table
from murmur.engine.task.check_result import CheckResult, Report, green, red, yellow
from murmur.protocol.errors import OperatorError
from murmur.protocol.system.commands import command_line

TEMPORARY_FOLDERS = (Path("/tmp"), Path("/var/tmp"))  # PrivateTmp replaces them with empty ones
# A command with "+" runs outside the unit's restrictions, and one with "-" may fail or be missing. CUDA would call
# nvidia-modprobe itself to create /dev/nvidia-uvm, but that program is setuid, which NoNewPrivileges disables.
UNIT = """[Unit]
Description=Murmur agent
After=network-online.target
Wants=network-online.target
StartLimitIntervalSec=0

[Service]
WorkingDirectory={folder}
ExecStartPre=-+/usr/bin/nvidia-modprobe -u -c 0{create_workdir}
ExecStart={command} client join --dir {argument}
User={user}
UMask=0077
Environment={triton_cache}
{path_rules}
Restart=always
RestartSec=5
KillMode=mixed
TimeoutStopSec=30
LimitNOFILE=65536
NoNewPrivileges=yes
ProtectSystem=strict
ProtectHome=read-only
PrivateTmp={private_tmp}
ProtectControlGroups=yes{unless_sandboxing}
CapabilityBoundingSet=

[Install]
WantedBy=multi-user.target
"""


def show_policy(directory: Path, *, as_json: bool) -> None:
    """Print each setting of the policy with its meaning and whether it is a default, then what the studies disclose."""
    settings = load_settings(directory)
    policy = settings.policy
    if as_json:
        return print_json(policy.model_dump(mode="json"))

    rows: list[tuple[str, str, str, str | None]] = []
    for name, field in SitePolicy.model_fields.items():
        origin = "" if name in policy.model_fields_set else "default"
        value = getattr(settings if name in ("share_results", "compare_metrics") else policy, name)
        if value != getattr(policy, name):
            origin = "by your answer about totals"
        rows.append((name, _format_setting(value), origin, field.description))
    print_table(f"Policy of {directory / FILE}", ("setting", "value", "", "meaning"), rows)
    out.print(f"\n{plain(describe_answer(settings.share_totals))}", soft_wrap=True)

    for heading, text in assessment(settings):
        out.print(f"\n[bold]{plain(heading)}[/]\n{plain(text)}", soft_wrap=True)


def _format_setting(value: Any) -> str:
    if isinstance(value, dict):
        return ", ".join(sorted(value)) or "none"
    if isinstance(value, tuple):
        return ", ".join(value) or "none"
    return str(value).lower() if isinstance(value, bool) else str(value)


def show_status(directory: Path, *, as_json: bool) -> int:
    """Print this client's status line by line, and return the exit code: 1 if it can't take part."""
    settings = load_settings(directory)
    report = Report((lambda finding: None) if as_json else show_finding)
    report.add(*_local_status(settings))
    check_connection(settings, report, bandwidth=False)  # a transfer would slow down a current upload
    if as_json:
        findings = [asdict(finding) for finding in report.findings]
        print_json(report.to_json() | {"client": settings.name, "findings": findings})

    # Even a warning about one of these subjects means that the client does no work.
    is_idle = any(
        finding.subject in ("agent", "coordinator", "stopped") and finding.level != "green"
        for finding in report.findings
    )
    return FAILED if is_idle or not report.ok else 0


def _format_progress(work: dict[str, Any]) -> str:
    """Return a line such as "run heart-1a2b, round 3: uploading, 10.0 MB"."""
    steps = f", step {work['step']} of {work['steps']}" if work["steps"] else ""
    transferred = f", {work['bytes'] / 1e6:,.1f} MB" if work["bytes"] else ""
    return f"run {work['run']}, round {work['round']}: {work['phase']}{steps}{transferred}"


def _local_status(settings: Settings) -> list[CheckResult]:
    """Return the client's status as far as it is known without the coordinator.

    It covers the key, the agent and its current work, the stop switch, runs that wait for approval, and the tasks.
    Each warning and error comes with the command that resolves it.
    """

    def command(*words: str) -> str:
        return command_line("murmur", "client", *words, dir=settings.directory)

    identity = load_identity(settings.key_file)
    findings = [green("client", f"{settings.name}, key {identity.fingerprint}")]

    has_secret = (settings.directory / SECRET_FILE).exists()
    if settings.machines and not has_secret:
        findings.append(yellow("machines", NO_SECRET, SECRET_REMEDY))
    if pid := agent_pid(settings.directory):
        findings.append(green("agent", f"running, process {pid}"))
        findings += [green("work", _format_progress(work)) for work in current_work(settings.workdir)]
        for name in missing_machines(settings):
            join = join_command(settings.machines_port, has_secret=has_secret)
            findings.append(red("machines", f"{name} has not joined", f"there: {join}"))
    else:
        findings.append(yellow("agent", "not running", command("join")))

    if stopped := Switch(settings.directory).stopped():
        cause = f"since {stopped.at}, by {stopped.by}" if stopped.at else f"stopped by the file {STOPPED}"
        if stopped.is_after_restore:
            cause += f". Changes to {FILE} since its backup are lost: check the policy first"
        findings.append(yellow("stopped", cause, command("resume")))
    elif Switch(settings.directory).is_stopping():
        findings.append(yellow("stopping", "the site stops after its current rounds", command("resume")))

    partners = Partners.of(settings)
    names = ", ".join(partner.name for partner in partners.sites)
    if partners.unconfirmed:
        problem = f"{names}; code {partners.code}. Not confirmed: {', '.join(partners.unconfirmed)}"
        remedy = f"with the code that their staff read to you: {command('confirm', '--code', 'CODE')}"
        findings.append(yellow("partners", problem, remedy))
    elif partners.sites:
        findings.append(green("partners", f"{names}; code {partners.code}"))
    for key in PeerKeys(settings.workdir).unconfirmed(settings.policy):
        problem = f"{key.name} has the new key {key.fingerprint}: ask it directly whether that is right"
        remedy = f"change policy.trusted in {FILE}" if key.is_pinned else command("confirm", key.name, "FINGERPRINT")
        findings.append(yellow("key", problem, remedy))

    for run, request in _waiting_requests(settings).items():
        lines = [f"run {run} waits for approval"]
        lines += [f"{label}: {answer}" for label, answer in request]
        findings.append(yellow("consent", "\n".join(lines), command("approve", run)))

    if settings.tasks:
        tasks = ", ".join(f"{name} ({entry.reference})" for name, entry in sorted(settings.tasks.items()))
        findings.append(green("tasks", tasks))
    else:
        remedy = command("task", "add", "NAME=file.py:Class")
        findings.append(red("tasks", "none installed, so no run can use this site", remedy))
    return findings


def _waiting_requests(settings: Settings) -> dict[str, list[tuple[str, str]]]:
    """Return the runs that wait for this site's approval, each with its newest request as labels and answers."""
    with closing(Record(settings.directory / RECORD)) as record:
        waiting_runs = [consent.run for consent in record.consents() if consent.state == "waiting"]
        assignments_by_run = {run: record.assignments(run) for run in waiting_runs}

        requests: dict[str, list[tuple[str, str]]] = {}
        for run, assignments in assignments_by_run.items():
            requests[run] = []
            if assignments:
                requests[run] += request_in_words(assignments[-1].about, settings, record)
        return requests


def agent_pid(directory: Path, locks: Path = Path("/proc/locks")) -> int | None:
    """Return the process id of the agent that has locked a client's folder, or None if there is none.

    It reads the kernel's lock table, because trying the lock could disturb the agent.
    """
    try:
        inode = (directory / "agent.lock").stat().st_ino
        lines = locks.read_text().splitlines()
    except OSError:
        return None

    for line in lines:
        fields = line.split()  # "1: FLOCK  ADVISORY  WRITE 4711 08:01:1234 0 EOF"
        if len(fields) < 6:
            continue
        _, lock_type, _, _, pid, device_and_inode = fields[:6]
        if lock_type == "FLOCK" and device_and_inode.rpartition(":")[2] == str(inode):
            return int(pid)
    return None


def systemd_unit(directory: Path, user: str, data: tuple[Path, ...]) -> str:
    """Return the text of a systemd unit that runs an agent in a sandbox.

    Args:
        directory: The client's folder, as an absolute path. The agent may write there, and in its `workdir`.
        user: The account that runs the agent.
        data: Folders that the agent may read but not write, as absolute paths.

    Raises:
        OperatorError: The folder is not a client's, or a path has a quote, a backslash or an unprintable character.
    """
    settings = load_settings(directory)
    data += tuple(Path(source) for source in settings.open_tasks.values() if Path(source).is_absolute())

    workdir = settings.workdir.resolve()
    has_outer_workdir = not workdir.is_relative_to(directory.resolve())
    writable = [directory, workdir] if has_outer_workdir else [directory]

    executable = shutil.which("murmur")
    command = [executable] if executable else [sys.executable, "-m", "murmur"]
    for path in (*writable, *data, command[0]):
        if any(character in "\"'\\" or not character.isprintable() for character in str(path)):
            raise OperatorError(f"{path} has a character with a special meaning for systemd: use another folder")

    needed_paths = [*writable, *data, *_paths_in_options(settings), Path(command[0])]
    needs_shared_tmp = any(_is_temporary(path) for path in needed_paths)
    if needs_shared_tmp:
        writable += TEMPORARY_FOLDERS

    path_rules = [f"ReadWritePaths={_quote(str(path))}" for path in writable]
    path_rules += [f"ReadOnlyPaths={_quote(f'-{path}')}" for path in data]  # with "-", a path may be missing
    # Within the unit, the folder above it is read-only.
    create_workdir = f"\nExecStartPre=-+/sbin/runuser -u {user} -- mkdir -p {_quote_argument(workdir)}"
    return UNIT.format(
        command=" ".join(map(_quote, command)),
        argument=_quote_argument(directory),
        folder=str(directory).replace("%", "%%"),  # used literally, without quotes
        user=user,
        create_workdir=create_workdir if has_outer_workdir else "",
        triton_cache=_quote(f"TRITON_CACHE_DIR={directory}/.cache/triton"),  # its default is in the home folder
        path_rules="\n".join(path_rules),
        private_tmp="no" if needs_shared_tmp else "yes",
        # bubblewrap mounts /proc, which the first setting prevents. The second blocks the system call openat2.
        unless_sandboxing="" if settings.open_tasks else "\nProtectKernelTunables=yes\nRestrictSUIDSGID=yes",
    )


def _paths_in_options(settings: Settings) -> list[Path]:
    values = [value for entry in settings.tasks.values() for value in entry.options.values()]
    return [Path(value) for value in values if isinstance(value, str) and value.startswith("/")]


def _is_temporary(path: Path) -> bool:
    """Return whether a path, or the target of its links, is in a temporary folder."""
    return any(folder in (*path.parents, *path.resolve().parents) for folder in TEMPORARY_FOLDERS)


def _quote_argument(path: Path) -> str:
    """Quote a path for a unit's command, where $ also starts a variable."""
    return _quote(str(path).replace("$", "$$"))


def _quote(word: str) -> str:
    """Quote a word for a systemd unit, where % starts a specifier."""
    word = word.replace("%", "%%")
    return f'"{word}"' if " " in word else word
