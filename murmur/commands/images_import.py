"""`murmur images import`: cases for the task `images`, from a PACS export and a spreadsheet."""

from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from murmur.commands.output import err, exit_on_error, fail, out, plain, print_beside

if TYPE_CHECKING:
    from murmur.tasks.dicom.report import Entry, Report
    from murmur.tasks.dicom.sheet import Sheet

LIBRARIES = ("PIL", "pydicom", "nibabel", "dcm2niix")
MAX_EXAMPLES = 3  # for each cause
MAX_KINDS = 8  # of imported series


def import_(
    export: Annotated[Path, typer.Argument(help="folder with DICOM files, at any depth")],
    labels: Annotated[Path, typer.Option(help="spreadsheet with a row for each series, study or patient")],
    folder: Annotated[Path, typer.Option("--out", help="new folder for the cases")] = Path("imported"),
    key: Annotated[
        str, typer.Option(metavar="TAG[=COLUMN]", help='what to join by, such as "AccessionNumber=Exam"')
    ] = "",
    series: Annotated[
        list[str] | None,
        typer.Option(metavar="DESCRIPTION", help="use only series with this description; * is any text; repeatable"),
    ] = None,
    sheet: Annotated[str, typer.Option(help="sheet of an Excel or OpenDocument file")] = "",
) -> None:
    """Convert a PACS export and join it with a spreadsheet, for the task images. Nothing leaves this machine."""
    if missing := [name for name in LIBRARIES if find_spec(name) is None]:
        fail(f"this command needs {', '.join(missing)}: run pip install '.[images]' in Murmur's checkout")

    from murmur.tasks.dicom.importing import REPORT, TABLE, import_export

    with exit_on_error(), err.status("Reading the spreadsheet") as status:
        result = import_export(
            export, labels, folder, key=key, descriptions=series or (), sheet_name=sheet, progress=status.update
        )

    _print_key(result.sheet)
    _print_report(result.report)
    out.print(f"\nThe full list is in {plain(folder / REPORT)}.", soft_wrap=True)
    if not result.cases:
        fail("nothing was imported")

    cases = _count(len(result.cases), "case", "cases")
    people = _count(len({case.person for case in result.cases}), "person", "people")
    out.print(f"Wrote {cases} of {people} to {plain(folder / TABLE)}. Add this to client.toml:\n", soft_wrap=True)
    _print_settings(folder / TABLE, result.sheet.label_columns)


def _print_key(sheet: Sheet) -> None:
    out.print(f"Joined the column '{plain(sheet.identifier_columns[sheet.key])}' with the files' {sheet.key}.")
    for tag, column in sheet.identifier_columns.items():
        if tag != sheet.key:
            out.print(f"Checked the column '{plain(column)}' against their {tag}, and left it out of the table.")
    if sheet.rows[0].person is not None:
        out.print("The people are those of the column 'person', not of PatientID.")


def _print_report(report: Report) -> None:
    from murmur.tasks.dicom.report import Outcome

    if imported := report.groups(Outcome.IMPORTED):
        out.print("\n[bold green]Imported[/]")
        for entries in imported[:MAX_KINDS]:
            print_beside(f"  {len(entries):,} series: ", plain(entries[0].cause))
        if others := sum(map(len, imported[MAX_KINDS:])):
            out.print(f"  {others:,} series with other descriptions")

    for outcome, style in (
        (Outcome.SKIPPED, "bold"),
        (Outcome.UNMATCHED, "bold yellow"),
        (Outcome.REFUSED, "bold red"),
    ):
        if groups := report.groups(outcome):
            out.print(f"\n[{style}]{outcome.capitalize()}[/]")
            for entries in groups:
                _print_group(entries)

    if report.notes:
        out.print("\n[bold yellow]Notes[/]")
        for note in report.notes:
            print_beside("  - ", plain(note))


def _print_group(entries: list[Entry]) -> None:
    """Print the count and the cause of equal entries, some of their names, and their remedy."""
    first = entries[0]
    plural = first.kind if first.kind == "series" else f"{first.kind}s"
    print_beside(f"  {_count(len(entries), first.kind, plural)}: ", plain(first.cause))

    examples = ", ".join(entry.name for entry in entries[:MAX_EXAMPLES])
    if len(entries) > MAX_EXAMPLES:
        examples += f" and {len(entries) - MAX_EXAMPLES:,} more"
    print_beside("    ", f"[dim]{plain(examples)}[/]")
    if first.remedy:
        print_beside("    → ", plain(first.remedy))


def _print_settings(table: Path, label_columns: list[str]) -> None:
    import tomlkit

    from murmur.tables.grid import find

    path = tomlkit.string(str(table.resolve())).as_string()
    typer.echo(f'[tasks.images]\nreference = "images"\noptions = {{table = {path}}}')
    if not find(label_columns, "label"):
        typer.echo('# If one column has the class or number, add it to the options: columns = {label = "COLUMN"}')


def _count(number: int, singular: str, plural: str) -> str:
    return f"{number:,} {singular if number == 1 else plural}"
