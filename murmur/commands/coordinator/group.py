"""`murmur coordinator …`: run a coordinator, manage clients and users, and make backups."""

from __future__ import annotations

import sys
from collections.abc import Generator, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from murmur.options import Json
from murmur.output import err, exit_on_error, out, plain, print_json, print_table, shell_command

if TYPE_CHECKING:
    from pydantic import BaseModel

    from murmur.client import Client
    from murmur.coordinator.service.sign_in import People
    from murmur.protocol.views.roles import Role

coordinator = typer.Typer(
    help="Run a coordinator, and manage its clients and users.", no_args_is_help=True, suggest_commands=False
)

Data = Annotated[Path | None, typer.Option("--data", help="data folder of a coordinator on this machine")]


@coordinator.command("init")
def found_coordinator(
    folder: Annotated[Path, typer.Argument(help="folder for murmur.toml and the data")] = Path(),
) -> None:
    """Write murmur.toml with every setting and create the data folder. Starts and overwrites nothing."""
    from murmur.commands.coordinator.init import found

    with exit_on_error():
        path, data = found(folder)
    said = "has every setting; remove the # from those that you change"
    out.print(f"[bold]{plain(path)}[/] {said}", soft_wrap=True)
    there = "" if folder == Path() else f" in {plain(folder)}"
    out.print(f"start it with `murmur coordinator serve`{there}; its data is in {plain(data)}", soft_wrap=True)


@coordinator.command()
def serve(
    data: Annotated[Path | None, typer.Option(help="data folder \\[default: murmur-data]")] = None,
    database: Annotated[str | None, typer.Option(help="SQLAlchemy URL \\[default: SQLite in the data folder]")] = None,
    blobs: Annotated[
        str | None,
        typer.Option(
            metavar="FOLDER|S3",
            help="folder for models and updates, or s3://bucket/prefix (needs the extra s3 and AWS_… variables) "
            "\\[default: blobs in the data folder]",
        ),
    ] = None,
    host: Annotated[str | None, typer.Option(help="address to listen on \\[default: 127.0.0.1]")] = None,
    port: Annotated[int | None, typer.Option(help="port; 0: any free port \\[default: 8443]")] = None,
    public_host: Annotated[
        list[str] | None,
        typer.Option(help="host name that agents use for this machine; repeatable, invitations have the first"),
    ] = None,
    tls_cert: Annotated[
        Path | None, typer.Option(help="certificate chain (PEM) \\[default: from the coordinator's own CA]")
    ] = None,
    tls_key: Annotated[Path | None, typer.Option(help="key for --tls-cert")] = None,
    insecure_http: Annotated[
        bool | None, typer.Option("--insecure-http", help="no TLS; works on loopback only")
    ] = None,
    json_: Json = False,
    public_url: Annotated[
        str | None, typer.Option(help="address behind a reverse proxy, for example https://host:8443/murmur/")
    ] = None,
) -> None:
    """Start the coordinator and print a one-time sign-in link for the dashboard."""
    import logging

    from murmur.browser_studies import BrowserStudies
    from murmur.clients.logs import of_service
    from murmur.coordinator.serve import Address
    from murmur.coordinator.serve import serve as serve_until_stopped
    from murmur.coordinator.settings import Settings

    of_service(logging.INFO)
    logging.getLogger("alembic").setLevel(logging.WARNING)
    given = {
        "data": data,
        "database": database,
        "blobs": blobs,
        "host": host,
        "port": port,
        "public_host": tuple(public_host) if public_host else None,
        "public_url": public_url,
        "tls_cert": tls_cert,
        "tls_key": tls_key,
        "insecure_http": insecure_http,
    }

    def started(address: Address) -> None:
        if json_:
            print_json({"url": address.url, "login": address.login})
        else:
            out.print(f"coordinator at [bold]{address.url}[/]")
            once = ", once, within 15 minutes" if "?link=" in address.login else ""
            out.print(f"sign in{once}: [bold]{address.login}[/]", soft_wrap=True)

    with exit_on_error():
        serve_until_stopped(Settings.read(**given), started=started, studies=BrowserStudies)


@coordinator.command()
def invite(
    name: Annotated[str, typer.Argument(help="the client's name")],
    study: Annotated[str, typer.Option(help="study that the client is to take part in")] = "",
    compose: Annotated[
        bool, typer.Option("--compose", help="write a folder to send, with which the agent runs in a container")
    ] = False,
    folder: Annotated[Path | None, typer.Option("--to", help="that folder \\[default: the client's name]")] = None,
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
) -> None:
    """Create an invitation. The organization runs the printed command once."""
    from murmur.options import parse_pairs, parse_values
    from murmur.protocol.joining import enroll_command
    from murmur.protocol.system.client_folder import ClientFolder

    if folder and not compose:
        raise typer.BadParameter("--to needs --compose")
    folder = folder or Path(name)
    tasks = parse_pairs(task) if compose else {}
    to_send = ClientFolder(
        path=folder, image=image, tasks=tasks, options=parse_values(option), study=study, table=table
    )
    with exit_on_error():
        if compose:
            to_send.check()
        with connected(data) as c:
            view = c.invite(name)
            if display_name or contact:
                c.describe_client(name, display_name=display_name, contact=contact)
        if view.only_here:
            err.print(
                "[yellow]This invitation works only on this machine, and not in a container. For others, restart the "
                "coordinator with --host 0.0.0.0 --public-host NAME (or MURMUR_PUBLIC_HOST) and invite again.[/]"
            )
        if compose:
            to_send.write(view)
    if compose and not json_:
        out.print(f"Send the folder {plain(folder.absolute())} to {name}.", soft_wrap=True)
        out.print("There, they name their data in .env, and run `docker compose up -d`.")
        err.print(f"[dim]It has an invitation, which works once, until {view.expires_at:%Y-%m-%d %H:%M} UTC.[/]")
    elif json_:
        print_json(view.model_dump(mode="json"))
    else:
        flags = {"--task": task or (), "--option": option or (), "--study": [study], "--table": [table]}
        options = (word for flag, values in flags.items() for value in values if value for word in (flag, value))
        out.print(plain(enroll_command(view.join, name, *options)), soft_wrap=True)
        err.print(f"[dim]Send this command to {name}. It works once, until {view.expires_at:%Y-%m-%d %H:%M} UTC.[/]")


@coordinator.command("invitations")
def invitations(
    withdraw: Annotated[str, typer.Option(metavar="NAME", help="withdraw the unused invitation for a client")] = "",
    data: Data = None,
    json_: Json = False,
) -> None:
    """List invitations, or withdraw one."""
    with exit_on_error(), connected(data) as c:
        if withdraw:
            c.withdraw_invitation(withdraw)
            if json_:
                return print_json({"withdrawn": withdraw})
            return out.print(f"the invitation for {plain(withdraw)} is withdrawn")
        _show(c.invitations(), "Invitations", json_, hidden=("join",))


@coordinator.command("clients")
def list_clients(data: Data = None, json_: Json = False) -> None:
    """List clients with their key fingerprints, and why they are not working."""
    from murmur.protocol.views.task_files import differing_tasks
    from murmur.web.text.waits import wait_lines

    with exit_on_error(), connected(data) as c:
        found = c.clients()
    if json_:
        return print_json([v.model_dump(mode="json") for v in found])
    rows = (
        (v.id, "suspended" if v.suspended_by else v.state, "online" if v.online else "away", v.seen_at, v.fingerprint)
        for v in found
    )
    for name, tasks in differing_tasks(found).items():
        err.print(f"[yellow]{name}[/]: its code of the task {', '.join(tasks)} is not that of most clients")
    print_table("Clients", ("client", "state", "", "seen", "fingerprint"), rows)
    for line in wait_lines([wait for v in found for wait in v.waits]):
        out.print(plain(line), soft_wrap=True)


@coordinator.command()
def approve(name: Annotated[str, typer.Argument(help="the client's name")], data: Data = None) -> None:
    """Approve a client. Compare its key fingerprint with the organization first."""
    with exit_on_error(), connected(data) as c:
        c.approve(name)
    out.print(f"{plain(name)} is active")


@coordinator.command()
def suspend(name: Annotated[str, typer.Argument(help="the client's name")], data: Data = None) -> None:
    """Keep a client out of all rounds until it is reinstated. Runs that need it wait."""
    with exit_on_error(), connected(data) as c:
        c.suspend(name)
    out.print(f"{plain(name)} is suspended")


@coordinator.command()
def reinstate(name: Annotated[str, typer.Argument(help="the client's name")], data: Data = None) -> None:
    """Let a suspended client take part again."""
    with exit_on_error(), connected(data) as c:
        c.reinstate(name)
    out.print(f"{plain(name)} is active")


@coordinator.command()
def revoke(name: Annotated[str, typer.Argument(help="the client's name")], data: Data = None) -> None:
    """Revoke a client. Its key is no longer accepted."""
    with exit_on_error(), connected(data) as c:
        c.revoke(name)
    out.print(f"{plain(name)} is revoked")


@coordinator.command("user")
def user(
    name: Annotated[str, typer.Argument(help="without a name: list all")] = "",
    role: Annotated[
        str, typer.Option(help="viewer, researcher or admin \\[default: viewer for a new user, else unchanged]")
    ] = "",
    link: Annotated[bool, typer.Option("--link", help="print a sign-in link instead of asking for a password")] = False,
    remove: Annotated[bool, typer.Option("--remove", help="remove the user with all sessions and tokens")] = False,
    data: Data = None,
    json_: Json = False,
) -> None:
    """List users, or add or change one. Asks for a password, unless you use --link."""
    with exit_on_error(), _people(data) as people:
        if not name:
            return _show(people.all(), "Users", json_)
        known = people.find(name)
        if remove:
            people.remove(known or name)
            if json_:
                return print_json({"removed": known or name})
            return out.print(f"{plain(known or name)} is removed")
        wanted = _role(role) if role else None
        given = "" if link else _ask_password(may_stay=known is not None and wanted is not None)
        if known is None:
            known = people.add(name, wanted or "viewer", given or None)
        else:
            if wanted:
                people.set_role(known, wanted)
            if given:
                people.reset_password(known, given)
        acts_as = next(u.role for u in people.all() if u.name == known)
    if json_:
        from murmur.commands.coordinator.accounts import sign_in_link

        return print_json({"name": known, "role": acts_as} | ({"login": sign_in_link(data, known)} if link else {}))
    if link:
        return _print_link(data, known)
    out.print(f"{plain(known)} can sign in as {acts_as}")


def _ask_password(*, may_stay: bool) -> str:
    """may_stay: an empty answer keeps the password."""
    if may_stay:
        said = "password (empty: unchanged)"
        return typer.prompt(said, hide_input=True, confirmation_prompt=True, default="", show_default=False)
    return typer.prompt("password", hide_input=True, confirmation_prompt=True)


@coordinator.command("token")
def token(
    name: Annotated[
        str, typer.Argument(help="account that the token acts as \\[default: the operator of this machine, an admin]")
    ] = "",
    days: Annotated[float, typer.Option(min=0.01, help="lifetime of the token")] = 90,
    role: Annotated[str, typer.Option(help="role: viewer, researcher or admin \\[default: the account's]")] = "",
    label: Annotated[str, typer.Option("--for", help="description, shown in lists")] = "",
    list_: Annotated[bool, typer.Option("--list", help="list tokens and sessions instead")] = False,
    withdraw: Annotated[str, typer.Option(metavar="ID", help="revoke a token or end a session instead")] = "",
    data: Data = None,
    json_: Json = False,
) -> None:
    """Create an API token for MURMUR_TOKEN. It is printed only once."""
    with exit_on_error(), _people(data) as people:
        if list_:
            return _show(people.credentials(), "Tokens and sessions", json_, hidden=("created_at",))
        if withdraw:
            people.withdraw(withdraw)
            if json_:
                return print_json({"withdrawn": withdraw})
            return out.print(f"revoked {plain(withdraw)}")
        account = (people.find(name) or name) if name else None
        made = people.api_token(account, lifetime_s=days * 86_400, label=label, role=_role(role) if role else None)
    if json_:
        return print_json(made.model_dump(mode="json"))
    sys.stdout.write(made.token + "\n")


def _role(text: str) -> Role:
    from murmur.protocol.views.roles import ROLES

    if text not in ROLES:
        raise typer.BadParameter("viewer, researcher or admin", param_hint="--role")
    return text


def _show(found: Sequence[BaseModel], title: str, as_json: bool, hidden: tuple[str, ...] = ()) -> None:
    rows = [view.model_dump(mode="json" if as_json else "python", exclude={"token"}) for view in found]
    if as_json:
        return print_json(rows)
    names = [name for name in (rows[0] if rows else ()) if name not in hidden]
    columns = [name.removesuffix("_at") for name in names]
    print_table(title, columns, ([row[name] for name in names] for row in rows))


def _print_link(data: Path | None, name: str | None) -> None:
    from murmur.commands.coordinator.accounts import sign_in_link

    out.print(plain(sign_in_link(data, name)), soft_wrap=True)


@coordinator.command("sign-in")
def sign_in_policy(
    second_factor: Annotated[
        bool | None, typer.Option("--require-second-factor/--optional-second-factor", help="for all accounts")
    ] = None,
    token_days: Annotated[int | None, typer.Option(min=0, max=3650, help="maximum age of API tokens; 0: none")] = None,
    reset: Annotated[str, typer.Option(metavar="USER", help="remove a user's second factor")] = "",
    data: Data = None,
    json_: Json = False,
) -> None:
    """Show or change the sign-in policy. It also applies to existing sessions and API tokens."""
    from murmur.commands.coordinator.accounts import second_factors_of
    from murmur.protocol.views.account_names import OPERATOR

    changes = {k: v for k, v in (("second_factor", second_factor), ("token_days", token_days)) if v is not None}
    with exit_on_error(), second_factors_of(data) as factors:
        if reset:
            factors.remove(reset, by=OPERATOR)
            err.print(f"the second factor of {plain(reset)} is removed")
        policy = factors.policy().model_copy(update=changes)
        if changes:
            factors.set_policy(policy, by=OPERATOR)
    if json_:
        return print_json(policy.model_dump())
    out.print(f"second factor: {'required' if policy.second_factor else 'optional'}")
    out.print(f"maximum age of API tokens: {f'{policy.token_days} days' if policy.token_days else 'none'}")


@coordinator.command("login")
def login_link(data: Data = None) -> None:
    """Print a one-time sign-in link for the dashboard, as the operator of this machine."""
    with exit_on_error():
        _print_link(data, None)


@coordinator.command("certificate")
def certificate(
    remove: Annotated[str, typer.Option(metavar="HOST", help="remove a host name that no agent uses any more")] = "",
    data: Data = None,
    json_: Json = False,
) -> None:
    """Show the host names and expiry date of the server's own certificate, or remove a name. No restart is needed."""
    from murmur.commands.coordinator.certificate import certificate_of

    with exit_on_error():
        names, expires = certificate_of(data, without=remove)
    if json_:
        return print_json({"hosts": names, "expires_at": expires.isoformat()})
    out.print(f"valid until {expires:%Y-%m-%d} for {plain(', '.join(names))}", soft_wrap=True)


Incomplete = Annotated[bool, typer.Option("--incomplete", help="accept that models are missing or damaged")]


@coordinator.command("backup")
def back_up(
    to: Annotated[Path, typer.Argument(help="folder to create")], data: Data = None, incomplete: Incomplete = False
) -> None:
    """Back up a coordinator while it runs: database, models, settings and CA."""
    from murmur.coordinator.backup import backup
    from murmur.coordinator.settings import Settings

    with exit_on_error():
        count = backup(Settings.read(data=data), to, incomplete=incomplete)
    said = f"backed up the database, the settings, the keys and the files ({count}) to {plain(to)}"
    out.print(
        f"{said}; restore with `{shell_command('murmur', 'coordinator', 'restore', to)} --data …`", soft_wrap=True
    )


@coordinator.command("restore")
def restore_backup(
    source: Annotated[Path, typer.Argument(help="a backup's folder")], data: Data = None, incomplete: Incomplete = False
) -> None:
    """Check a backup and create a data folder from it, for `murmur coordinator serve --data`."""
    from murmur.coordinator.backup import restore
    from murmur.coordinator.settings import Settings

    with exit_on_error():
        settings = Settings.read(data=data)
        restore(source, settings, incomplete=incomplete)
    serve_it = shell_command("murmur", "coordinator", "serve", "--data", settings.data)
    if (file := settings.data / "murmur.toml").exists():
        serve_it = f"MURMUR_CONFIG={shell_command(file)} {serve_it}"
        out.print(f"check the settings in {plain(file)}, which lacks passwords and keys", soft_wrap=True)
    out.print(f"restored: continue with `{serve_it}`", soft_wrap=True)


@coordinator.command("migrate")
def migrate_database(data: Data = None) -> None:
    """Migrate the database without starting the coordinator. `serve` does this too."""
    from murmur.commands.coordinator.accounts import migrated

    with exit_on_error():
        before, after = migrated(data)
    out.print(
        f"database schema: {after}" + (", unchanged" if before == after else (f", before it was {before or 'none'}"))
    )


@coordinator.command()
def openapi() -> None:
    """Print the OpenAPI document of the HTTP API."""
    typer.echo(openapi_document(), nl=False)


def openapi_document() -> str:
    """The document for docs/openapi.json."""
    import json
    from tempfile import TemporaryDirectory

    from murmur.coordinator.app import create_app
    from murmur.coordinator.settings import Settings

    with TemporaryDirectory() as folder:
        app = create_app(Settings(data=Path(folder), database="", blobs="", insecure_http=True))
        document = app.openapi()
        app.state.parts.store.close()
    return json.dumps(document, indent=1) + "\n"


def connected(data: Path | None) -> Any:
    """The coordinator selected by options or environment."""
    from murmur.client import Client, find_access

    return Client(find_access(data))


@contextmanager
def knowing(data: Path | None, *runs: str) -> Generator[Client]:
    """The same for a command about runs: for an unknown id, the error suggests similar ones."""
    from murmur.protocol.errors import NotFound

    with exit_on_error(), connected(data) as client:
        try:
            yield client
        except NotFound as error:
            known = [r.id for id in runs for r in client.runs(search=id[:64], limit=500)]
            missing = next((id for id in runs if id not in known), None)
            if missing is None:
                raise
            near = next((id for id in known if id.startswith(missing)), None)
            hint = f"did you mean {near}?" if near else "see `murmur run list`"
            raise NotFound(f"{error.detail}: {hint}") from None


def _people(data: Path | None) -> AbstractContextManager[People]:
    from murmur.commands.coordinator.accounts import people_of

    return people_of(data)
