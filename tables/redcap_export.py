"""What a REDCap export means beyond its cells: several rows per record, and checkboxes of empty forms."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, replace

from .columns import YES_NO, Source
from .grid import exact, loose
from .read import Table

MISSING_CODES = (
    "ni",
    "inv",
    "unk",
    "nask",
    "asku",
    "nav",
    "navu",
    "msk",
    "np",
)  # of REDCap's list of missing data codes
STRUCTURE = (  # names in a raw export, and in one with labels
    ("redcap event name", "event name"),
    ("redcap repeat instrument", "repeat instrument"),
    ("redcap repeat instance", "repeat instance"),
)
_CHECKBOX = re.compile(r"(.+?)(?:___(\w+)| ?\(choice=(.*)\))")
_STATUS = re.compile(r".+_complete|complete\?( \(\d+\))?")


@dataclass(frozen=True, slots=True)
class Records:
    """rows: the places of each record's rows, in order. The other fields have a value for each place."""

    rows: list[list[int]]
    events: list[str]
    forms: list[str]
    instances: list[str]

    def candidates(self, cells: list[str]) -> list[list[int]]:
        """Each record's rows of the events and forms that have this column."""
        slots = [*zip(self.events, self.forms, strict=True)]
        used = {slot for slot, cell in zip(slots, cells, strict=True) if cell.strip()}
        return [[at for at in rows if slots[at] in used] for rows in self.rows]

    def repeats(self, cells: list[str]) -> int:
        """The number of records with different values in this column."""
        return sum(len({cells[at].strip() for at in rows}) > 1 for rows in self.candidates(cells))

    def pick(self, cells: list[str], which: str) -> list[int | None]:
        """The place of each record's value. Raises ValueError, with the remedy, if that is not determined."""
        candidates = self.candidates(cells)
        if which in ("first", "last"):
            return [rows[0 if which == "first" else -1] if rows else None for rows in candidates]
        names = dict.fromkeys(n for rows in candidates for at in rows for n in (self.events[at], self.instances[at]))
        remedy = "set pick to one of " + ", ".join(f'"{name}"' for name in ["first", "last", *names][:12] if name)
        if which and which not in names:
            raise ValueError(f"no event or instance {which!r} has this column: {remedy}")
        if which:
            candidates = [[at for at in rows if which in (self.events[at], self.instances[at])] for rows in candidates]
        if several := sum(len({cells[at].strip() for at in rows}) > 1 for rows in candidates):
            raise ValueError(f"{several} records have several values: {remedy}")
        return [rows[0] if rows else None for rows in candidates]


def records(whole: Table) -> Records | None:
    """None unless the table is an export with events or repeating forms. Its first column is the record's id."""
    keys = {loose(key): key for key in whole.columns}
    columns = [next((whole.columns[keys[name]] for name in names if name in keys), None) for names in STRUCTURE]
    if not any(columns) or loose(next(iter(whole.columns))) in sum(STRUCTURE, ()):
        return None
    events, forms, instances = ([cell.strip() for cell in cells or [""] * len(whole)] for cells in columns)
    rows = defaultdict[str | int, list[int]](list)
    for at, record in enumerate(next(iter(whole.columns.values()))):
        rows[record.strip() or at].append(at)
    for places in rows.values():  # events stay in the order of the export; instances are numbered
        order = [*dict.fromkeys(events[at] for at in places)]
        places.sort(key=lambda at, order=order: (order.index(events[at]), len(instances[at]), instances[at]))
    return Records([*rows.values()], events, forms, instances)


def empty_forms(whole: Table, key: str) -> list[int]:
    """The places where a checkbox is unchecked, but its form is incomplete and empty, or has a missing data code."""
    if not (box := _CHECKBOX.fullmatch(key)):
        return []
    keys = [*whole.columns]
    boxes = {other: match for other in keys if (match := _CHECKBOX.fullmatch(other))}
    choices = [other for other, match in boxes.items() if match[1] == box[1]]
    unknown = [other for other in choices if boxes[other][2] in MISSING_CODES and other != key]
    ends = [at for at, other in enumerate(keys) if _STATUS.fullmatch(exact(other))]
    here = keys.index(key)
    start = max((at for at in ends if at < here), default=None)
    end = min((at for at in ends if at > here), default=None)
    fields = choices if start is None or end is None else keys[start + 1 : end]

    def is_blank(other: str, at: int) -> bool:
        cell = exact(whole.columns[other][at])
        return not cell or (other in boxes and YES_NO.get(cell.removesuffix(".0")) == "no")

    def is_empty(at: int) -> bool:
        incomplete = end is not None and exact(whole.columns[keys[end]][at]) in ("", "0", "0.0", "incomplete")
        return (incomplete and all(is_blank(f, at) for f in fields)) or not all(is_blank(f, at) for f in unknown)

    return [at for at, cell in enumerate(whole.columns[key]) if cell.strip() and is_blank(key, at) and is_empty(at)]


def select(whole: Table, sources: Mapping[str, tuple[str, Source]], rows: str) -> Table:
    """Columns of any table under new names, with REDCap's rules applied if it is an export.

    sources: by new name, the column of the table and its settings. rows: as in map.toml.
    """
    table = replace(
        whole,
        columns={name: whole.columns[key] for name, (key, _) in sources.items()},
        units={name: whole.units[key] for name, (key, _) in sources.items() if key in whole.units},
        labels={name: whole.labels[key] for name, (key, _) in sources.items() if key in whole.labels},
        notes=[*whole.notes],
        doubts={},
        refusals={},
        picked={},
    )
    for name, (key, source) in sources.items():
        empty = {*empty_forms(whole, key)} if source.empty_form != "no" else set[int]()
        if empty and source.empty_form:
            table.columns[name] = ["" if at in empty else cell for at, cell in enumerate(table.columns[name])]
            table.notes.append(f"{name}: {len(empty)} unchecked boxes of empty forms are missing values")
        elif empty:
            table.doubts[name] = f'{len(empty)} unchecked boxes are in empty forms: set empty_form = "missing" or "no"'
    export = records(whole) if rows != "all" else None
    if export is None:
        if rows == "joined":
            table.refusals.update(
                dict.fromkeys(sources, "the table has no REDCap events or repeats: remove rows and pick")
            )
        return table
    counts = f"{len(whole)} rows of {len(export.rows)} records"
    if rows != "joined":
        doubt = f'the export has {counts}: set rows = "joined" or rows = "all", above [columns]'
        return replace(table, doubts=dict.fromkeys(sources, doubt)) if len(export.rows) < len(whole) else table
    for name, (key, source) in sources.items():
        cells = table.columns[name]
        try:
            places = export.pick(whole.columns[key], source.pick)
        except ValueError as error:
            table.refusals[name], places = str(error), [None] * len(export.rows)
        table.columns[name] = ["" if at is None else cells[at] for at in places]
        table.picked[name] = [whole.rows[at or 0] for at in places]
    table.notes.append(f"{counts} were joined to one row per record")
    return replace(table, rows=[whole.rows[places[0]] for places in export.rows])
