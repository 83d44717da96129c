"""The commands that start a run from another version, if its sites can't train from the one that the user named."""

from __future__ import annotations

from collections.abc import Generator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import typer

from murmur.protocol.errors import OperatorError
from murmur.protocol.reasons import Reason, Why, read
from murmur.protocol.system.commands import command_line
from murmur.protocol.views import RunDetail


@contextmanager
def suggesting_other_start(context: typer.Context) -> Generator[None]:
    """Add the user's own command with another --init to a refusal in the block, if that helps."""
    try:
        yield
    except OperatorError as error:
        if version := _suggested_version(read(error.detail, error.facts.get("reason_data"))):
            error.add_note(f"for example: {_command_with(context, init=version)}")
        raise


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

    version = _suggested_version(why)
    if not version:
        return ""
    if not version.startswith(f"{run.id}@"):
        return f"to continue now: {command_line('murmur', 'run', 'clone', run.id, init=version, data=data)}"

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


def _suggested_version(why: Reason) -> str:
    """Return the name of the version that a reason's remedy names; "" if it names none."""
    for reason in why.with_nested():
        if reason.code is Why.USE_OTHER_MODEL:
            return str(reason.values["run"])  # a run's id names its newest version
        if reason.code is Why.CONTINUE_FROM:
            return str(reason.values["version"])
    return ""


def _command_with(context: typer.Context, **changes: object) -> str:
    """Return the current command of `murmur run`, with other values for some of its options."""
    words: list[object] = ["murmur", "run", context.info_name]
    for parameter in context.command.params:
        value: Any = (context.params | changes).get(parameter.name or "")
        flag = parameter.opts[0]
        if value is False or value in (None, "", (), []):
            continue

        if parameter.nargs == -1:  # a script's own arguments, which are the last parameter
            words += ["--", *value]
        elif parameter.param_type_name == "argument":
            words.append(value)
        elif value is True:
            words.append(flag)
        else:
            values: Sequence[object] = value if isinstance(value, tuple | list) else [value]
            for each in values:
                words += [flag, each]
    return command_line(*words)
