"""`murmur audit …`: download the manifests of a run's rounds, and verify them offline."""

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from murmur.commands import completion
from murmur.commands.audit.log import log, verify_log
from murmur.commands.audit.manifest_files import (
    UnusableFile,
    model_hashes,
    read_manifests,
    trusted_keys,
    write_manifests,
)
from murmur.commands.audit.privacy import audit_privacy
from murmur.commands.connection import Data, connected
from murmur.commands.options import Json
from murmur.commands.output import (
    FAILED,
    USAGE,
    err,
    exit_on_error,
    fail,
    out,
    plain,
    print_json,
    print_table,
    shell_command,
)

if TYPE_CHECKING:
    from murmur.privacy.verification import AuditFinding, Chain, Report

audit = typer.Typer(help="Check manifests, the audit log, and the privacy of a run.", no_args_is_help=True)


@audit.command()
def fetch(
    run_id: Annotated[
        str,
        typer.Argument(
            metavar="RUN", help="the run's id, as `murmur run list` shows it", autocompletion=completion.run_ids
        ),
    ],
    folder: Annotated[Path | None, typer.Option("--out", help="folder to write to \\[default: RUN-manifests]")] = None,
    client: Annotated[
        Path | None,
        typer.Option("--dir", help="agent's folder: fetch as this client, for runs that it was invited to"),
    ] = None,
    data: Data = None,
    json_: Json = False,
) -> None:
    """Download the manifests of a run, one file per round. Reports those that differ from earlier copies."""
    folder = folder or Path(f"{run_id}-manifests")
    with exit_on_error():
        texts = _fetch_as_agent(run_id, client) if client else _fetch_as_admin(run_id, data)
        new_count, conflicts = write_manifests(texts, folder)

    if json_:
        print_json(
            {"run": run_id, "folder": str(folder), "manifests": len(texts), "new": new_count, "other": conflicts}
        )
    elif not texts:
        out.print(f"no round of {plain(run_id)} has a manifest yet")
    else:
        out.print(
            f"{len(texts)} manifests of {plain(run_id)} are in [bold]{plain(folder)}[/], {new_count} of them new",
            soft_wrap=True,
        )
        for path in conflicts:
            err.print(f"[bold red]{plain(path)}[/] differs from the earlier copy of this round", soft_wrap=True)
        out.print(f"check them: {shell_command('murmur', 'audit', 'verify', folder)}", soft_wrap=True)
    if conflicts:
        raise typer.Exit(FAILED)


@audit.command()
def verify(
    paths: Annotated[list[Path], typer.Argument(metavar="FILE_OR_FOLDER...", help="manifests")],
    trusted: Annotated[
        Path | None,
        typer.Option(help="known keys: an agent's folder, or a JSON file with names and keys or fingerprints"),
    ] = None,
    models: Annotated[Path | None, typer.Option(help="model files to compare with: .safetensors, or a folder")] = None,
    json_: Json = False,
) -> None:
    """Check manifests offline: signatures, settings, and that no round is missing or changed.

    Accepts files from `murmur audit fetch` and from the run's page: .json, or .jsonl with one manifest per line.

    Exit code 0 if everything is valid, 1 if not.
    """
    from murmur.privacy.verification import verify as verify_manifests

    with exit_on_error():
        try:
            texts = read_manifests(paths)
            identities = trusted_keys(trusted) if trusted else None
            hashes = model_hashes(models) if models else None
        except UnusableFile as error:
            fail(str(error), USAGE)
    report = verify_manifests(texts, identities=identities, models=hashes)

    if json_:
        print_json(_report_as_json(report))
    else:
        print_report(report)
    if not report.ok:
        raise typer.Exit(FAILED)


audit.command()(log)
audit.command()(verify_log)
audit.command("privacy")(audit_privacy)


# Download


def _fetch_as_admin(run_id: str, data: Path | None) -> dict[int, str]:
    """Download a run's manifests with an API token, and return their texts by round."""
    with connected(data) as client:
        return {view.round: client.manifest(run_id, view.round) for view in client.manifests(run_id)}


def _fetch_as_agent(run_id: str, folder: Path) -> dict[int, str]:
    """Download a run's manifests with the key of the agent in this folder, and return their texts by round."""
    from murmur.clients.settings import load_settings
    from murmur.commands.client.study import recorded_link

    with recorded_link(load_settings(folder)) as link:
        return {_round_of(text): text for text in link.manifests(run_id)}


def _round_of(text: str) -> int:
    from murmur.privacy.manifest import read

    return read(text).round


# Output


def print_report(report: Report) -> None:
    """Print the verified rounds of each run, then the problems, notes on what was not checked, and the verdict."""
    for chain in report.chains:  # one for each run
        first_problem = next((finding for finding in report.broken if finding.run == chain.run), None)
        out.print(f"[bold]{plain(chain.run)}[/]  {_describe_chain(chain)}", soft_wrap=True)
        if first_problem is None:
            signatures = ", and all signatures are valid" if chain.masked > 0 else ""
            out.print(f"  no round is missing or changed{signatures}")
        else:
            out.print(f"  [bold red]round {first_problem.round} is the first invalid one[/]")

    if report.broken:
        rows = (
            (finding.run or "–", finding.round or "–", finding.sentence, finding.detail) for finding in report.broken
        )
        print_table("Problems", ("run", "round", "what", "detail"), rows)
    for note in report.notes:
        out.print(f"[yellow]note[/]: {plain(_describe_note(note))}", soft_wrap=True)

    from murmur.web.text.language import many

    rounds = sum(chain.last - chain.first + 1 for chain in report.chains)
    if report.ok:
        out.print(f"[bold green]valid[/]: {many(rounds, 'round')}")
    else:
        out.print("[bold red]invalid[/]: do not rely on these manifests")


def _describe_chain(chain: Chain) -> str:
    """Describe the verified rounds of a run: their range and kinds, the number of clients, and the latest version."""
    kinds = [f"{count} {kind}" for count, kind in ((chain.masked, "masked"), (chain.plain, "plain")) if count]
    version = f", latest version {chain.version[:16]}" if chain.version else ""
    return f"rounds {chain.first} to {chain.last} ({', '.join(kinds)}), {len(chain.clients)} clients{version}"


def _describe_note(note: AuditFinding) -> str:
    """Return a note's sentence with its run, its detail, and the option that would enable a skipped check."""
    option_hints = {"identities_unchecked": " (--trusted)", "models_unchecked": " (--models)"}
    detail = f" ({note.detail})" if note.detail else ""
    run = f"{note.run}: " if note.run else ""
    return run + note.sentence + option_hints.get(note.code, "") + detail


def _report_as_json(report: Report) -> dict[str, Any]:
    """Return the document that `murmur audit verify --json` prints."""
    from dataclasses import asdict

    def finding_as_json(finding: AuditFinding) -> dict[str, Any]:
        return {
            "code": finding.code,
            "sentence": finding.sentence,
            "run": finding.run,
            "round": finding.round,
            "detail": finding.detail,
        }

    return {
        "ok": report.ok,  # at least one run was verified, and nothing is broken
        "broken": [finding_as_json(finding) for finding in report.broken],
        "notes": [finding_as_json(finding) for finding in report.notes],
        "runs": [asdict(chain) for chain in report.chains],
    }
