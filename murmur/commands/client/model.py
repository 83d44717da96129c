"""`murmur client model`: an organization gets its results with its own key, without an account."""

from pathlib import Path
from typing import Annotated

import typer

from murmur.commands.client.consent import HERE, Site
from murmur.commands.output import exit_on_error, out, plain

model = typer.Typer(help="Models that this organization contributed to.", no_args_is_help=True, suggest_commands=False)


@model.command()
def pull(
    version: Annotated[str, typer.Argument(help="NAME@ALIAS, NAME or RUN")],
    to: Annotated[Path, typer.Option("--out", help="file to write")] = Path("model.safetensors"),
    directory: Site = HERE,
) -> None:
    """Download a finished or promoted model that this organization contributed to."""
    from murmur.clients.settings import load_settings
    from murmur.commands.client.study import recorded_link

    with exit_on_error(), recorded_link(load_settings(directory)) as link:
        sha256 = link.pull(version, to)
    out.print(f"saved [bold]{plain(to)}[/], SHA-256 {sha256[:12]}", soft_wrap=True)
