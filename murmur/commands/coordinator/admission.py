"""`murmur coordinator invite` and `approve`: admit one site or several."""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from murmur.commands.connection import Data, connected
from murmur.commands.options import Json
from murmur.commands.output import FAILED, confirms, err, exit_on_error, out, plain, print_json

if TYPE_CHECKING:
    from murmur.protocol.views.clients import ClientView, InvitationView

Name = Annotated[str, typer.Argument(help="the site's name")]
Others = Annotated[list[str] | None, typer.Argument(help="the names of further sites")]


def invite(
    name: Name,
    others: Others = None,
    study: Annotated[str, typer.Option(help="study that the client is to take part in")] = "",
    compose: Annotated[
        bool, typer.Option("--compose", help="write a folder to send, with which the agent runs in a container")
    ] = False,
    folder: Annotated[Path | None, typer.Option("--out", help="that folder \\[default: the client's name]")] = None,
    task: Annotated[
        list[str] | None,
        typer.Option(help="task that the client is to install: name or name=file.py:Class, repeatable"),
    ] = None,
    option: Annotated[
        list[str] | None, typer.Option("--option", "-o", help="task option as task.key=value, repeatable")
    ] = None,
    table: Annotated[str, typer.Option(metavar="FILE", help="name of the site's table for --study, if known")] = "",
    image: Annotated[str, typer.Option(help="image for --compose")] = "murmur-client",
    data: Data = None,
    json_: Json = False,
    display_name: Annotated[str, typer.Option(help="name of the organization, as pages and messages show it")] = "",
    contact: Annotated[str, typer.Option(help="whom to call at the organization")] = "",
    start: Annotated[
        bool, typer.Option("--start", help="let the command also check the data and run the agent")
    ] = False,
) -> None:
    """Create an invitation for each site. Its organization runs the printed command once."""
    from murmur.commands.options import parse_pairs, parse_values
    from murmur.protocol.joining import enroll_command
    from murmur.protocol.system.client_folder import ClientFolder

    names = [*dict.fromkeys([name, *(others or ())])]
    if folder and not compose:
        raise typer.BadParameter("--out needs --compose")
    if len(names) > 1 and (folder or display_name or contact):
        raise typer.BadParameter("--out, --display-name and --contact are for one site at a time")
    if start and study:
        raise typer.BadParameter("a study's sites must map their columns before they start: remove --start")

    def compose_folder(site: str) -> ClientFolder:
        path = folder or Path(site)
        return ClientFolder(path=path, image=image, tasks=parse_pairs(task), options=options, study=study, table=table)

    options = parse_values(option)
    arguments = _flag_arguments(
        {"--task": task or (), "--option": option or (), "--study": [study], "--table": [table]}
    )
    if start:
        arguments.append("--start")

    # Each site gets either a command to run, or with --compose a folder that runs the agent in a container.
    folders = {site: compose_folder(site) for site in names} if compose else {}
    with exit_on_error():
        for site_folder in folders.values():
            site_folder.check()  # before an invitation is created

        invitations: list[InvitationView] = []
        with connected(data) as client:
            for site in names:
                invitation = client.invite(site)
                invitations.append(invitation)
                if display_name or contact:
                    client.describe_client(site, display_name=display_name, contact=contact)
                if compose:
                    folders[site].write(invitation)

                if compose and not json_:
                    out.print(f"Send the folder {plain(folders[site].path.absolute())} to {site}.", soft_wrap=True)
                elif not json_:
                    out.print(plain(enroll_command(invitation.join, site, *arguments)), soft_wrap=True)

    if compose and invitations[0].only_here:
        err.print(
            "[yellow]This invitation works only on this machine, and not in a container. Restart the coordinator with "
            "--public-host NAME (or MURMUR_PUBLIC_HOST) and invite again.[/]"
        )
    if json_:
        documents = [invitation.model_dump(mode="json") for invitation in invitations]
        print_json(documents if len(names) > 1 else documents[0])
    else:
        _print_instructions(invitations, compose=compose)


def _print_instructions(invitations: Sequence[InvitationView], *, compose: bool) -> None:
    first, *others = invitations
    expiry = f"{first.expires_at:%Y-%m-%d %H:%M} UTC"
    if compose:
        out.print("There, they name their data in .env, and run `docker compose up -d`.")
        err.print(f"[dim]It has an invitation, which works once, until {expiry}.[/]")
    elif first.only_here:
        where = "each command on this machine, with its own --dir" if others else "this command on this machine"
        err.print(f"[dim]Run {where}. It works once, until {expiry}.[/]")
        err.print("[dim]Other machines need a coordinator that serves with --public-host NAME.[/]")
    else:
        what = "each site only its own command" if others else f"this command to {first.name}"
        err.print(f"[dim]Send {what}. It works once, until {expiry}.[/]")


def _flag_arguments(values_by_flag: dict[str, Sequence[str]]) -> list[str]:
    """Return the words of a command line that repeats each flag for each of its values, except empty ones."""
    words: list[str] = []
    for flag, values in values_by_flag.items():
        for value in values:
            if value:
                words += [flag, value]
    return words


def approve(name: Name, others: Others = None, data: Data = None) -> None:
    """Approve sites. Compare their key fingerprints with them first: for several, it shows each and asks."""
    names = [*dict.fromkeys([name, *(others or ())])]
    with exit_on_error(), connected(data) as client:
        confirmed = {name: ""} if len(names) == 1 else _confirmed_fingerprints(names, client.clients())
        for site, fingerprint in confirmed.items():
            client.approve(site, fingerprint)
            out.print(f"{plain(site)} is active")
    if len(confirmed) < len(names):
        raise typer.Exit(FAILED)


def _confirmed_fingerprints(names: Sequence[str], sites: Sequence[ClientView]) -> dict[str, str]:
    """Return, by name, the fingerprints of these sites that the admin confirms."""
    enrolled = {site.id: site for site in sites if site.state != "revoked"}
    confirmed: dict[str, str] = {}
    for name in names:
        site = enrolled.get(name)
        if site is None:
            err.print(f"[yellow]{plain(name)} has not enrolled[/], so it is not approved")
        elif site.state == "active" or confirms(f"Has {name} told you the fingerprint {site.fingerprint}?"):
            confirmed[name] = site.fingerprint
        else:
            err.print(f"[yellow]{plain(name)} is not approved.[/] If its fingerprint differs, revoke it.")
    return confirmed
