"""Finds the columns that a task uses in a site's table, and reports the others."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from murmur.protocol.errors import OperatorError
from murmur.tables.grid import find
from murmur.tables.infer import names_person

from .problems import Problems
from .rows import Rows


def find_columns(
    rows: Rows, wanted: Sequence[str], renamed: Mapping[str, str], ignored: Sequence[str]
) -> dict[str, str]:
    """Return the file's column for each wanted name that it has.

    Args:
        rows: The file's content.
        wanted: The standard names of the columns that the task would use.
        renamed: The site's names for some of them. The file must have these.
        ignored: The columns that the site doesn't want to be used.

    Raises:
        OperatorError: A renamed column is missing, or a column occurs twice.
    """
    available = _without(rows.columns, ignored)
    taken = [site_name for name, site_name in renamed.items() if name in wanted]
    columns = dict[str, str]()
    for name in wanted:
        candidates = available if name in renamed else _without(available, taken)
        site_name = renamed.get(name, name)
        # The table reader adds their positions to names that occur twice.
        numbered = [column for position, column in enumerate(rows.columns, 1) if column == f"{site_name} ({position})"]
        matches = [candidates[position] for position in find(candidates, site_name)] + numbered

        if len(matches) > 1:
            raise OperatorError(f"{len(matches)} columns are called {site_name!r}: rename or delete one")
        if matches:
            columns[name] = matches[0]
        elif name in renamed:
            raise OperatorError(f"there is no column {site_name!r}, only {', '.join(available)}")
    return columns


def report_columns(
    file_name: str, rows: Rows, columns: Mapping[str, str], ignored: Sequence[str], problems: Problems
) -> None:
    """Add a note for the columns that are neither used nor ignored, and for labels of codes, which are not used."""
    unused = [name for name in _without(rows.columns, ignored) if name not in columns.values()]
    unused = [name for name in unused if any(row.get(name) not in ("", None) for row in rows.by_number.values())]
    if unused:
        remedy = "name them in the option columns if the task should use them, or else in the option ignore"
        people = [name for name in unused if names_person(name)]
        if people and "person" not in columns:
            remedy = f'if {people[0]} is the person, set columns = {{person = "{people[0]}"}}; list others in ignore'
        problems.notes.append((f"{file_name}: these columns are not used: {', '.join(unused)}", remedy))

    for name in columns.values():
        if labels := rows.value_labels.get(name):
            meanings = ", ".join(f"{code} = {label}" for code, label in labels.items())
            note = f"{file_name}: the codes of {name} are used, not their labels ({meanings})"
            problems.notes.append((note, "check that the codes mean the same as in the recipe"))


def _without(columns: Sequence[str], names: Collection[str]) -> list[str]:
    positions = {position for name in names for position in find(columns, name)}
    return [column for position, column in enumerate(columns) if position not in positions]
