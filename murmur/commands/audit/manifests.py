"""`murmur audit …`: download the manifests of a run's rounds, and verify them offline."""

from __future__ import annotations

import json
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from murmur.commands import completion
from murmur.commands.audit.log import log, verify_log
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
from murmur.protocol.system.files import whole_file
from murmur.protocol.system.toml import decode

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

    texts = read_manifests(paths)
    with exit_on_error():
        identities = trusted_keys(trusted) if trusted else None
    hashes = model_hashes(models) if models else None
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


def write_manifests(texts: dict[int, str], folder: Path) -> tuple[int, list[str]]:
    """Write manifests, given by round, as round-0001.json and so on.

    An existing file is kept. If its round's manifest now differs, that is written next to it as evidence.

    Returns:
        The number of files written, and the paths of those among them that differ from an earlier copy.
    """
    new_count = 0
    conflicts = list[str]()
    if texts:
        folder.mkdir(parents=True, exist_ok=True)

    for round_number, text in sorted(texts.items()):
        path = folder / f"round-{round_number:04}.json"
        if path.exists():
            if path.read_text() == text:
                continue
            path = folder / f"round-{round_number:04}-other.json"
            conflicts.append(str(path))
        with whole_file(path) as file:
            file.write(text.encode())
        new_count += 1
    return new_count, conflicts


# Reading


def read_manifests(paths: Iterable[Path]) -> dict[str, str]:
    """Read manifests, one per line, from these files and from the .json and .jsonl files in these folders.

    Exit with a usage error if a file can't be read, or a folder has no such files.

    Returns:
        The texts by their location: the file's path, followed by ":line" if the file has several.
    """
    texts: dict[str, str] = {}
    for path in paths:
        if path.is_dir():
            files = sorted(file for file in path.iterdir() if file.suffix in (".json", ".jsonl"))
        else:
            files = [path]
        if not files:
            fail(f"there are no manifests (.json, .jsonl) in {path}", USAGE)

        for file in files:
            try:
                lines = decode(file.read_bytes(), "replace").split("\n")
            except OSError as error:
                fail(f"cannot read {file}: {error.strerror}", USAGE)

            numbered_lines = [(number, line) for number, line in enumerate(lines, 1) if line]
            if not numbered_lines:  # an empty file is reported as an unreadable manifest, not skipped
                numbered_lines = [(1, "")]
            for number, line in numbered_lines:
                location = f"{file}:{number}" if len(numbered_lines) > 1 else str(file)
                texts[location] = line
    return texts


def trusted_keys(path: Path) -> dict[str, str]:
    """Return the trusted keys or fingerprints by client, or exit with a usage error if the file is invalid.

    Args:
        path: A JSON file with names and keys, or an agent's folder. That provides the keys of the peers that the
            agent has met, those in its policy, and its own; for the same name, the later of these wins.
    """
    from murmur.clients.agent.peer_journal import PeerJournal
    from murmur.clients.identity import load_identity
    from murmur.clients.settings import load_settings
    from murmur.protocol.encoding import b64

    if path.is_dir():
        settings = load_settings(path)
        peer_keys = {name: b64(key) for name, key in PeerJournal(settings.workdir).peers.items()}
        return peer_keys | settings.policy.trusted | {settings.name: load_identity(settings.key_file).public_b64}

    try:
        keys: Any = json.loads(path.read_bytes())
    except OSError as error:
        fail(f"cannot read {path}: {error.strerror}", USAGE)
    except ValueError:
        keys = None
    if not isinstance(keys, dict) or not all(isinstance(key, str) for key in keys.values()):
        fail(f'{path} is not a JSON object of names and keys: {{"hospital-a": "4f0c … or base64"}}', USAGE)
    return keys


def model_hashes(path: Path) -> dict[str, str]:
    """Return the SHA-256 of a file, or of each .safetensors file in a folder, by file name. Exit if there is none."""
    from murmur.protocol.system.files import file_sha256

    files = sorted(path.glob("*.safetensors")) if path.is_dir() else [path]
    if not files:
        fail(f"there are no models (.safetensors) in {path}", USAGE)

    hashes: dict[str, str] = {}
    for file in files:
        try:
            hashes[file.name] = file_sha256(file)
        except OSError as error:
            fail(f"cannot read {file}: {error.strerror}", USAGE)
    return hashes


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
