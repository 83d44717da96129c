"""`murmur client compare`: whether joining paid off for this site."""

from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated

import typer

from murmur.commands.client.consent import HERE, Site
from murmur.commands.model.evaluate import print_section
from murmur.commands.options import Json
from murmur.commands.output import USAGE, err, exit_on_error, fail, out, plain, print_json


def compare(
    model: Annotated[str, typer.Argument(help="NAME@ALIAS, NAME, RUN, or a model's file")],
    recipe: Annotated[Path | None, typer.Option(help="recipe of its run \\[default: from the site's record]")] = None,
    init: Annotated[Path | None, typer.Option(help="the run's first model, if it was pretrained")] = None,
    fine_tune: Annotated[int, typer.Option(min=1, help="rounds of fine-tuning")] = 1,
    save: Annotated[Path | None, typer.Option("--out", help="file for the fine-tuned model")] = None,
    directory: Site = HERE,
    json_: Json = False,
) -> None:
    """Compare a federated model with training alone and with fine-tuning, on this site's test data. Sends no result."""
    from murmur.clients.settings import load_settings
    from murmur.commands.client.study import recorded_link
    from murmur.protocol.recipe import load_recipe
    from murmur.web.paper.comparison import site_section

    with exit_on_error(), TemporaryDirectory(prefix="murmur-") as folder:
        settings = load_settings(directory)
        run_recipe = load_recipe(recipe) if recipe else None

        # A model that is not a file here is downloaded, unless its name looks like a path.
        file = Path(model)
        if not file.is_file():
            if file.suffix == ".safetensors" or file.name != model:
                fail(f"there is no file {model}", USAGE)
            file = Path(folder, "model.safetensors")
            # Connect as this client. The requests go into the site's record of what it sends.
            with recorded_link(settings) as link:
                link.pull(model, file)

        from murmur.commands.client.comparison import compare_at_site  # imports torch

        comparison = compare_at_site(
            settings,
            file,
            Path(model).name,
            recipe=run_recipe,
            init=init,
            fine_tune=fine_tune,
            save=save,
            on_step=err.print,
        )

    if json_:
        return print_json(comparison.model_dump(mode="json") | {"verdict": comparison.verdict})
    print_section(site_section(comparison))
    if save:
        out.print(f"saved the fine-tuned model as [bold]{plain(save)}[/]", soft_wrap=True)
