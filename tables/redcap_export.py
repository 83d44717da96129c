"""What a REDCap export means beyond its cells: several rows per record, and checkboxes of empty forms."""

import re
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, replace
from itertools import chain

from .columns import YES_NO, Source
from .grid import fold_name, loosen_name
from .read import Table

# From REDCap's list of missing data codes.
MISSING_CODES = ("ni", "inv", "unk", "nask", "asku", "nav", "navu", "msk", "np")

# The columns that tell a record's rows apart. Each has one name in a raw export, and one in an export with labels.
_EVENT_NAMES = ("redcap event name", "event name")
_FORM_NAMES = ("redcap repeat instrument", "repeat instrument")
_INSTANCE_NAMES = ("redcap repeat instance", "repeat instance")
STRUCTURE_NAMES = (*_EVENT_NAMES, *_FORM_NAMES, *_INSTANCE_NAMES)

# One choice of a checkbox field: `race___2` in a raw export, `Race (choice=Asian)` in one with labels.
_CHECKBOX = re.compile(r"(?P<field>.+?)(?:___(?P<code>\w+)| ?\(choice=(.*)\))")
_FORM_STATUS = re.compile(r".+_complete|complete\?( \(\d+\))?")  # the last column of each form
_INCOMPLETE = ("", "0", "0.0", "incomplete")  # values of a form's status


@dataclass(frozen=True, slots=True)
class Records:
    """How the rows of a REDCap export belong to records. A row is identified by its index in the table.

    The methods take the cells of one column, one for each row.

    Attributes:
        rows: The rows of each record, ordered by event and instance.
        events: The event of each row, or "".
        forms: The repeating form of each row, or "".
        instances: The instance number of each row, or "".
    """

    rows: list[list[int]]
    events: list[str]
    forms: list[str]
    instances: list[str]

    def candidate_rows(self, cells: list[str]) -> list[list[int]]:
        """Return each record's rows of the events and forms in which any record has a value in this column."""
        slots = list(zip(self.events, self.forms, strict=True))
        used_slots = {slot for slot, cell in zip(slots, cells, strict=True) if cell.strip()}
        return [[row for row in record_rows if slots[row] in used_slots] for record_rows in self.rows]

    def count_repeats(self, cells: list[str]) -> int:
        """Return the number of records that have several different values in this column."""
        return _count_ambiguous(cells, self.candidate_rows(cells))

    def pick(self, cells: list[str], choice: str) -> list[int | None]:
        """Return the row that holds each record's value of this column, or None for a record without such a row.

        Args:
            cells: The column.
            choice: "first", "last", the name of an event, the number of an instance, or "" for no preference.

        Raises:
            ValueError: The choice does not exist, or leaves a record with different values. The message has a remedy.
        """
        candidates = self.candidate_rows(cells)
        if choice in ("first", "last"):
            end = 0 if choice == "first" else -1
            return [rows[end] if rows else None for rows in candidates]

        events_and_instances = dict[str, None]()  # an ordered set
        for row in chain.from_iterable(candidates):
            events_and_instances[self.events[row]] = None
            events_and_instances[self.instances[row]] = None
        offered = ["first", "last", *events_and_instances][:12]
        remedy = "set pick to one of " + ", ".join(f'"{name}"' for name in offered if name)

        if choice:
            if choice not in events_and_instances:
                raise ValueError(f"no event or instance {choice!r} has this column: {remedy}")
            candidates = [self._rows_matching(rows, choice) for rows in candidates]

        ambiguous_count = _count_ambiguous(cells, candidates)
        if ambiguous_count:
            raise ValueError(f"{ambiguous_count} records have several values: {remedy}")
        return [rows[0] if rows else None for rows in candidates]

    def _rows_matching(self, rows: list[int], event_or_instance: str) -> list[int]:
        return [row for row in rows if event_or_instance in (self.events[row], self.instances[row])]


def find_records(whole: Table) -> Records | None:
    """Group the rows of a REDCap export by the record's id, which is in its first column.

    `whole` must have all columns. Returns None unless it is an export with events or repeating forms.
    """
    structure = [_find_column(whole, names) for names in (_EVENT_NAMES, _FORM_NAMES, _INSTANCE_NAMES)]
    if not any(structure):
        return None
    id_name = next(iter(whole.columns))
    if loosen_name(id_name) in STRUCTURE_NAMES:  # the export has no ids
        return None

    blank_column = [""] * len(whole)
    events, forms, instances = (list(map(str.strip, cells or blank_column)) for cells in structure)

    rows_by_record = defaultdict[str | int, list[int]](list)
    for row, record_id in enumerate(whole.columns[id_name]):
        rows_by_record[record_id.strip() or row].append(row)  # a row without an id is a record by itself

    def in_order(rows: list[int]) -> list[int]:
        # Events stay in the order of the export. Instances are numbers, so shorter ones come first.
        event_order = list(dict.fromkeys(events[row] for row in rows))
        return sorted(rows, key=lambda row: (event_order.index(events[row]), len(instances[row]), instances[row]))

    return Records([in_order(rows) for rows in rows_by_record.values()], events, forms, instances)


def empty_form_rows(whole: Table, name: str) -> list[int]:
    """Return the indices of the rows in which the checkbox column `name` is unchecked, but may never have been asked.

    REDCap exports "unchecked" both for "no" and for a form that no one has filled in. A row counts if its form is
    incomplete and entirely blank, or if a missing data code of the same field is checked. Other columns have no rows.
    """
    checkbox = _CHECKBOX.fullmatch(name)
    if not checkbox:
        return []

    all_names = list(whole.columns)
    checkboxes = {match.string: match for match in map(_CHECKBOX.fullmatch, all_names) if match}
    choices = [other for other, match in checkboxes.items() if match["field"] == checkbox["field"]]
    missing_code_choices = [other for other in choices if checkboxes[other]["code"] in MISSING_CODES and other != name]

    # A form's columns are those between two status columns. Without both, only the field's own choices are known.
    status_positions = [index for index, other in enumerate(all_names) if _FORM_STATUS.fullmatch(fold_name(other))]
    position = all_names.index(name)
    previous_status = max((index for index in status_positions if index < position), default=None)
    own_status = min((index for index in status_positions if index > position), default=None)
    if previous_status is None or own_status is None:
        form_columns = choices
    else:
        form_columns = all_names[previous_status + 1 : own_status]

    def is_blank(column: str, row: int) -> bool:
        cell = fold_name(whole.columns[column][row])
        return not cell or (column in checkboxes and YES_NO.get(cell.removesuffix(".0")) == "no")

    def is_unanswered(row: int) -> bool:
        is_incomplete = own_status is not None and fold_name(whole.columns[all_names[own_status]][row]) in _INCOMPLETE
        if is_incomplete and all(is_blank(column, row) for column in form_columns):
            return True
        return any(not is_blank(column, row) for column in missing_code_choices)

    unchecked_rows = (row for row, cell in enumerate(whole.columns[name]) if cell.strip() and is_blank(name, row))
    return [row for row in unchecked_rows if is_unanswered(row)]


def select_with_redcap_rules(whole: Table, sources: Mapping[str, tuple[str, Source]], row_mode: str) -> Table:
    """Return some columns of any table under new names. If it is a REDCap export, apply the mapping's rules for that.

    Problems are not raised, but recorded by column in the result's `doubts` and `refusals`.

    Args:
        whole: The table with all of its columns.
        sources: For each new name, the column's name in `whole` and its settings in the mapping.
        row_mode: `rows` of map.toml: "joined" for one row per record, "all" to keep every row, or "" if undecided.
    """
    table = replace(
        whole,
        columns={name: whole.columns[key] for name, (key, _) in sources.items()},
        units={name: whole.units[key] for name, (key, _) in sources.items() if key in whole.units},
        labels={name: whole.labels[key] for name, (key, _) in sources.items() if key in whole.labels},
        titles={name: whole.titles[key] for name, (key, _) in sources.items() if key in whole.titles},
        notes=list(whole.notes),
        doubts={},
        refusals={},
        joined_row_numbers={},
    )
    _apply_empty_form_rules(table, whole, sources)
    if row_mode == "all":
        return table

    records = find_records(whole)
    if records is None:
        if row_mode == "joined":
            refusal = "the table has no REDCap events or repeats: remove rows and pick"
            table.refusals.update(dict.fromkeys(sources, refusal))
        return table

    counts = f"{len(whole)} rows of {len(records.rows)} records"
    if row_mode == "joined":
        table.notes.append(f"{counts} were joined to one row per record")
        return _join_rows(table, whole, sources, records)
    if len(records.rows) < len(whole):
        doubt = f'the export has {counts}: set rows = "joined" or rows = "all", above [columns]'
        return replace(table, doubts=dict.fromkeys(sources, doubt))
    return table


def _apply_empty_form_rules(table: Table, whole: Table, sources: Mapping[str, tuple[str, Source]]) -> None:
    """Clear the unchecked boxes of empty forms in `table` if the mapping says so. If it is silent, add a doubt."""
    for name, (key, source) in sources.items():
        if source.empty_form == "no":
            continue
        rows = set(empty_form_rows(whole, key))
        if rows and source.empty_form == "missing":
            table.columns[name] = ["" if row in rows else cell for row, cell in enumerate(table.columns[name])]
            table.notes.append(f"{name}: {len(rows)} unchecked boxes of empty forms are missing values")
        elif rows:
            table.doubts[name] = f'{len(rows)} unchecked boxes are in empty forms: set empty_form = "missing" or "no"'


def _join_rows(table: Table, whole: Table, sources: Mapping[str, tuple[str, Source]], records: Records) -> Table:
    """Reduce the columns of `table` in place to one cell per record, and return it with the records' first rows.

    A column whose value can't be picked becomes empty, and gets a refusal.
    """
    for name, (key, source) in sources.items():
        cells = table.columns[name]
        try:
            picked_rows = records.pick(whole.columns[key], source.pick)
        except ValueError as error:
            table.refusals[name] = str(error)
            picked_rows = [None] * len(records.rows)
        table.columns[name] = ["" if row is None else cells[row] for row in picked_rows]
        # Any number will do for an empty cell.
        table.joined_row_numbers[name] = [whole.rows[row or 0] for row in picked_rows]
    return replace(table, rows=[whole.rows[record_rows[0]] for record_rows in records.rows])


def _find_column(table: Table, loose_names: tuple[str, ...]) -> list[str] | None:
    """Return the cells of the first of these columns that the table has, in any spelling."""
    cells_by_loose_name = {loosen_name(name): cells for name, cells in table.columns.items()}
    return next((cells_by_loose_name[name] for name in loose_names if name in cells_by_loose_name), None)


def _count_ambiguous(cells: list[str], rows_by_record: list[list[int]]) -> int:
    """Return how many records have different cells in their rows."""
    values_by_record = ({cells[row].strip() for row in rows} for rows in rows_by_record)
    return sum(len(values) > 1 for values in values_by_record)
