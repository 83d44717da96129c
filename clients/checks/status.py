"""Whether a client takes part now, and what keeps it from doing so."""

from collections.abc import Iterator
from contextlib import closing
from typing import Any

from murmur.engine.task.check_result import CheckResult, Report, green, red, yellow
from murmur.protocol.system.commands import command_line

from ..agent.disk_space import current_shortage
from ..agent.peer_keys import PeerKeys
from ..agent.process import agent_pid
from ..agent.work_folders import current_work
from ..identity import load_identity
from ..machines.roster import join_command, missing_machines
from ..settings import FILE, Settings
from ..site.partners import Partners
from ..site.record import FILE as RECORD
from ..site.record import Record
from ..site.row_warnings import row_warnings
from ..site.run_requests import request_in_words
from ..site.stop_switch import FILE as STOPPED
from ..site.stop_switch import Switch
from ..site.trained_rows import TrainedRows
from .connection_check import check_connection

_NEEDED_FOR_WORK = ("agent", "coordinator", "stopped")  # even a warning about these subjects means that no work is done


def check_status(settings: Settings, report: Report) -> bool:
    """Add a client's status to a report, and return whether the client can take part.

    Each warning and error comes with the command that resolves it.
    """
    identity = load_identity(settings.key_file)
    report.add(green("client", f"{settings.name}, key {identity.fingerprint}"))
    report.add(*_check_agent(settings), *_check_disk(settings))
    for check in (_check_stop_switch, _check_partners, _check_requests, _check_tasks, _check_rows):
        report.add(*check(settings))
    check_connection(settings, report, bandwidth=False)  # a transfer would slow down a current upload

    is_idle = any(finding.subject in _NEEDED_FOR_WORK and finding.level != "green" for finding in report.findings)
    return report.ok and not is_idle


def _check_agent(settings: Settings) -> Iterator[CheckResult]:
    pid = agent_pid(settings.directory)
    if not pid:
        yield yellow("agent", "not running", _command(settings, "join"))
        return

    yield green("agent", f"running, process {pid}")
    for work in current_work(settings.workdir):
        yield green("work", _format_progress(work))
    for name in missing_machines(settings):
        join = join_command(settings.machines_port)
        yield red("machines", f"{name} has not joined", f"there: {join}")


def _check_disk(settings: Settings) -> Iterator[CheckResult]:
    if shortage := current_shortage(settings):
        yield red("disk", f"full: {shortage}", f"free some space in {shortage.folder}, and its runs continue")


def _check_stop_switch(settings: Settings) -> Iterator[CheckResult]:
    switch = Switch(settings.directory)
    if stopped := switch.stopped():
        cause = f"since {stopped.at}, by {stopped.by}" if stopped.at else f"stopped by the file {STOPPED}"
        if stopped.is_after_restore:
            cause += f". Changes to {FILE} since its backup are lost: check the policy first"
        yield yellow("stopped", cause, _command(settings, "resume"))
    elif switch.is_stopping():
        yield yellow("stopping", "the site stops after its current rounds", _command(settings, "resume"))


def _check_partners(settings: Settings) -> Iterator[CheckResult]:
    partners = Partners.of(settings)
    names = ", ".join(partner.name for partner in partners.sites)
    if partners.unconfirmed:
        problem = f"{names}; code {partners.code}. Not confirmed: {', '.join(partners.unconfirmed)}"
        confirm = _command(settings, "confirm", "--code", "CODE")
        yield yellow("partners", problem, f"with the code that their staff read to you: {confirm}")
    elif partners.sites:
        yield green("partners", f"{names}; code {partners.code}")

    for key in PeerKeys(settings.workdir).unconfirmed(settings.policy):
        problem = f"{key.name} has the new key {key.fingerprint}: ask it directly whether that is right"
        confirm = _command(settings, "confirm", key.name, "FINGERPRINT")
        yield yellow("key", problem, f"change policy.trusted in {FILE}" if key.is_in_policy else confirm)


def _check_requests(settings: Settings) -> Iterator[CheckResult]:
    """Yield a warning for each run that waits for this site's approval, with its newest request."""
    with closing(Record(settings.directory / RECORD)) as record:
        waiting_runs = [consent.run for consent in record.consents() if consent.state == "waiting"]
        for run in dict.fromkeys(waiting_runs):
            lines = [f"run {run} waits for approval"]
            if assignments := record.assignments(run):
                request = request_in_words(assignments[-1].about, settings, record)
                lines += [f"{label}: {answer}" for label, answer in request]
            yield yellow("consent", "\n".join(lines), _command(settings, "approve", run))


def _check_tasks(settings: Settings) -> Iterator[CheckResult]:
    if settings.tasks:
        tasks = ", ".join(f"{name} ({entry.reference})" for name, entry in sorted(settings.tasks.items()))
        yield green("tasks", tasks)
    else:
        remedy = _command(settings, "task", "add", "NAME=file.py:Class")
        yield red("tasks", "none installed, so no run can use this site", remedy)


def _check_rows(settings: Settings) -> Iterator[CheckResult]:
    """Yield the warnings about the last training's rows. Only the site may know that some were left out."""
    with closing(Record(settings.directory / RECORD)) as record:
        for problem, remedy in row_warnings(TrainedRows(record), settings.policy.min_people):
            yield yellow("rows", problem, remedy)


def _command(settings: Settings, *words: str) -> str:
    return command_line("murmur", "client", *words, dir=settings.directory)


def _format_progress(work: dict[str, Any]) -> str:
    """Return a line such as "run heart-1a2b, round 3: uploading, 10.0 MB"."""
    # The agent's progress counts hundredths or thousandths of the work, and not the optimizer's steps.
    share = f", {100 * work['step'] / work['steps']:.0f} %" if work["steps"] else ""
    transferred = f", {work['bytes'] / 1e6:,.1f} MB" if work["bytes"] else ""
    return f"run {work['run']}, round {work['round']}: {work['phase']}{share}{transferred}"
