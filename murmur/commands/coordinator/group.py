"""`murmur coordinator …`: run a coordinator, manage clients and users, and make backups."""

import sys
from collections.abc import Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from murmur.commands.connection import Data, connected
from murmur.commands.coordinator.admission import approve, invite
from murmur.commands.health import coordinator_health
from murmur.commands.options import Json
from murmur.commands.output import err, exit_on_error, out, plain, print_json, print_table, shell_command

if TYPE_CHECKING:
    from pydantic import BaseModel

    from murmur.coordinator.service.sign_in import People
    from murmur.protocol.views.roles import Role

MOVE_HEADINGS = {
    "uninformed": "No confirmation of the move since the coordinator started",
    "informed": "Informed of the move",
    "moved": "Moved",
}

coordinator = typer.Typer(
    help="Run a coordinator, and manage its clients and users.", no_args_is_help=True, suggest_commands=False
)


@coordinator.command("init")
def init_coordinator(
    folder: Annotated[Path, typer.Argument(help="folder for murmur.toml and the data")] = Path(),
) -> None:
    """Write murmur.toml with every setting and create the data folder. Starts and overwrites nothing."""
    from murmur.commands.coordinator.init import create_coordinator_folder, start_command

    with exit_on_error():
        path, data = create_coordinator_folder(folder)
    out.print(f"[bold]{plain(path)}[/] has every setting; remove the # from those that you change", soft_wrap=True)
    out.print(f"start it with `{plain(start_command(folder))}`; its data is in {plain(data)}", soft_wrap=True)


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
    host: Annotated[
        str | None, typer.Option(help="address to listen on \\[default: 127.0.0.1, or all with --public-host]")
    ] = None,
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

    from murmur.commands.coordinator.certificate import explain_browser_warning
    from murmur.coordinator.serve import Address
    from murmur.coordinator.serve import serve as serve_until_stopped
    from murmur.coordinator.settings import Settings
    from murmur.protocol.system.logs import start_service_log
    from murmur.study.browser import BrowserStudies

    start_service_log(logging.INFO)
    logging.getLogger("alembic").setLevel(logging.WARNING)

    # A flag that is None leaves its setting to the environment and murmur.toml.
    flags = {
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

    def print_address(address: Address) -> None:
        if json_:
            print_json({"url": address.url, "login": address.login})
        else:
            out.print(f"coordinator at [bold]{address.url}[/]")
            validity = ", once, within 15 minutes" if "?link=" in address.login else ""
            out.print(f"sign in{validity}: [bold]{address.login}[/]", soft_wrap=True)
            if address.own_certificates:
                err.print(f"\n{plain(explain_browser_warning(address.own_certificates))}\n", soft_wrap=True)

    with exit_on_error():
        serve_until_stopped(Settings.read(**flags), started=print_address, studies=BrowserStudies)


coordinator.command("health")(coordinator_health)
coordinator.command()(invite)


@coordinator.command("invitations")
def invitations(
    withdraw: Annotated[str, typer.Option(metavar="NAME", help="withdraw the unused invitation for a client")] = "",
    data: Data = None,
    json_: Json = False,
) -> None:
    """List invitations, or withdraw one."""
    with exit_on_error(), connected(data) as client:
        if withdraw:
            client.withdraw_invitation(withdraw)
            if json_:
                return print_json({"withdrawn": withdraw})
            return out.print(f"the invitation for {plain(withdraw)} is withdrawn")
        _show_views(client.invitations(), "Invitations", json_, hidden=("join",))


@coordinator.command("clients")
def list_clients(data: Data = None, json_: Json = False) -> None:
    """List sites with their key fingerprints, and why they are not working."""
    from murmur.protocol.views.task_files import differing_tasks
    from murmur.web.text.waits import wait_lines

    with exit_on_error(), connected(data) as client:
        sites = client.clients()
    if json_:
        return print_json([site.model_dump(mode="json") for site in sites])

    for name, tasks in differing_tasks(sites).items():
        err.print(f"[yellow]{name}[/]: its code of the task {', '.join(tasks)} is not that of most clients")

    rows: list[tuple[Any, ...]] = []
    for site in sites:
        state = "suspended" if site.suspended_by else site.state
        presence = ""  # an agent can't poll before it is approved, so only then is its presence known
        if site.state == "active":
            presence = "online" if site.online else "away"
        rows.append((site.id, state, presence, site.seen_at, site.fingerprint))
    print_table("Clients", ("client", "state", "", "seen", "fingerprint"), rows)

    for site in sites:  # not a column, which would cut the fingerprints in a narrow terminal
        if site.needed_upgrade:
            out.print(plain(f"{site.id}: {site.needed_upgrade}"), soft_wrap=True)

    if pending := [site.id for site in sites if site.state == "pending"]:
        out.print(f"Waiting for approval: {', '.join(pending)}")
        approve_command = shell_command("murmur", "coordinator", "approve", "NAME", data=data)
        out.print(f"Compare each fingerprint with its site, then: {approve_command}", soft_wrap=True)

    for state, heading in MOVE_HEADINGS.items():
        if names := [site.id for site in sites if site.move == state and site.state != "revoked"]:
            out.print(f"{heading}: {', '.join(names)}", soft_wrap=True)

    waits = [wait for site in sites for wait in site.waits]
    for line in wait_lines(waits):
        out.print(plain(line), soft_wrap=True)


coordinator.command()(approve)


@coordinator.command()
def suspend(name: Annotated[str, typer.Argument(help="the client's name")], data: Data = None) -> None:
    """Keep a site out of all rounds until it is reinstated. Runs that need it wait."""
    with exit_on_error(), connected(data) as client:
        client.suspend(name)
    out.print(f"{plain(name)} is suspended")


@coordinator.command()
def reinstate(name: Annotated[str, typer.Argument(help="the client's name")], data: Data = None) -> None:
    """Let a suspended site take part again."""
    with exit_on_error(), connected(data) as client:
        client.reinstate(name)
    out.print(f"{plain(name)} is active")


@coordinator.command()
def revoke(name: Annotated[str, typer.Argument(help="the client's name")], data: Data = None) -> None:
    """Revoke a site. Its key is no longer accepted."""
    with exit_on_error(), connected(data) as client:
        client.revoke(name)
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
    with exit_on_error(), _open_accounts(data) as people:
        if not name:
            return _show_views(people.all(), "Users", json_)

        account = people.find(name)  # the account's stored name, or None if it is new
        if remove:
            people.remove(account or name)
            if json_:
                return print_json({"removed": account or name})
            return out.print(f"{plain(account or name)} is removed")

        new_role = _parse_role(role) if role else None
        # Changing an existing user's role does not require a new password.
        password = "" if link else _ask_password(optional=account is not None and new_role is not None)
        if account is None:
            account = people.add(name, new_role or "viewer", password or None)
        else:
            if new_role:
                people.set_role(account, new_role)
            if password:
                people.reset_password(account, password)
        current_role = next(person.role for person in people.all() if person.name == account)

    if json_:
        from murmur.commands.coordinator.accounts import sign_in_link

        document = {"name": account, "role": current_role}
        if link:
            document["login"] = sign_in_link(data, account)
        return print_json(document)
    if link:
        return _print_link(data, account)
    out.print(f"{plain(account)} can sign in as {current_role}")


def _ask_password(*, optional: bool) -> str:
    """Ask for a password twice. If it is `optional`, the answer may be empty, which keeps the old password."""
    if optional:
        prompt = "password (empty: unchanged)"
        return typer.prompt(prompt, hide_input=True, confirmation_prompt=True, default="", show_default=False)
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
    with exit_on_error(), _open_accounts(data) as people:
        if list_:
            return _show_views(people.credentials(), "Tokens and sessions", json_, hidden=("created_at",))
        if withdraw:
            people.withdraw(withdraw)
            if json_:
                return print_json({"withdrawn": withdraw})
            return out.print(f"revoked {plain(withdraw)}")

        account = (people.find(name) or name) if name else None  # None stands for the operator
        token_role = _parse_role(role) if role else None
        credential = people.api_token(account, lifetime_s=days * 86_400, label=label, role=token_role)
    if json_:
        return print_json(credential.model_dump(mode="json"))
    sys.stdout.write(credential.token + "\n")


def _parse_role(text: str) -> Role:
    from murmur.protocol.views.roles import ROLES

    if text not in ROLES:
        raise typer.BadParameter("viewer, researcher or admin", param_hint="--role")
    return text


def _show_views(views: Sequence[BaseModel], title: str, as_json: bool, hidden: tuple[str, ...] = ()) -> None:
    """Print views as JSON, or as a table without the `hidden` fields. Their field `token` is never printed."""
    records = [view.model_dump(mode="json" if as_json else "python", exclude={"token"}) for view in views]
    if as_json:
        return print_json(records)

    fields = [field for field in records[0] if field not in hidden] if records else []
    columns = [field.removesuffix("_at") for field in fields]
    rows = ([record[field] for field in fields] for record in records)
    print_table(title, columns, rows)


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

    options = {"second_factor": second_factor, "token_days": token_days}
    changes = {name: value for name, value in options.items() if value is not None}
    # This opens the database directly. The audit log names the operator of this machine as the one who acted.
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
    maximum_age = f"{policy.token_days} days" if policy.token_days else "none"
    out.print(f"maximum age of API tokens: {maximum_age}")


@coordinator.command("login")
def login_link(data: Data = None) -> None:
    """Print a one-time sign-in link for the dashboard, as the operator of this machine."""
    with exit_on_error():
        _print_link(data, name=None)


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
    from murmur.commands.coordinator.recovery import restore_command
    from murmur.coordinator.backup import backup
    from murmur.coordinator.settings import Settings

    with exit_on_error():
        settings = Settings.read(data=data)
        file_count = backup(settings, to, incomplete=incomplete)
    summary = f"backed up the database, the settings, the keys and the files ({file_count}) to {plain(to)}"
    next_command = restore_command(settings, to, incomplete=incomplete)
    out.print(f"{summary}; restore with `{plain(next_command)}`", soft_wrap=True)


@coordinator.command("restore")
def restore_backup(
    source: Annotated[Path, typer.Argument(help="a backup's folder")], data: Data = None, incomplete: Incomplete = False
) -> None:
    """Check a backup and create a data folder from it, for `murmur coordinator serve --data`."""
    from murmur.commands.coordinator.checklist import show_checklist
    from murmur.commands.coordinator.recovery import show_how_to_start
    from murmur.coordinator.backup import restore
    from murmur.coordinator.settings import Settings

    with exit_on_error():
        settings = Settings.read(data=data)
        report = restore(source, settings, incomplete=incomplete)
        show_checklist(report, settings.data)
        show_how_to_start(settings)


@coordinator.command("pair")
def pair_storage(data: Data = None) -> None:
    """Use a database with a model store that is not its own, after one of them was lost without a backup."""
    from murmur.commands.coordinator.recovery import pair_and_report
    from murmur.coordinator.settings import Settings

    with exit_on_error():
        pair_and_report(Settings.read(data=data))


@coordinator.command("migrate")
def migrate_database(data: Data = None) -> None:
    """Migrate the database without starting the coordinator. `serve` does this too."""
    from murmur.commands.coordinator.accounts import upgrade_database

    with exit_on_error():
        before, after = upgrade_database(data)
    change = "unchanged" if before == after else f"before it was {before or 'none'}"
    out.print(f"database schema: {after}, {change}")


@coordinator.command()
def openapi() -> None:
    """Print the OpenAPI document of the HTTP API."""
    typer.echo(openapi_document(), nl=False)


def openapi_document() -> str:
    """Return the text of docs/openapi.json, from a temporary coordinator that is never started."""
    import json
    from tempfile import TemporaryDirectory

    from murmur.coordinator.app import create_app
    from murmur.coordinator.settings import Settings

    with TemporaryDirectory() as folder:
        app = create_app(Settings(data=Path(folder), database="", blobs="", insecure_http=True))
        document = app.openapi()
        app.state.parts.store.close()
    return json.dumps(document, indent=1) + "\n"


def _open_accounts(data: Path | None) -> AbstractContextManager[People]:
    """Open the accounts directly in the coordinator's database, so the coordinator need not be running."""
    from murmur.commands.coordinator.accounts import people_of

    return people_of(data)
