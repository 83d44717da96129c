"""Finds the columns that a task uses in a site's table, and reports the others."""

from collections.abc import Collection, Mapping, Sequence

from murmur.protocol.errors import OperatorError
from murmur.tables.grid import find
from murmur.tables.infer import names_identifier, names_person

from .problems import Problems
from .rows import Rows, with_renamed_column
from .splits import SPELLINGS

MOST_SPLITS = 5
MOST_ROWS_PER_PERSON = 10  # on average; an identifier with more rows rather stands for a class, a device or a ward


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


def with_column_as_in(training_columns: Sequence[str], rows: Rows, name: str, problems: Problems) -> Rows:
    """Return a test table with the column `name` where the training table has it, if both have one layout.

    They do if they have equally many columns, and at least one name in common, and all common names in the same places.
    """
    places = {position: find(rows.columns, column) for position, column in enumerate(training_columns)}
    common_places = {position: found for position, found in places.items() if found}
    have_same_places = all(found == [position] for position, found in common_places.items())
    if len(training_columns) != len(rows.columns) or not common_places or not have_same_places:
        return rows

    for position in find(training_columns, name):
        problems.assume(f"test_file has no column {name}, so its column {rows.columns[position]} is taken for it")
        rows = with_renamed_column(rows, rows.columns[position], training_columns[position])
    return rows


def report_columns(
    file_name: str,
    rows: Rows,
    columns: Mapping[str, str],
    ignored: Sequence[str],
    notable: Sequence[str],
    problems: Problems,
) -> None:
    """List the columns that are neither used nor ignored, and add a note for labels of codes, which are not used.

    Most tables have further columns. So only those get a warning that may name people or splits, or are `notable`.
    """
    unused = dict[str, list[str]]()  # the filled cells of each column
    for name in _without(rows.columns, ignored):
        cells = [str(row[name]) for row in rows.by_number.values() if row.get(name) not in ("", None)]
        if cells and name not in columns.values():
            unused[name] = cells

    others = list[str]()
    for name, cells in unused.items():
        if "person" not in columns and _may_name_people(name, cells):
            remedy = f'if it is the person, set columns = {{person = "{name}"}}; otherwise list it in ignore'
        elif "split" not in columns and _names_splits(cells):
            remedy = f'to keep its splits, set columns = {{split = "{name}"}}; otherwise list it in ignore'
        elif find(notable, name):
            remedy = "move it into a column that the task uses, or list it in the option ignore"
        else:
            others.append(name)
            continue
        problems.notes.append((f"{file_name}: the column {name} is not used", remedy))
    if others:
        problems.remarks.append(f"these columns are not used: {', '.join(others)}")

    for name in columns.values():
        if labels := rows.value_labels.get(name):
            meanings = ", ".join(f"{code} = {label}" for code, label in labels.items())
            note = f"{file_name}: the codes of {name} are used, not their labels ({meanings})"
            problems.notes.append((note, "check that the codes mean the same as in the recipe"))


def _may_name_people(name: str, cells: Sequence[str]) -> bool:
    """Return whether a column is an identifier that several rows share, so that a split could separate them."""
    distinct_count = len({*cells})
    if distinct_count == len(cells):
        return False
    return names_person(name) or (names_identifier(name) and len(cells) <= MOST_ROWS_PER_PERSON * distinct_count)


def _names_splits(cells: Sequence[str]) -> bool:
    splits = {SPELLINGS.get(cell.strip().casefold()) for cell in cells}
    is_beside_training = "train" in splits and 1 < len({*cells}) <= MOST_SPLITS
    return is_beside_training or len(splits - {None}) > 1


def _without(columns: Sequence[str], names: Collection[str]) -> list[str]:
    positions = {position for name in names for position in find(columns, name)}
    return [column for position, column in enumerate(columns) if position not in positions]
