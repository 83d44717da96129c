"""`murmur predict`: a study's model on the rows of a table."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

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
    from murmur.commands.study.runs import load_version

    if to.suffix.lower() in (".xlsx", ".xls", ".ods", ".parquet") or to.resolve() == table.resolve():
        fail("--out needs a .csv file other than the table, for example risk.csv")
    with exit_on_error():
        rows, missing = _predict(load_version(version, data), table, map_, to)
    lost = f", {missing} of them without a prediction: see the column missing" if missing else ""
    out.print(f"[bold]{plain(to)}[/] has {rows} rows{lost}", soft_wrap=True)


def _predict(version: dict[str, Any], table: Path, map_: Path | None, to: Path) -> tuple[int, int]:
    """Write the file; how many rows it has, and how many of them lack a prediction."""
    import io

    from murmur.protocol.system.files import whole_file
    from murmur.studies.predict import load_model, write_predictions
    from murmur.tables.study import Mapping, load_mapping

    model, study = load_model(version)
    with whole_file(to) as file:
        text = io.TextIOWrapper(file, encoding="utf-8", newline="")
        counts = write_predictions(model, study, table, load_mapping(map_) if map_ else Mapping(), text)
        text.detach()  # flushes
    return counts
