"""`murmur table`: shows how Murmur reads a file."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from murmur.options import Json
from murmur.output import FAILED, USAGE, exit_on_error, fail, out, plain, print_json, print_table, shell_command

if TYPE_CHECKING:
    from murmur.tables.read import Table
    from murmur.tables.study import Mapping
    from murmur.tables.values import Value

table = typer.Typer(help="Show, map and check tables.", no_args_is_help=True, suggest_commands=False)
SHOWN = 3  # values per column
Sheet = Annotated[str, typer.Option(help="sheet of an Excel or OpenDocument file")]
Encoding = Annotated[str, typer.Option(help="encoding of a text file, for example cp1251")]


@table.callback()
def _group() -> None:
    """Makes `show` a separate command."""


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
        read, columns = _read(file, map_, sheet, encoding)
    if csv_:
        _print_csv(columns)
        return
    known = {name: [cell for cell in cells if cell not in (None, "")] for name, cells in columns.items()}
    about = {name: {"known": len(cells), "distinct": len({*cells})} for name, cells in known.items()}
    if json_:
        facts = {"rows": len(read), "header": read.header, "read_as": read.described, "notes": read.notes}
        print_json({**facts, "columns": about})
        return
    where = f"column names in row {read.header}" if read.header else "no column names"
    out.print(f"{plain(file.name)}: {len(read)} rows; {plain(read.described)}; {where}", highlight=False)
    for note in read.notes:
        out.print(plain(note), highlight=False)
    print_table(
        "", ["column", "known", "distinct", "first values"],
        [[name, str(found["known"]), str(found["distinct"]), _first(known[name])] for name, found in about.items()],
    )  # fmt: skip


@table.command("map")
def map_(
    study: Annotated[Path, typer.Argument(help="study.toml")],
    file: Annotated[Path, typer.Argument(help="your table")],
    to: Annotated[Path, typer.Option(help="file to write")] = Path("map.toml"),
    sheet: Sheet = "",
    encoding: Encoding = "",
) -> None:
    """Propose which columns, units and codes of your table belong to a study. Review the file before you use it."""
    from murmur.tables.study import Mapping, load_study, mapping_text
    from murmur.tables.suggest import propose

    if to.exists():
        fail(f"{to} exists: name another file with --to, or delete it")
    with exit_on_error():
        dictionary = load_study(study)
        mapping = Mapping(study=str(study.absolute()), table=str(file.absolute()), sheet=sheet, encoding=encoding)
        mapping, _, found = propose(dictionary, mapping)
        mapping = mapping.model_copy(update={"columns": found.columns})
        to.write_text(mapping_text(mapping, found.doubts), encoding="utf-8")
    print_table(
        f"Proposal in {plain(str(to))}", ["column", "in the table", "unit", "to decide"],
        [
            [name, (found.columns[name].from_ or name) if name in found.columns else "",
             found.columns[name].unit if name in found.columns else "", found.question(name)]
            for name in dictionary.columns
        ],
    )  # fmt: skip
    show_how_to_confirm(to, mapping)
    out.print(f"Next: review {plain(str(to))}, then murmur table check {plain(str(to))}")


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


def show_how_to_confirm(path: Path, mapping: Mapping) -> None:
    """Print the command that confirms a mapping's guesses, if it has any."""
    if guessed := [name for name, source in mapping.columns.items() if source.guess]:
        command = shell_command("murmur", "table", "confirm", path)
        out.print(f"Guessed: {plain(', '.join(guessed))}. If that is right: {command}", soft_wrap=True)


def show_check(mapping: Path, *, as_json: bool) -> bool:
    """Print how a site's table fits its study. False if a column is red."""
    from murmur.tables.check import Level, check_site
    from murmur.tables.study import load_mapping, load_study

    found = load_mapping(mapping)
    if not found.study or not found.table:
        fail(f"{mapping} needs the paths study = … and table = …, above [columns]", USAGE)
    study = load_study(Path(found.study))
    read, columns = check_site(found, study)
    if as_json:
        levels = {c.name: [c.level, c.said] for c in columns}
        changes = {c.name: c.changes for c in columns if c.changes}
        about = {"study": study.sha256, "rows": len(read), "columns": levels, "changes": changes, "notes": read.notes}
        print_json(about | {"private": [c.name for c in columns if c.private]})
    else:
        for note in read.notes:
            out.print(plain(note))
        rows = [[c.name, c.level, c.said, "; ".join(f"{rule}: {n}" for rule, n in c.changes.items())] for c in columns]
        print_table(f"{len(read)} rows", ["column", "", "what to do", "values changed"], rows)
        show_how_to_confirm(mapping, found)
    return all(column.level != Level.RED for column in columns)


def _read(file: Path, map_: Path | None, sheet: str, encoding: str) -> tuple[Table, dict[str, list[Value]]]:
    from murmur.tables.read import Format, read_table
    from murmur.tables.study import load_mapping, load_study, read_columns, values

    if map_ is None:
        read = read_table(file, (), Format(sheet=sheet, encoding=encoding))
        return read, {name: [*cells] for name, cells in read.columns.items()}
    mapping = load_mapping(map_)
    mapping = mapping.model_copy(update={"sheet": sheet or mapping.sheet, "encoding": encoding or mapping.encoding})
    if not mapping.study:
        read = read_columns(file, mapping, [*mapping.columns])
        return read, {name: [*cells] for name, cells in read.columns.items()}
    study = load_study(Path(mapping.study))
    read = read_columns(file, mapping, [*study.columns])
    return read, values(read, study, mapping)


def _first(cells: Sequence[Value]) -> str:
    found = dict.fromkeys(map(_text, cells))
    return ", ".join([*found][:SHOWN]) + (" …" if len(found) > SHOWN else "")


def _text(cell: Value) -> str:
    return "" if cell is None else cell if isinstance(cell, str) else f"{cell:.15g}"


def _print_csv(columns: dict[str, list[Value]]) -> None:
    import io
    import sys

    from murmur.protocol.export import write_rows

    text = io.StringIO()
    write_rows(text, [[*columns], *zip(*columns.values(), strict=True)])
    sys.stdout.buffer.write(text.getvalue().encode())  # whatever encoding the terminal names
