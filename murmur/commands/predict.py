"""`murmur predict`: a study's model on the rows of a table."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from murmur import completion
from murmur.commands.coordinator.group import Data
from murmur.output import exit_on_error, fail, out, plain


def predict(
    version: Annotated[
        str,
        typer.Argument(
            help="NAME@ALIAS, NAME, RUN or a pulled file (.safetensors)", autocompletion=completion.versions
        ),
    ],
    table: Annotated[Path, typer.Argument(help="table with new rows")],
    to: Annotated[Path, typer.Option("--out", help="file to write (.csv)")],
    map_: Annotated[
        Path | None, typer.Option("--map", help="map.toml that says where the table has the columns")
    ] = None,
    data: Data = None,
) -> None:
    """Add the predictions of a study's model to a table, row by row. The table stays on this machine."""
    from murmur.commands.study.runs import find_result
    from murmur.commands.table import show_how_to_confirm
    from murmur.study_results import SavedModel
    from murmur.tables.study import load_mapping

    with exit_on_error():
        model = find_result(version, data)
        if not isinstance(model, SavedModel):
            fail("this version has statistics, which can't predict: use one from murmur study fit")
        rows, missing = model.predict(table, to, mapping=map_)
    lost = f", {missing} of them without a prediction: see the column missing" if missing else ""
    out.print(f"[bold]{plain(to)}[/] has {rows} rows{lost}", soft_wrap=True)
    out.print(f"The model predicts {'the risk of ' * bool(model.event)}{plain(model.target)}.", soft_wrap=True)
    if map_:
        show_how_to_confirm(map_, load_mapping(map_))
