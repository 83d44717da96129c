"""The command that continues a run whose round can't be repeated without a site."""

from pathlib import Path

from murmur.protocol.reasons import Why
from murmur.protocol.system.commands import command_line
from murmur.protocol.views import RunDetail


def instead_of_waiting(detail: RunDetail, data: Path | None) -> str:
    """Return a text with the command that continues a stuck run from a version that needs no absent site, or ""."""
    run = detail.run
    current = detail.current
    if run.state == "failed":
        why = run.why
    elif not run.over and current is not None and current.state == "selecting":
        why = current.why
    else:
        return ""

    versions = (str(reason.values["version"]) for reason in why.with_nested() if reason.code is Why.CONTINUE_FROM)
    version = next(versions, "")
    if not version:
        return ""

    command = command_line("murmur", "run", "clone", run.id, init=version, rounds=run.rounds - run.round, data=data)
    lines = [
        "a new run keeps the weights, but begins epochs, schedule and local state again",
        f"to continue now: {command}",
    ]
    if run.over:
        lines.insert(
            0, f"if a missing site enrolls again: {command_line('murmur', 'run', 'resume', run.id, data=data)}"
        )
    return "\n".join(lines)
