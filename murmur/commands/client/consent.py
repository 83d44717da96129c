"""`murmur client site | stop | resume | approve | deny | receipt`: an organization's control over its own client."""

import sys
import time
from contextlib import closing
from pathlib import Path
from typing import Annotated

import typer

from murmur.commands.options import Json
from murmur.commands.output import USAGE, exit_on_error, fail, out, plain, print_json, shell_command

Site = Annotated[Path, typer.Option("--dir", envvar="MURMUR_CLIENT_DIR", help="the agent's folder")]
Run = Annotated[str, typer.Argument(help="the run's id, as murmur client status shows it")]
HERE = Path("murmur-client")
REQUEST_WAIT_S = 6.0  # a running agent asks for new requests three times in this span


def site(directory: Site = HERE) -> None:
    """Print a link to this site's own page. The agent must be running. The link works once."""
    from murmur.clients.site.page_server import new_link

    with exit_on_error():
        sys.stdout.write(new_link(directory) + "\n")


def stop(
    directory: Site = HERE,
    after_round: Annotated[
        bool, typer.Option("--after-round", help="finish the current rounds first, and wait for that")
    ] = False,
) -> None:
    """Cancel current work and stay stopped, even after a restart, until `murmur client resume`."""
    from murmur.clients.settings import load_settings
    from murmur.clients.site.stop_switch import Switch

    with exit_on_error():
        settings = load_settings(directory)
        if after_round:
            from murmur.commands.client.after_round import stop_after_round

            stop_after_round(settings)
        else:
            Switch(directory).stop("murmur client stop")
    resume_command = shell_command("murmur", "client", "resume", "--dir", directory)
    out.print(f"{plain(settings.name)} is stopped. To continue: {resume_command}", soft_wrap=True)


def resume(directory: Site = HERE) -> None:
    """Take part again after `murmur client stop`."""
    from murmur.clients.settings import load_settings
    from murmur.clients.site.stop_switch import Switch

    with exit_on_error():
        name = load_settings(directory).name
        Switch(directory).resume()
    out.print(f"{plain(name)} takes part again.")


def approve(run: Run, directory: Site = HERE) -> None:
    """Approve a run that is waiting for this site's approval."""
    _decide(directory, run, approved=True)


def deny(run: Run, directory: Site = HERE) -> None:
    """Deny a run, even if it was approved before. Current work is finished, nothing new starts."""
    _decide(directory, run, approved=False)


def confirm(
    name: Annotated[str, typer.Argument(help="the other site")] = "",
    fingerprint: Annotated[
        list[str] | None, typer.Argument(help="the fingerprint that its staff have told you")
    ] = None,
    directory: Site = HERE,
    code: Annotated[str, typer.Option(help="confirm all partners, with the code that their staff have told you")] = "",
) -> None:
    """Trust another site's new key, so that it no longer counts as a colluder."""
    from murmur.clients.agent.peer_keys import PeerKeys
    from murmur.clients.settings import load_settings
    from murmur.clients.site.partners import own_key

    if bool(code) == bool(name) or (name and not fingerprint):
        fail("name a site and its fingerprint, or give --code", USAGE)
    with exit_on_error():
        settings = load_settings(directory)
        keys = PeerKeys(settings.workdir)
        if code:
            names = keys.confirm_all(code, own_key(settings))
            return out.print(f"The code is right. Newly confirmed: {plain(', '.join(names) or 'none')}.")
        keys.confirm(name, "".join(fingerprint or ()), settings.policy)
    out.print(f"The new key of {plain(name)} is confirmed.")


def _decide(directory: Path, run: str, *, approved: bool) -> None:
    """Store this site's approval or denial of a run in its record, and print the outcome.

    An approval covers only the request that has arrived. So approving a run again without a new request changes
    nothing, and says so.
    """
    from murmur.clients.agent.process import agent_pid
    from murmur.clients.settings import load_settings
    from murmur.clients.site.record import FILE, Record

    with exit_on_error(), closing(Record(directory / FILE)) as record:
        # The request of a run that has just started, or got more rounds, may still be on its way.
        # Requests arrive only if the policy asks for approval and the agent is running.
        receives_requests = load_settings(directory).policy.ask and agent_pid(directory)
        wait_s = REQUEST_WAIT_S if approved and receives_requests else 0
        deadline = time.monotonic() + wait_s
        while True:
            states_by_run = {consent.run: consent.state for consent in record.consents()}
            state = states_by_run.get(run)
            if state == "waiting" or time.monotonic() >= deadline:
                break
            time.sleep(0.1)

        if approved and state == "approved":
            status_command = shell_command("murmur", "client", "status", "--dir", directory)
            out.print(f"{plain(run)} was approved before, and no new request has arrived.", soft_wrap=True)
            return out.print(f"More rounds need a new approval. To see requests: {status_command}", soft_wrap=True)
        record.decide(run, "approved" if approved else "denied")  # raises NotFound if the run has sent no request
    out.print(f"{plain(run)} is {'approved' if approved else 'denied'} at this site.")


def receipt(
    directory: Site = HERE,
    month: Annotated[str, typer.Option(help="month, for example 2026-11 (UTC) \\[default: everything]")] = "",
    output: Annotated[Path | None, typer.Option("--out", help="file to write")] = None,
    verify: Annotated[Path | None, typer.Option(help="check this receipt instead of writing one")] = None,
    key: Annotated[str, typer.Option(help="with --verify: expected fingerprint of the client's key")] = "",
    json_: Json = False,
) -> None:
    """Write a signed list of everything this site received and sent, or check one on any machine."""
    if verify is not None:
        return _verify_receipt_file(verify, key, as_json=json_)

    from murmur.clients.identity import load_identity
    from murmur.clients.settings import load_settings
    from murmur.clients.site.privacy_ledger import FILE as LEDGER
    from murmur.clients.site.privacy_ledger import SiteLedger
    from murmur.clients.site.receipt import make_receipt
    from murmur.clients.site.record import FILE, Record

    with exit_on_error():
        settings = load_settings(directory)
        with closing(Record(directory / FILE)) as record:
            identity = load_identity(settings.key_file)
            signed_receipt = make_receipt(settings, identity, record, SiteLedger(directory / LEDGER), month)

    if output is None:
        # It is printed as bytes, because the signature covers UTF-8, whatever the terminal's encoding.
        return typer.echo(signed_receipt, nl=False)

    with exit_on_error():
        output.write_bytes(signed_receipt)
    if json_:
        return print_json({"file": str(output.absolute()), "bytes": len(signed_receipt)})
    verify_command = shell_command("murmur", "client", "receipt", "--verify", output)
    out.print(f"{plain(output)}: {len(signed_receipt):,} bytes. Check it with: {verify_command}", soft_wrap=True)


def _verify_receipt_file(path: Path, key: str, *, as_json: bool) -> None:
    """Check a receipt's signature and print a summary. Exit with an error if it is invalid.

    A valid signature alone does not say who signed. `key` is the fingerprint of the expected key; if it is empty, the
    user is asked to compare the fingerprint.
    """
    from murmur.clients.site.receipt import verify_receipt
    from murmur.protocol.errors import OperatorError

    with exit_on_error():
        try:
            signed_receipt = path.read_bytes()
        except OSError as error:
            raise OperatorError(f"cannot read {path}: {error.strerror}") from None
        contents = verify_receipt(signed_receipt)
        if key and key != contents["fingerprint"]:
            raise OperatorError(f"it is signed with the key {contents['fingerprint']}, not with {key}")

    messages = contents["sent"]
    runs = sorted({assignment["about"]["run"] for assignment in contents["asked"]})  # "asked": the site's assignments
    summary = {
        "client": contents["client"],
        "fingerprint": contents["fingerprint"],
        "month": contents["month"],
        "made_at": contents["made_at"],
        "messages": len(messages),
        # Routine messages are not listed one by one: "counted" has their hourly totals.
        "bytes": sum(entry["bytes"] for entry in [*messages, *contents["counted"]]),
        "runs": runs,
    }
    if as_json:
        return print_json(summary)

    title = plain(f"{summary['client']}, {summary['month'] or 'all'}, made at {summary['made_at']}")
    out.print(
        f"[bold]The signature is valid.[/] {title}: {len(messages):,} messages, {len(runs)} runs.", soft_wrap=True
    )
    ending = "." if key else "; compare it with the organization's, or use --key FINGERPRINT."
    out.print(f"Signed with the key {plain(summary['fingerprint'])}{ending}", soft_wrap=True)
