"""`murmur client check` and `murmur client plan`: preparation of a run."""

from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer

from murmur.commands.options import Json, Option, parse_values
from murmur.commands.output import FAILED, exit_on_error

Site = Annotated[
    Path, typer.Option("--dir", envvar="MURMUR_CLIENT_DIR", help="the agent's folder, for an enrolled client")
]
SiteTask = Annotated[str, typer.Option("--task", help="name in client.toml, or file.py:Class or module:Class")]
SiteRecipe = Annotated[Path | None, typer.Option("--recipe", help="recipe of the planned run")]
Limit = Annotated[int, typer.Option(min=1, help="maximum number of examples to load, unless the data set is a tensor")]
Show = Annotated[bool, typer.Option("--show-values", help="show all labels")]


def check(
    directory: Site = Path("murmur-client"),
    task: SiteTask = "",
    recipe: SiteRecipe = None,
    option: Option = None,
    limit: Limit = 2000,
    show: Show = False,
    picture: Annotated[Path | None, typer.Option(help="PNG file for a picture of some images or scans")] = None,
    json_: Json = False,
) -> None:
    """Test data, training, memory, disk and connection before the first round. Exit code 1 on errors."""
    from murmur.clients.settings import FILE, load_settings
    from murmur.commands.client.check_report import check_command, find_site

    with exit_on_error():
        settings = load_settings(directory) if (directory / FILE).exists() else None
        # A site with studies checks its tables, unless --task or --recipe asks about a training task.
        studies = settings.studies if settings else {}
        if studies and (task in studies or not (task or recipe)):
            from murmur.commands.client.study import check_studies

            if not check_studies(directory, task, as_json=json_):
                raise typer.Exit(FAILED)
            return

        site = find_site(directory, task, recipe, parse_values(option), limit=limit, show=show)
        exit_code = check_command(replace(site, picture=picture), as_json=json_)
    raise typer.Exit(exit_code)


def plan(
    directory: Site = Path("murmur-client"),
    task: SiteTask = "",
    recipe: SiteRecipe = None,
    option: Option = None,
    json_: Json = False,
) -> None:
    """Show how this site would run a recipe: processes, micro-batches, precision, memory."""
    from murmur.commands.client.check_report import find_site, plan_command

    with exit_on_error():
        site = find_site(directory, task, recipe, parse_values(option), limit=64, show=False)
        exit_code = plan_command(site, as_json=json_)
    raise typer.Exit(exit_code)
