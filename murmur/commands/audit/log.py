"""`murmur audit log` and `verify-log`: show and verify a coordinator's audit log."""

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from murmur.commands.connection import Data, connected
from murmur.commands.options import Json
from murmur.commands.output import FAILED, USAGE, err, exit_on_error, fail, out, plain, print_json, print_table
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
    """Show the audit log: who approved sites, started runs, moved aliases or changed users and tokens."""
    with exit_on_error(), connected(data) as client:
        if export:
            sys.stdout.write(client.audit_log())
            return
        entries = client.audit(by=by, what=what, limit=limit)

    if json_:
        return print_json([entry.model_dump(mode="json") for entry in entries])
    rows = ((entry.n, f"{entry.at:%Y-%m-%d %H:%M:%S}", entry.by, entry.action, entry.subject) for entry in entries)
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

    earlier_hashes: dict[int, str] = {}
    if kept:
        earlier_entries = _parse_entries(_read_text(kept), str(kept))
        earlier_hashes = {entry.n: entry.sha256 for entry in earlier_entries}

    if file:
        entries = _parse_entries(_read_text(file), str(file))
    else:
        with exit_on_error(), connected(data) as client:
            entries = _parse_entries(client.audit_log(), "the coordinator's answer")

    # Each entry must contain the hash of the one before it, and the entries of --kept must be there unchanged.
    report = verify(entries, earlier_hashes)
    if json_:
        print_json(report.model_dump(mode="json") | {"ok": report.ok})
    else:
        for problem in report.wrong:
            err.print(f"[bold red]{plain(problem)}[/]", soft_wrap=True)
        if report.ok:
            out.print(
                f"{report.entries} entries are valid; hash of the latest: {report.head or 'none'}", soft_wrap=True
            )
    if not report.ok:
        raise typer.Exit(FAILED)


def _read_text(path: Path) -> str:
    try:
        return decode(path.read_bytes(), "replace")
    except OSError as error:
        fail(f"cannot read {path}: {error.strerror}", USAGE)


def _parse_entries(text: str, source: str) -> list[AuditView]:
    """Parse an audit log in JSON Lines, or exit with an error that names the invalid line and its `source`."""
    from pydantic import ValidationError

    from murmur.protocol.views.audit import AuditView

    entries: list[AuditView] = []
    for line_number, line in enumerate(text.split("\n"), 1):
        if line:
            try:
                entries.append(AuditView.model_validate_json(line))
            except ValidationError:
                fail(f"line {line_number} of {source} is not an entry of an audit log")
    return entries
