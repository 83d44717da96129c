"""`murmur table`: shows how Murmur reads a file."""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from murmur.commands.options import Json
from murmur.commands.output import (
    FAILED,
    USAGE,
    exit_on_error,
    fail,
    out,
    plain,
    print_json,
    print_table,
    shell_command,
)

if TYPE_CHECKING:
    from murmur.tables.dictionaries import Imported
    from murmur.tables.read import Table
    from murmur.tables.study import Mapping
    from murmur.tables.suggest import Suggestion
    from murmur.tables.values import Value

table = typer.Typer(help="Show, map and check tables.", no_args_is_help=True, suggest_commands=False)
SAMPLE_VALUES = 3  # shown per column
Sheet = Annotated[str, typer.Option(help="sheet of an Excel or OpenDocument file")]
Encoding = Annotated[str, typer.Option(help="encoding of a text file, for example cp1251")]


@table.callback()
def _group() -> None:
    """Make `table` a group, so that `show` is a separate command."""


@table.command()
def show(
    file: Annotated[Path, typer.Argument(help="CSV, workbook, Parquet, SPSS, Stata or SAS")],
    map_: Annotated[
        Path | None, typer.Option("--map", help="map.toml: show the study's columns, in its units and codes")
    ] = None,
    sheet: Sheet = "",
    encoding: Encoding = "",
    csv_: Annotated[bool, typer.Option("--csv", help="print all rows as CSV")] = False,
    json_: Json = False,
) -> None:
    """Show how Murmur reads a table: columns, rows and ambiguities. Nothing leaves this machine."""
    with exit_on_error():
        source_table, columns = _read_columns(file, map_, sheet, encoding)
    if csv_:
        _print_csv(columns)
        return

    known_cells = {name: _without_missing(cells) for name, cells in columns.items()}
    counts = {name: {"known": len(cells), "distinct": len(set(cells))} for name, cells in known_cells.items()}
    if json_:
        print_json(
            {
                "rows": len(source_table),
                "header": source_table.header,
                "read_as": source_table.described,
                "notes": source_table.notes,
                "columns": counts,
            }
        )
        return

    header = f"column names in row {source_table.header}" if source_table.header else "no column names"
    out.print(
        f"{plain(file.name)}: {len(source_table)} rows; {plain(source_table.described)}; {header}", highlight=False
    )
    for note in source_table.notes:
        out.print(plain(note), highlight=False)
    rows = [
        [name, str(count["known"]), str(count["distinct"]), _format_first_values(known_cells[name])]
        for name, count in counts.items()
    ]
    print_table(title="", columns=["column", "known", "distinct", "first values"], rows=rows)


@table.command("map")
def map_(
    study: Annotated[Path, typer.Argument(help="study.toml")],
    file: Annotated[Path, typer.Argument(help="your table")],
    to: Annotated[Path, typer.Option("--out", help="file to write")] = Path("map.toml"),
    sheet: Sheet = "",
    encoding: Encoding = "",
) -> None:
    """Propose which columns, units and codes of your table belong to a study. Review the file before you use it."""
    from murmur.tables.study import Mapping, load_study
    from murmur.tables.suggest import write_proposal

    if to.exists():
        fail(f"{to} exists: name another file with --out, or delete it")

    with exit_on_error():
        dictionary = load_study(study)
        mapping = Mapping(study=str(study.absolute()), table=str(file.absolute()), sheet=sheet, encoding=encoding)
        mapping, suggestion = write_proposal(to, dictionary, mapping)

    rows = [_proposal_row(name, suggestion) for name in dictionary.columns]
    print_table(f"Proposal in {plain(str(to))}", ["column", "in the table", "unit", "to decide"], rows)
    show_how_to_confirm(to, mapping)
    check_command = shell_command("murmur", "table", "check", to)
    out.print(f"Next: review {plain(to)}, then {check_command}", soft_wrap=True)


@table.command()
def check(
    mapping: Annotated[Path, typer.Argument(help="map.toml")] = Path("map.toml"),
    json_: Json = False,
) -> None:
    """Check a table against its study: green, yellow or red for each column. Exit code 1 if one is red."""
    with exit_on_error():
        fits = show_check(mapping, as_json=json_)
    if not fits:
        raise typer.Exit(FAILED)


@table.command()
def confirm(
    mapping: Annotated[Path, typer.Argument(help="map.toml")] = Path("map.toml"),
    columns: Annotated[list[str] | None, typer.Argument(help="columns to confirm \\[default: all guesses]")] = None,
) -> None:
    """Confirm what `map` guessed, after you have checked it. Until then, these columns are yellow."""
    from murmur.tables import study

    with exit_on_error():
        names = study.confirm(mapping, columns or ())
    out.print(f"confirmed: {plain(', '.join(names))}" if names else f"{plain(mapping)} has no guesses", soft_wrap=True)


def show_imported(imported: Imported) -> None:
    """Print what the import of a dictionary has guessed, and the columns that it has left out."""
    for note in imported.notes:
        out.print(plain(note), soft_wrap=True)
    for name, reason in imported.left_out.items():
        out.print(f"left out: {plain(name)}, {plain(reason)}")


def ask_to_confirm() -> bool:
    """Ask whether the matches that were just shown are right. There is no default, so Enter alone decides nothing."""
    return typer.confirm("Are these columns, units and codes right?", default=None)


def show_how_to_confirm(path: Path, mapping: Mapping) -> None:
    """Print the command that confirms a mapping's guesses, if it has any."""
    if guessed := [name for name, source in mapping.columns.items() if source.guess]:
        command = shell_command("murmur", "table", "confirm", path)
        out.print(f"Guessed: {plain(', '.join(guessed))}. If that is right: {command}", soft_wrap=True)


def show_check(mapping: Path, *, as_json: bool) -> bool:
    """Print how each column of a site's table fits its study, and return whether none is red.

    `mapping` is the map.toml that names the table and the study.
    """
    from murmur.tables.check import Level, check_site
    from murmur.tables.study import load_mapping, load_study

    site_mapping = load_mapping(mapping)
    if not site_mapping.study or not site_mapping.table:
        fail(f"{mapping} needs the paths study = … and table = …, above [columns]", USAGE)
    study = load_study(Path(site_mapping.study))
    site_table, columns = check_site(site_mapping, study)

    if as_json:
        print_json(
            {
                "study": study.sha256,
                "rows": len(site_table),
                "columns": {column.name: [column.level, column.message] for column in columns},
                "changes": {column.name: column.changes for column in columns if column.changes},
                "notes": site_table.notes,
                # columns whose warning is about the site's patients, and is not reported to the coordinator
                "private": [column.name for column in columns if column.private],
            }
        )
    else:
        for note in site_table.notes:
            out.print(plain(note))
        rows: list[list[str]] = []
        for column in columns:
            changes = "; ".join(f"{rule}: {count}" for rule, count in column.changes.items())
            rows.append([column.name, column.level, column.message, changes])
        print_table(f"{len(site_table)} rows", ["column", "", "what to do", "values changed"], rows)
        show_how_to_confirm(mapping, site_mapping)
    return all(column.level != Level.RED for column in columns)


def _proposal_row(name: str, suggestion: Suggestion) -> list[str]:
    """Return a study's column, its name and unit in the table if it was found there, and what is left to decide."""
    if name not in suggestion.columns:
        return [name, "", "", suggestion.question(name)]
    source = suggestion.columns[name]
    return [name, source.from_ or name, source.unit, suggestion.question(name)]


def _read_columns(file: Path, map_: Path | None, sheet: str, encoding: str) -> tuple[Table, dict[str, list[Value]]]:
    """Read a table, and return it with the cells of the columns to show.

    Without a map.toml, these are all columns, and with one that names no study, the mapped columns, both as text.
    Otherwise they are the study's columns, in its units and codes. `sheet` and `encoding` override the map.toml.
    """
    from murmur.tables.read import Format, read_table
    from murmur.tables.study import load_mapping, load_study, read_columns, values

    if map_ is None:
        # With no column names, `read_table` reads all columns.
        source_table = read_table(file, (), Format(sheet=sheet, encoding=encoding))
        return source_table, {name: [*cells] for name, cells in source_table.columns.items()}

    mapping = load_mapping(map_)
    mapping = mapping.model_copy(update={"sheet": sheet or mapping.sheet, "encoding": encoding or mapping.encoding})
    if not mapping.study:
        source_table = read_columns(file, mapping, [*mapping.columns])
        return source_table, {name: [*cells] for name, cells in source_table.columns.items()}

    study = load_study(Path(mapping.study))
    source_table = read_columns(file, mapping, [*study.columns])
    return source_table, values(source_table, study, mapping)


def _without_missing(cells: Sequence[Value]) -> list[Value]:
    return [cell for cell in cells if cell not in (None, "")]


def _format_first_values(cells: Sequence[Value]) -> str:
    """Return a column's first distinct values, with an ellipsis if there are more."""
    distinct = list(dict.fromkeys(map(_format_cell, cells)))
    text = ", ".join(distinct[:SAMPLE_VALUES])
    if len(distinct) > SAMPLE_VALUES:
        text += " …"
    return text


def _format_cell(cell: Value) -> str:
    if cell is None:
        return ""
    return cell if isinstance(cell, str) else f"{cell:.15g}"


def _print_csv(columns: dict[str, list[Value]]) -> None:
    import io
    import sys

    from murmur.protocol.export import write_rows

    text = io.StringIO()
    write_rows(text, [[*columns], *zip(*columns.values(), strict=True)])
    sys.stdout.buffer.write(text.getvalue().encode())  # as UTF-8, whatever the terminal's encoding
