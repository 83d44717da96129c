"""`murmur client model`: an organization gets its results with its own key, without an account."""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import Annotated
from urllib.parse import quote

import typer

from murmur.commands.client.group import HERE, Site
from murmur.output import exit_on_error, out, plain

model = typer.Typer(help="Models that this organization contributed to.", no_args_is_help=True, suggest_commands=False)


@model.command()
def pull(
    version: Annotated[str, typer.Argument(help="NAME@ALIAS, NAME or RUN")],
    to: Annotated[Path, typer.Option(help="file to write")] = Path("model.safetensors"),
    directory: Site = HERE,
) -> None:
    """Download a finished or promoted model that this organization contributed to."""
    from murmur.clients.settings import load_settings
    from murmur.commands.client.study import recorded_link
    from murmur.protocol.errors import PeerError
    from murmur.protocol.system.files import whole_file

    path, digest = f"/v1/models/{quote(version, safe='')}", hashlib.sha256()
    with (
        exit_on_error(),
        recorded_link(load_settings(directory)) as link,
        link.open("GET", path) as response,
        whole_file(to) as file,
    ):
        for chunk in response.iter_raw():
            digest.update(chunk)
            file.write(chunk)
        if digest.hexdigest() not in response.headers.get("ETag", ""):
            raise PeerError("the download does not have the model's SHA-256: try again")
    out.print(f"saved [bold]{plain(to)}[/], SHA-256 {digest.hexdigest()[:12]}", soft_wrap=True)
