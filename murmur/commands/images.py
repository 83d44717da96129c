"""`murmur images describe`: a plan for the task `volumes`, from masked sums."""

from __future__ import annotations

import math
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from murmur.commands.coordinator.group import Data, connected
from murmur.output import FAILED, exit_on_error, out, plain, print_table
from murmur.protocol.errors import OperatorError

if TYPE_CHECKING:
    from murmur.client import Client
    from murmur.protocol.recipe import Recipe

images = typer.Typer(help="Plan the segmentation of 3D scans.", no_args_is_help=True, suggest_commands=False)

MOST_VOXELS = 128**3  # of a patch
AXES = ("left to right", "back to front", "foot to head")


@images.command()
def describe(
    file: Annotated[Path, typer.Argument(metavar="RECIPE", help="recipe with classes and channels in \\[model]")],
    write: Annotated[bool, typer.Option("--write", help="put the plan into the recipe")] = False,
    data: Data = None,
) -> None:
    """Show the quartiles of spacing, size and intensity of all sites' scans, and propose a plan."""
    import tomlkit

    from murmur.commands.run.watch import watch
    from murmur.protocol.recipe import load_recipe
    from murmur.study_results import download

    with exit_on_error(), connected(data) as client:
        run = start_describing(client, recipe := load_recipe(file))
        if watch(client, run, as_json=False, started=True):
            raise typer.Exit(FAILED)
        result = download(client, client.version(run).sha256)
        quartiles = [[float(f"{value:.2g}") for value in row] for row in result["quartiles"].tolist()]
        channels: Any = recipe.task_options["channels"]
        names = [f"{figure}, {axis} (mm)" for figure in ("spacing", "size") for axis in AXES]
        names += [f"{name} under the mask, {end}" for name in channels for end in ("low", "high")]
        rows = [(name, *(f"{value:g}" for value in row)) for name, row in zip(names, quartiles, strict=True)]
        print_table(f"The scans of {int(result['people'])} people", ("", "25 %", "median", "75 %"), rows)
        plan = propose([median for _, median, _ in quartiles])
        typer.echo(tomlkit.dumps({"model": plan}))
        if write:
            document: Any = tomlkit.parse(file.read_text("utf-8-sig"))
            document["model" if "model" in document else "task_options"].update(plan)
            file.write_text(tomlkit.dumps(document), "utf-8")
    out.print(f"The plan is in {plain(file)}." if write else "Add the plan to the recipe, or use --write.")


@images.callback()
def _group() -> None:
    """Plan the segmentation of 3D scans."""


def start_describing(client: Client, recipe: Recipe) -> str:
    """Start the masked sum at the sites that would train, and return the run's id."""
    from murmur.protocol.recipe import parse_recipe
    from murmur.protocol.run_kinds import SCANS
    from murmur.protocol.studies import FEWEST_SITES
    from murmur.protocol.tensors import Layout, write_file

    names: dict[str, Any] = {key: recipe.task_options.get(key) for key in ("classes", "channels")}
    if not all(value and isinstance(value, list | tuple) for value in names.values()):
        raise OperatorError('the recipe needs [model] with lists such as classes = ["liver"] and channels = ["CT"]')
    able = [one.id for one in client.clients() if one.state == "active" and recipe.task in one.info.get("tasks", ())]
    if len(sites := recipe.cohort.among(able)) < FEWEST_SITES:
        raise OperatorError(f"a masked sum needs {FEWEST_SITES} approved sites with the task {recipe.task}")
    values = recipe.model_dump(include={"task", "task_sha256"}) | {
        "name": "scans-plan",
        "description": "Quartiles of the spacing, size and intensity of scans",
        "rounds": 1,
        "metrics": [],
        "task_options": names | {"describe": True},
        "cohort": {"min": len(sites), "clients": sites},
        "strategy": {"name": SCANS, "options": {"channels": len(names["channels"])}},
    }
    with tempfile.TemporaryDirectory() as folder:
        write_file(empty := Path(folder) / "model.safetensors", {}, Layout(()))
        return client.start_run(parse_recipe(values), empty)


def propose(medians: list[float]) -> dict[str, Any]:
    """A plan for the median spacing, size and intensity. Its patch covers the median scan, up to MOST_VOXELS."""
    spacing = medians[:3]
    size = medians[3:6]
    patch = [8 * math.ceil(mm / step / 8) for mm, step in zip(size, spacing, strict=True)]
    while math.prod(patch) > MOST_VOXELS:
        patch[max(range(3), key=lambda axis: (patch[axis] - 8) * spacing[axis])] -= 8
    levels = 2 if max(patch) <= 64 else 4
    patch = [n if n < 32 else n - n % 2**levels for n in patch]
    widths = [16 * 2**level for level in range(levels + 1)]
    return {"spacing": spacing, "size": size, "intensity": medians[6:], "patch": patch, "widths": widths}
