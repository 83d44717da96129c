"""`murmur model …`: versions, aliases, and exports."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

import typer

from murmur import completion
from murmur.commands.coordinator.group import Data, connected, knowing
from murmur.commands.model.ask import ask
from murmur.commands.model.evaluate import evaluate
from murmur.commands.model.export import export
from murmur.options import Json
from murmur.output import USAGE, err, exit_on_error, fail, out, plain, print_json, print_table

model = typer.Typer(
    help="List, download, promote and export model versions.", no_args_is_help=True, suggest_commands=False
)

SHOWN = 50  # versions in a table, if no limit is given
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
    with knowing(data, *([run_id] if run_id else ())) as c:
        if run_id:
            c.run(run_id, rounds=0)  # raises an error for an unknown run
        found = c.versions(run_id, limit=limit if json_ else (limit or SHOWN) + 1)
    if json_:
        return print_json([v.model_dump(mode="json") for v in found])
    rows = (
        (f"{v.run}@{v.n}", ", ".join(v.aliases), v.sha256[:16], "deleted" if v.deleted else v.bytes, v.contributors,
         v.metrics.get("accuracy"), *([", ".join(m.client for m in v.missing)] if run_id else ()))
        for v in found[: limit or SHOWN]
    )  # fmt: skip
    columns = ("version", "aliases", "sha256", "bytes", "contributors", "accuracy", *(["missing"] if run_id else ()))
    print_table("Models", columns, rows)
    if len(found) > (limit or SHOWN):
        out.print(f"the newest {limit or SHOWN}; list more with --limit", soft_wrap=True)


@model.command("show")
def show_model(
    version: Version,
    data: Data = None,
    json_: Json = False,
) -> None:
    """Show a version: hash, metrics, aliases, lineage and participants."""
    from murmur.commands.run.report import find_version, show_lineage, show_version

    with exit_on_error(), connected(data) as c:
        found = find_version(c, version)
        lineage = c.lineage(found.run, found.n)
    if json_:
        facts = lineage.model_dump(mode="json", exclude={"version", "run", "metrics", "aliases"})
        return print_json(found.model_dump(mode="json") | {"lineage": facts})
    show_version(found)
    show_lineage(lineage)


@model.command()
def pull(
    version: Version,
    to: Annotated[Path, typer.Option("--to", help="file to write")] = Path("model.safetensors"),
    data: Data = None,
    json_: Json = False,
) -> None:
    """Download a version as a safetensors file and check its hash."""
    from murmur.aggregation.control_variates import extras
    from murmur.commands.run.report import find_version
    from murmur.protocol.tensors import read_layout

    with exit_on_error(), connected(data) as c:
        found = find_version(c, version)
        c.pull(found.sha256, to)
    if json_:
        return print_json({"file": str(to), "sha256": found.sha256, "run": found.run, "version": found.n})
    out.print(f"{found.run}@{found.n} is in [bold]{plain(to)}[/] ({found.bytes} bytes)")
    if held := extras(read_layout(to)):
        out.print(f"{len(held)} tensors named control/… belong to SCAFFOLD: leave them out when you load the model")


@model.command()
def promote(
    version: Version,
    alias: Annotated[str, typer.Option("--as", help="production, staging, or any name")],
    data: Data = None,
    json_: Json = False,
) -> None:
    """Point an alias to a version."""
    from murmur.commands.run.report import find_version

    with exit_on_error(), connected(data) as c:
        found = find_version(c, version)
        moved = c.promote(found.run, found.n, alias)
        new, old = (c.lineage(v.run, v.n).sites for v in (moved.version, moved.before or moved.version))
    if new and old and new != old:
        warning = f"Not comparable: it was measured at {', '.join(new)}, and {moved.before} at {', '.join(old)}."
        err.print(plain(warning), soft_wrap=True)
    _tell(moved, json_)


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
    with exit_on_error(), connected(data) as c:
        moved = c.rollback(name, alias)
    _tell(moved, json_)


@model.command()
def unalias(
    name: Annotated[str, typer.Argument(help="name of the model (the recipe's name)")],
    alias: Annotated[str, typer.Argument(help="production, staging, …")],
    data: Data = None,
    json_: Json = False,
) -> None:
    """Remove an alias. Its history stays."""
    with exit_on_error(), connected(data) as c:
        c.remove_alias(name, alias)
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
    with exit_on_error(), connected(data) as c:
        found = c.alias_history(name)
    if json_:
        return print_json([a.model_dump(mode="json") for a in found])
    rows = ((a.alias, a.action.replace("_", " "), a.version, a.before or "–", a.by, a.at) for a in found)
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

    with exit_on_error(), connected(data) as c:
        found = find_version(c, version)
        text = c.card(found.run, found.n, license=license_)
    if to is None:
        return typer.echo(text, nl=False)
    to.write_text(text)
    out.print(f"the card of {found.run}@{found.n} is in [bold]{plain(to)}[/]")


@model.command()
def delete(
    version: Annotated[str, typer.Argument(help="RUN@N or NAME@N", autocompletion=completion.versions)],
    data: Data = None,
) -> None:
    """Delete the file of a version. Its metrics and lineage stay."""
    from murmur.commands.run.report import find_version

    with exit_on_error(), connected(data) as c:
        found = find_version(c, version)
        if "@" not in version:
            fail(f"name one version, as in {found.run}@{found.n}; `murmur run delete` deletes a whole run", USAGE)
        c.delete_version(found.run, found.n)
    out.print(f"the file of {found.run}@{found.n} is deleted")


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

    if (every is not None or dry_run) if days is None else remove:
        fail("set a rule with --days, or remove one with --remove alone", USAGE)
    with exit_on_error(), connected(data) as c:
        if days is not None:
            count, held = c.set_retention(name, every=10 if every is None else every, days=days, dry_run=dry_run)
            if json_:
                return print_json({"versions": count, "bytes": held})
            due = f"{many(count, 'model file')} ({size(held)})"
            return out.print(
                f"this rule would delete {due}" if dry_run else f"rule set: it deletes {due} within an hour"
            )
        if remove:
            c.remove_retention(name)
        rules = c.retention()
    if json_:
        return print_json([rule.model_dump() for rule in rules])
    rows = ((rule.model or "all models", f"{rule.days:g}", rule.every or "–") for rule in rules)
    print_table("Retention rules", ("model", "after days", "keeps multiples of"), rows)


model.command()(export)


def _tell(moved: Any, as_json: bool) -> None:
    if as_json:
        return print_json(moved.model_dump(mode="json"))
    name = plain(f"{moved.model}@{moved.alias}")
    out.print(f"[bold]{name}[/] is now {moved.version}, {plain(moved.sha256)}", soft_wrap=True)


model.command()(evaluate)
model.command()(ask)
