"""`murmur predict`: a study's model on the rows of a table, or a task's model on a table or folder."""

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from murmur.commands import completion
from murmur.commands.connection import Data
from murmur.commands.model.tuned import RecipeFile, TaskName, open_version
from murmur.commands.options import Option, parse_values
from murmur.commands.output import exit_on_error, fail, out, plain

if TYPE_CHECKING:
    from murmur.study_results import SavedModel


def predict(
    version: Annotated[
        str,
        typer.Argument(
            help="NAME@ALIAS, NAME, RUN or a pulled file (.safetensors)", autocompletion=completion.versions
        ),
    ],
    table: Annotated[Path, typer.Argument(help="table with new rows, or folder with new images")],
    to: Annotated[Path, typer.Option("--out", help="file to write (.csv), or folder for masks")],
    map_: Annotated[
        Path | None, typer.Option("--map", help="map.toml that says where the table has the columns")
    ] = None,
    threshold: Annotated[
        float | None, typer.Option(help="add a column alert: whether a study model's risk is at or above this")
    ] = None,
    task: TaskName = "",
    recipe: RecipeFile = None,
    option: Option = None,
    data: Data = None,
) -> None:
    """Write a model's predictions for a table or a folder. The data stays on this machine."""
    # A task's model predicts with the task's own `predict` method. A file without --task or --recipe, and a version
    # whose task is unknown, are taken for a study's model.
    if task or recipe or not version.endswith(".safetensors"):
        with exit_on_error(), open_version(version, task, parse_values(option), recipe, data) as trained:
            if trained.reference or recipe:
                if threshold is not None:
                    fail("--threshold is for the models of studies: leave it out")
                if to.resolve() == table.resolve():
                    fail("--out would overwrite the data: choose another name")
                write_predictions, network = trained.hook("predict")  # the task's method, and the trained model
                summary = write_predictions(network, table, to)
                return out.print(plain(summary), soft_wrap=True)

    from murmur.commands.study.runs import find_result
    from murmur.commands.table import show_how_to_confirm
    from murmur.study_results import SavedModel
    from murmur.tables.study import load_mapping

    with exit_on_error():
        source, model = find_result(version, data)
        if not isinstance(model, SavedModel):
            fail("this version has statistics, which can't predict: use one from murmur study fit")
        _show_model(source, model)
        predictions = model.write_predictions(table, to, mapping=map_, threshold=threshold)

    for warning in model.prediction_warnings(predictions):
        out.print(plain(warning), style="yellow", soft_wrap=True)
    summary = f"[bold]{plain(to)}[/] has {predictions.rows} rows"
    if predictions.unpredicted:
        summary += f", {predictions.unpredicted} of them without a prediction: see the column missing"
    out.print(summary, soft_wrap=True)
    if threshold is not None:
        out.print(f"Rows with a risk of {threshold} or more: {predictions.alerts}. See the column alert.")
    if map_:
        show_how_to_confirm(map_, load_mapping(map_))


def _show_model(source: str, model: SavedModel) -> None:
    """Print which model predicts: its run or file, its formula and its population."""
    out.print(f"Model: [bold]{plain(source)}[/], {plain(model.specification)}", soft_wrap=True)
    risk_of = "the risk of " if model.event else ""  # `event`: the modelled category; None for a numeric outcome
    out.print(f"It predicts {risk_of}{plain(model.target)}.", soft_wrap=True)
    out.print(f"It was fitted to {plain(model.population)}.", style="yellow" if model.where else None, soft_wrap=True)
