"""`murmur images`: cases from a PACS export, and a plan for the task `volumes` from masked sums."""

import math
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from murmur.commands.connection import Data, connected
from murmur.commands.images_import import import_
from murmur.commands.output import FAILED, exit_on_error, out, plain, print_table
from murmur.protocol.errors import OperatorError
from murmur.protocol.system import toml

if TYPE_CHECKING:
    from murmur.client import Client
    from murmur.protocol.recipe import Recipe

images = typer.Typer(help="Import DICOM files, and plan segmentations.", no_args_is_help=True, suggest_commands=False)
images.command("import")(import_)

MAX_PATCH_VOXELS = 128**3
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
        recipe = load_recipe(file)
        run_id = start_describing(client, recipe)
        exit_code = watch(client, run_id, as_json=False, started=True)  # prints the progress until the run ends
        if exit_code:
            raise typer.Exit(FAILED)

        # The run's newest version is not a model: its tensors are the statistics.
        summary = download(client, client.version(run_id).sha256)
        # A row per measure: the spacing and the size along each axis, then each channel's low and high intensity.
        quartiles = [_round_to_two_digits(row) for row in summary["quartiles"].tolist()]
        rows = _quartile_rows(quartiles, recipe.task_options["channels"])
        print_table(f"The scans of {int(summary['people'])} people", ("", "25 %", "median", "75 %"), rows)

        plan = propose([median for _, median, _ in quartiles])
        typer.echo(tomlkit.dumps({"model": plan}))
        if write:
            document: Any = tomlkit.parse(toml.decode(file.read_bytes()))  # tomlkit keeps the recipe's comments
            table_name = "model" if "model" in document else "task_options"  # two names for the same table
            document[table_name].update(plan)
            file.write_text(tomlkit.dumps(document), "utf-8")
    out.print(f"The plan is in {plain(file)}." if write else "Add the plan to the recipe, or use --write.")


@images.callback()
def _group() -> None:
    """Import DICOM files, and plan segmentations."""


def start_describing(client: Client, recipe: Recipe) -> str:
    """Start a run that describes the scans of the sites that would train with this recipe, and return its id.

    The run has one round, a masked sum of histograms. It needs no model, so it starts from an empty one.

    Raises:
        OperatorError: The recipe lacks its classes or channels, or too few sites have its task.
    """
    from murmur.protocol.recipe import parse_recipe
    from murmur.protocol.run_kinds import SCANS
    from murmur.protocol.studies import MIN_SITES
    from murmur.protocol.tensors import Layout, write_file

    labels: dict[str, Any] = {key: recipe.task_options.get(key) for key in ("classes", "channels")}
    if not all(names and isinstance(names, list | tuple) for names in labels.values()):
        raise OperatorError('the recipe needs [model] with lists such as classes = ["liver"] and channels = ["CT"]')

    sites_with_task = [
        site.id for site in client.clients() if site.state == "active" and recipe.task in site.info.get("tasks", ())
    ]
    sites = recipe.cohort.among(sites_with_task)  # applies `cohort.clients` and `cohort.hold_out`
    if len(sites) < MIN_SITES:
        raise OperatorError(f"a masked sum needs {MIN_SITES} approved sites with the task {recipe.task}")

    run_settings = recipe.model_dump(include={"task", "task_sha256"}) | {
        "name": "scans-plan",
        "description": "Quartiles of the spacing, size and intensity of scans",
        "rounds": 1,
        "metrics": [],
        "task_options": labels | {"describe": True},  # the task then yields statistics of its scans, and no model
        "cohort": {"min": len(sites), "clients": sites},
        "strategy": {"name": SCANS, "options": {"channels": len(labels["channels"])}},
    }
    with tempfile.TemporaryDirectory() as folder:
        empty_model = Path(folder) / "model.safetensors"
        write_file(empty_model, {}, Layout(()))
        return client.start_run(parse_recipe(run_settings), empty_model)


def propose(medians: list[float]) -> dict[str, Any]:
    """Return a plan for the task `volumes`, whose patch covers the median scan, up to MAX_PATCH_VOXELS.

    Args:
        medians: The spacing along the three axes and the size along them, both in mm, followed by the low and the
            high intensity of each channel.

    Returns:
        Settings for the recipe's [model]: these medians, the patch in voxels, and the width of each U-Net level.
    """
    spacing = medians[:3]
    size = medians[3:6]
    intensity = medians[6:]

    # The sides are multiples of 8 voxels. While the patch is too large, shorten the side that stays longest in mm.
    patch = [8 * math.ceil(size_mm / spacing_mm / 8) for size_mm, spacing_mm in zip(size, spacing, strict=True)]
    while math.prod(patch) > MAX_PATCH_VOXELS:
        longest_axis = max(range(3), key=lambda axis: (patch[axis] - 8) * spacing[axis])
        patch[longest_axis] -= 8

    # Each level halves the resolution, so sides of 32 voxels or more are rounded down to a multiple of 2**levels.
    levels = 2 if max(patch) <= 64 else 4
    patch = [side if side < 32 else side - side % 2**levels for side in patch]
    widths = [16 * 2**level for level in range(levels + 1)]
    return {"spacing": spacing, "size": size, "intensity": intensity, "patch": patch, "widths": widths}


def _round_to_two_digits(values: list[float]) -> list[float]:
    """Round each value to two significant digits."""
    return [float(f"{value:.2g}") for value in values]


def _quartile_rows(quartiles: list[list[float]], channels: Any) -> list[tuple[str, ...]]:
    """Return a table row for each measure of the scans: its name and its three quartiles."""
    names = [f"{measure}, {axis} (mm)" for measure in ("spacing", "size") for axis in AXES]
    names += [f"{channel} under the mask, {end}" for channel in channels for end in ("low", "high")]
    rows: list[tuple[str, ...]] = []
    for name, values in zip(names, quartiles, strict=True):
        rows.append((name, *(f"{value:g}" for value in values)))
    return rows
