"""`murmur model …`: versions, aliases, and exports."""

from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from murmur.commands import completion
from murmur.commands.connection import Data, connect_for_runs, connected
from murmur.commands.model.ask import ask
from murmur.commands.model.evaluate import evaluate
from murmur.commands.model.export import export
from murmur.commands.options import Json
from murmur.commands.output import USAGE, err, exit_on_error, fail, out, plain, print_json, print_table
from murmur.protocol.system.commands import command_line

if TYPE_CHECKING:
    from murmur import Client
    from murmur.protocol.views.registry import AliasView, LineageView, VersionView

model = typer.Typer(
    help="List, download, promote and export model versions.", no_args_is_help=True, suggest_commands=False
)

DEFAULT_LIMIT = 50  # versions in a table
Version = Annotated[
    str,
    typer.Argument(
        help="NAME@ALIAS, NAME@N, RUN@N, NAME or RUN (latest), or a SHA-256",
        autocompletion=completion.versions,
    ),
]


@model.command("list")
def list_models(
    run_id: Annotated[
        str | None, typer.Option("--run", help="only versions of this run", autocompletion=completion.run_ids)
    ] = None,
    limit: Annotated[
        int | None, typer.Option(min=1, help="number of versions \\[default: 50; with --json, all]")
    ] = None,
    data: Data = None,
    json_: Json = False,
) -> None:
    """List model versions, newest first."""
    from murmur.protocol.preparation import prepared_run

    table_limit = limit or DEFAULT_LIMIT
    run_ids = [run_id] if run_id else []
    with connect_for_runs(data, *run_ids) as client:  # connects, and suggests a similar id for an unknown run
        if run_id:
            client.run(run_id, rounds=0)  # raises an error for an unknown run
        # One version more than the table has shows whether the list is cut off.
        versions = client.versions(run_id, limit=limit if json_ else table_limit + 1)
    if json_:
        return print_json([version.model_dump(mode="json") for version in versions])

    columns = ["version", "aliases", "sha256", "bytes", "contributors", "accuracy"]
    if run_id:  # only then do versions list their participants
        columns.append("missing")

    rows: list[list[object]] = []
    for version in versions[:table_limit]:
        if prepared_run(version.run) and not run_id:  # sums for shared values
            continue
        row: list[object] = [
            f"{version.run}@{version.n}",
            ", ".join(version.aliases),
            version.sha256[:16],
            "deleted" if version.deleted else version.bytes,
            version.contributors,
            version.metrics.get("accuracy"),
        ]
        if run_id:
            row.append(", ".join(absent.client for absent in version.missing))
        rows.append(row)

    print_table("Models", columns, rows)
    if len(versions) > table_limit:
        out.print(f"the newest {table_limit}; list more with --limit", soft_wrap=True)


@model.command("show")
def show_model(
    version: Version,
    data: Data = None,
    json_: Json = False,
) -> None:
    """Show a version: hash, metrics, aliases, lineage and participants."""
    from murmur.commands.run.report import find_version, show_lineage, show_version

    with exit_on_error(), connected(data) as client:
        view = find_version(client, version)
        lineage = client.lineage(view.run, view.n)

    if json_:
        lineage_fields = lineage.model_dump(mode="json", exclude={"version", "run", "metrics", "aliases"})
        return print_json(view.model_dump(mode="json") | {"lineage": lineage_fields})
    show_version(view)
    show_lineage(lineage)


@model.command()
def pull(
    version: Version,
    to: Annotated[
        Path, typer.Option("--out", help="file to write; for a Hugging Face model, a name without a suffix is a folder")
    ] = Path("model.safetensors"),
    data: Data = None,
    json_: Json = False,
) -> None:
    """Download a version as a safetensors file or as its library's folder, with its offered code. Check its hash."""
    from murmur.commands.model import library_folder
    from murmur.commands.model.offered_code import deliver_code, offered_code_of
    from murmur.commands.run.report import find_version

    with exit_on_error(), connected(data) as client:
        view = find_version(client, version)
        library_folder.pull(client, view, to)
        lineage = client.lineage(view.run, view.n)
        _warn_if_outdated(client, lineage)
        _print_pulled(view, to, json_)
        deliver_code(offered_code_of(client, lineage), to, is_quiet=json_)


def _print_pulled(view: VersionView, to: Path, json_: bool) -> None:
    from murmur.aggregation.control_variates import extras
    from murmur.commands.model import library_folder
    from murmur.protocol.tensors import read_layout

    if to.is_dir() and json_:
        return print_json({"folder": str(to), "sha256": view.sha256, "run": view.run, "version": view.n})
    if to.is_dir():
        return out.print(f"{view.run}@{view.n} is in [bold]{plain(to)}[/]. Its README.md says how to load it.")
    if json_:
        return print_json({"file": str(to), "sha256": view.sha256, "run": view.run, "version": view.n})
    out.print(f"{view.run}@{view.n} is in [bold]{plain(to)}[/] ({view.bytes} bytes)")
    library_folder.print_why_no_folder(to)
    if library_folder.has_library_folder(to):
        out.print("To get the folder for from_pretrained, give --out a name without a suffix.")
    # SCAFFOLD stores its control variates in the model's file.
    if extra_tensors := extras(read_layout(to)):
        out.print(
            f"{len(extra_tensors)} tensors named control/… belong to SCAFFOLD: leave them out when you load the model"
        )


@model.command()
def promote(
    version: Version,
    alias: Annotated[str, typer.Option("--as", help="production, staging, or any name")],
    data: Data = None,
    json_: Json = False,
) -> None:
    """Point an alias to a version."""
    from murmur.commands.run.report import find_version

    with exit_on_error(), connected(data) as client:
        view = find_version(client, version)
        lineage = client.lineage(view.run, view.n)
        _warn_if_outdated(client, lineage)
        change = client.promote(view.run, view.n, alias)
        previous = change.before or change.version  # a new alias has no previous version
        new_sites = lineage.sites
        old_sites = client.lineage(previous.run, previous.n).sites

    # These are the sites that measured each version; empty if they are unknown.
    if new_sites and old_sites and new_sites != old_sites:
        warning = (
            f"Its run has measured it at {', '.join(new_sites)}, and {change.before} was measured at "
            f"{', '.join(old_sites)}. Only `murmur model evaluate --against` compares them on the same patients."
        )
        err.print(plain(warning), soft_wrap=True)
    _print_alias_change(change, json_)


@model.command()
def rollback(
    name: Annotated[
        str, typer.Argument(help="name of the model (the recipe's name)", autocompletion=completion.model_names)
    ],
    alias: Annotated[str, typer.Argument(help="production, staging, …")],
    data: Data = None,
    json_: Json = False,
) -> None:
    """Return an alias to its previous version."""
    with exit_on_error(), connected(data) as client:
        change = client.rollback(name, alias)
    _print_alias_change(change, json_)


@model.command()
def unalias(
    name: Annotated[str, typer.Argument(help="name of the model (the recipe's name)")],
    alias: Annotated[str, typer.Argument(help="production, staging, …")],
    data: Data = None,
    json_: Json = False,
) -> None:
    """Remove an alias. Its history stays."""
    with exit_on_error(), connected(data) as client:
        client.remove_alias(name, alias)
    if json_:
        return print_json({"model": name, "alias": alias, "removed": True})
    out.print(f"[bold]{plain(name)}@{plain(alias)}[/] is removed")


@model.command()
def history(
    name: Annotated[
        str, typer.Argument(help="name of the model (the recipe's name)", autocompletion=completion.model_names)
    ],
    data: Data = None,
    json_: Json = False,
) -> None:
    """List all changes of a model's aliases, newest first."""
    with exit_on_error(), connected(data) as client:
        changes = client.alias_history(name)
    if json_:
        return print_json([change.model_dump(mode="json") for change in changes])
    rows = (
        (change.alias, change.action.replace("_", " "), change.version, change.before or "–", change.by, change.at)
        for change in changes
    )
    print_table(f"Aliases of {name}", ("alias", "", "to", "rollback to", "by", "at"), rows)


@model.command()
def card(
    version: Version,
    to: Annotated[Path | None, typer.Option("--out", help="file to write, instead of the terminal")] = None,
    license_: Annotated[str, typer.Option("--license", help="license, for example apache-2.0")] = "",
    data: Data = None,
) -> None:
    """Print a version's model card in Markdown."""
    from murmur.commands.run.report import find_version

    with exit_on_error(), connected(data) as client:
        view = find_version(client, version)
        text = client.card(view.run, view.n, license=license_)

    if to is None:
        return typer.echo(text, nl=False)
    to.write_text(text)
    out.print(f"the card of {view.run}@{view.n} is in [bold]{plain(to)}[/]")


@model.command()
def delete(
    version: Annotated[str, typer.Argument(help="RUN@N or NAME@N", autocompletion=completion.versions)],
    data: Data = None,
) -> None:
    """Delete the file of a version. Its metrics and lineage stay."""
    from murmur.commands.run.report import find_version

    with exit_on_error(), connected(data) as client:
        view = find_version(client, version)
        if "@" not in version:
            delete_command = command_line("murmur", "run", "delete", view.run, data=data)
            fail(f"name one version, as in {view.run}@{view.n}; `{delete_command}` deletes a whole run", USAGE)
        client.delete_version(view.run, view.n)
    out.print(f"the file of {view.run}@{view.n} is deleted")


@model.command()
def retention(
    name: Annotated[
        str | None,
        typer.Argument(help="model \\[default: all without their own rule]", autocompletion=completion.model_names),
    ] = None,
    days: Annotated[int | None, typer.Option(min=0, help="set a rule: delete files after this many days")] = None,
    every: Annotated[
        int | None, typer.Option(min=0, help="also keep multiples of this number; 0: none, 1: all \\[default: 10]")
    ] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="only count what the rule would delete now")] = False,
    remove: Annotated[bool, typer.Option("--remove", help="remove the rule")] = False,
    data: Data = None,
    json_: Json = False,
) -> None:
    """List, set or remove rules that delete old model files. First, newest, best and aliased versions always stay."""
    from murmur.web.text.labels import many, size

    lacks_days = days is None and (every is not None or dry_run)
    sets_and_removes = days is not None and remove
    if lacks_days or sets_and_removes:
        fail("set a rule with --days, or remove one with --remove alone", USAGE)

    with exit_on_error(), connected(data) as client:
        if days is not None:
            due = client.set_retention(name, every=10 if every is None else every, days=days, dry_run=dry_run)
            if json_:
                return print_json({"versions": due.versions, "bytes": due.bytes})
            files = f"{many(due.versions, 'model file')} ({size(due.bytes)})"
            if dry_run:
                return out.print(f"this rule would delete {files}")
            return out.print(f"rule set: it deletes {files} within an hour")

        if remove:
            client.remove_retention(name)
        rules = client.retention()

    if json_:
        return print_json([rule.model_dump() for rule in rules])
    rows = ((rule.model or "all models", f"{rule.days:g}", rule.every or "–") for rule in rules)
    print_table("Retention rules", ("model", "after days", "keeps multiples of"), rows)


model.command()(export)
model.command()(evaluate)
model.command()(ask)


def _warn_if_outdated(client: Client, lineage: LineageView) -> None:
    """Warn of a failed run's unfinished version, and of a study's result that a later change has outdated."""
    from murmur.protocol.errors import NotFound
    from murmur.protocol.run_kinds import RunKind

    run = lineage.run
    if run.state == "failed":
        err.print(plain(f"The run {run.id} has failed, so its model is unfinished."), style="yellow", soft_wrap=True)
    if run.has_failed_extension:
        warning = f"The further rounds of {run.id} have failed, so its model is unfinished."
        err.print(plain(warning), style="yellow", soft_wrap=True)
    if run.recipe.run_kind is not RunKind.ANALYSIS or run.state != "finished":
        return
    with suppress(NotFound):  # without its study or its last version, there is nothing to compare
        for warning in client.study(run.recipe.task).result(run.id).history_warnings:
            err.print(plain(warning), style="yellow", soft_wrap=True)


def _print_alias_change(change: AliasView, as_json: bool) -> None:
    if as_json:
        return print_json(change.model_dump(mode="json"))
    name = plain(f"{change.model}@{change.alias}")
    out.print(f"[bold]{name}[/] is now {change.version}, {plain(change.sha256)}", soft_wrap=True)
