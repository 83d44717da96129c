"""`murmur client backup | restore`."""

from pathlib import Path
from typing import Annotated

import typer

from murmur.commands.client.consent import HERE, Site
from murmur.commands.output import exit_on_error, out, plain, shell_command


def backup(to: Annotated[Path, typer.Argument(help="a new folder")], directory: Site = HERE) -> None:
    """Copy this site's key, settings, record, privacy ledger and local state. The agent may be running."""
    from murmur.clients.site import backups

    with exit_on_error():
        backups.backup(directory, to)
    out.print(f"Saved in {plain(to)}. It has this site's private key: keep it secret.", soft_wrap=True)


def restore(source: Annotated[Path, typer.Argument(help="a backup's folder")], directory: Site = HERE) -> None:
    """Create the agent's folder from a backup."""
    from murmur.clients.site import backups

    with exit_on_error():
        backups.restore(source, directory)
    join_command = shell_command("murmur", "client", "join", "--dir", directory)
    out.print(f"Restored. Check the policy and the paths in client.toml, then run: {join_command}", soft_wrap=True)
    out.print(
        "If the site has worked since the backup, its agent catches up with the coordinator, and stops until you "
        "resume it.",
        soft_wrap=True,
    )
