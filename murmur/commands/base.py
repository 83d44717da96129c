"""`murmur base …`: install pretrained models for the built-in tasks."""

from pathlib import Path
from typing import Annotated

import typer

from murmur.commands.options import Json
from murmur.commands.output import USAGE, exit_on_error, fail, out, plain, print_json

base = typer.Typer(help="Pretrained models that runs start from.", no_args_is_help=True, suggest_commands=False)

Name = Annotated[str, typer.Argument(help="name on the Hugging Face Hub, as owner/name")]
Bases = Annotated[
    Path | None, typer.Option("--bases", help="folder of all bases \\[default: MURMUR_BASES or ~/.cache/murmur/bases]")
]


@base.command()
def get(
    name: Name,
    source: Annotated[
        Path | None, typer.Option("--from", exists=True, file_okay=False, help="copy this folder instead")
    ] = None,
    site: Annotated[
        Path | None, typer.Option("--dir", help="the agent's folder: download from its coordinator instead")
    ] = None,
    licence: Annotated[str, typer.Option("--license", help="its license, if the model card states none")] = "",
    bases: Bases = None,
    json_: Json = False,
    revision: Annotated[
        str | None, typer.Option("--revision", help="commit, tag or branch at the hub \\[default: main]")
    ] = None,
) -> None:
    """Download a base with its license, or verify an installed one. Prints the lines for a recipe."""
    from murmur.clients.settings import load_settings
    from murmur.commands.client.study import recorded_link
    from murmur.tasks.bases import get_base, receive_base

    if site and (source or licence or revision):
        fail("--dir gets the coordinator's files and license: remove --from, --license and --revision", USAGE)

    with exit_on_error():
        if site:
            # Connect as this client. The requests go into the site's record of what it sends.
            with recorded_link(load_settings(site)) as link:
                installed = receive_base(name, bases, link.base_file)
        else:
            installed = get_base(name, bases, source=source, licence=licence, revision=revision)

    if json_:
        return print_json(
            {"name": name, "sha256": installed.sha256, "license": installed.licence, "folder": str(installed.folder)}
        )
    out.print(
        f"[bold]{plain(installed.folder)}[/], license {plain(installed.licence)}. For the recipe:", soft_wrap=True
    )
    typer.echo(f'\n[model]\nbase = "{name}"\nsha256 = "{installed.sha256}"')


@base.callback()
def _group() -> None:
    """Pretrained models that runs start from."""
