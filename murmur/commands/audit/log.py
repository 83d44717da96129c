"""`murmur audit log` and `verify-log`: show and verify a coordinator's audit log."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from murmur.commands.coordinator.group import Data, connected
from murmur.options import Json
from murmur.output import FAILED, USAGE, err, exit_on_error, fail, out, plain, print_json, print_table
from murmur.protocol.system.toml import decode

if TYPE_CHECKING:
    from murmur.protocol.views.audit import AuditView


def log(
    by: Annotated[str, typer.Option(help="only entries by this account or client")] = "",
    what: Annotated[str, typer.Option(help="only entries whose action or subject contains this text")] = "",
    limit: Annotated[int, typer.Option(min=1, max=1000, help="number of entries, newest first")] = 50,
    export: Annotated[
        bool, typer.Option("--export", help="print the whole log as JSON Lines, the oldest entry first")
    ] = False,
    data: Data = None,
    json_: Json = False,
) -> None:
    """Show the audit log: who approved clients, started runs, moved aliases or changed users and tokens."""
    with exit_on_error(), connected(data) as c:
        if export:
            sys.stdout.write(c.audit_log())
            return
        found = c.audit(by=by, what=what, limit=limit)
    if json_:
        return print_json([entry.model_dump(mode="json") for entry in found])
    rows = ((e.n, f"{e.at:%Y-%m-%d %H:%M:%S}", e.by, e.action, e.subject) for e in found)
    print_table("Audit log", ("no.", "when, UTC", "by", "action", "what"), rows)


def verify_log(
    file: Annotated[Path | None, typer.Argument(help="exported log \\[default: the coordinator's current log]")] = None,
    kept: Annotated[Path | None, typer.Option(help="earlier export to compare with")] = None,
    data: Data = None,
    json_: Json = False,
) -> None:
    """Check that no entry of the audit log is missing or changed.

    Exit code 0 if everything is valid, 1 if not.
    """
    from murmur.protocol.views.audit import verify_log as verify

    earlier = {entry.n: entry.sha256 for entry in _read(_text(kept), str(kept))} if kept else {}
    if file:
        entries = _read(_text(file), str(file))
    else:
        with exit_on_error(), connected(data) as c:
            entries = _read(c.audit_log(), "the coordinator's answer")
    report = verify(entries, earlier)
    if json_:
        print_json(report.model_dump(mode="json") | {"ok": report.ok})
    else:
        for wrong in report.wrong:
            err.print(f"[bold red]{plain(wrong)}[/]", soft_wrap=True)
        if report.ok:
            out.print(
                f"{report.entries} entries are valid; hash of the latest: {report.head or 'none'}", soft_wrap=True
            )
    if not report.ok:
        raise typer.Exit(FAILED)


def _text(path: Path) -> str:
    try:
        return decode(path.read_bytes(), "replace")
    except OSError as error:
        fail(f"cannot read {path}: {error.strerror}", USAGE)


def _read(text: str, where: str) -> list[AuditView]:
    from pydantic import ValidationError

    from murmur.protocol.views.audit import AuditView

    found: list[AuditView] = []
    for i, line in enumerate(text.split("\n"), 1):
        if line:
            try:
                found.append(AuditView.model_validate_json(line))
            except ValidationError:
                fail(f"line {i} of {where} is not an entry of an audit log")
    return found
