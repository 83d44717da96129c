"""A proposal for a study's column from one table's values and labels."""

import re
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from math import ceil, log10
from typing import Any

from murmur.protocol.errors import OperatorError
from murmur.protocol.system import toml

from .columns import SIDES, Column, Source
from .grid import clean, is_number, loosen_name
from .read import Table
from .redcap_export import MISSING_CODES
from .scales import special_codes
from .units import unit_in_name
from .values import DASHES, MISSING, category_codes, convert, is_spreadsheet_error, numbers_as_written

_PEOPLE = "patient|pat|pt|participant|person|subject|subj|usubj|record"
_PERSON = re.compile(
    rf"({_PEOPLE}) ?(id|no|nr|num|number|code)|patient|participant|person|subject|record|mrn|pid|id|seqn"
)
PERSONAL = re.compile(r"((first|last|sur|patient) ?)?name|address|e ?mail|phone")
_FOLLOW_UP = re.compile(
    r"((fu|surv|survival|event|follow ?up|obs|observation|cens|os|[dpr]fs|[a-z]) ?)?(time|days|months)"
    r"|follow ?up|time ?to.+|tte"
)
_CLASS = re.compile(r"(?P<side>[<>≤≥]?)=? ?(?P<limit>\d+(\.\d+)?)")
FEW_CATEGORIES = 20  # text with more distinct values is free text, unless each value has many rows
MAX_CATEGORIES = 64  # the most that a study can describe
ROWS_PER_CATEGORY = 5  # on average, if there are more than a few categories
_LENIENT_SOURCE = Source(missing=(*DASHES, *MISSING_CODES))  # reads dashes and REDCap's codes as missing values


def names_person(name: str) -> bool:
    """Return whether a column's name says that it identifies people, as `PatientID` and `ptno` do."""
    return bool(_PERSON.fullmatch(loosen_name(name)))


def names_follow_up(name: str) -> bool:
    """Return whether a column's name says that it is a follow-up time, as `futime` and `time_to_death` do."""
    return bool(_FOLLOW_UP.fullmatch(loosen_name(name)))


def names_identifier(name: str) -> bool:
    """Return whether a column's name says that it identifies people or anything else, as `visit_id` does."""
    ends_with_id = re.search(r"\b(id|mrn|patid|pid|u?subjid)$", loosen_name(name)) or re.search(r"[a-z]I[Dd]$", name)
    return names_person(name) or bool(ends_with_id)


def choose_person(distinct_counts: dict[str, int]) -> str:
    """Return which identifier is that of people, given each one's number of distinct values, or "" if there is none.

    A name like patient_id decides. Otherwise it is the identifier with the most distinct values, because others may be
    those of wards or doctors.
    """
    named = [name for name in distinct_counts if names_person(name)]
    specific = [name for name in named if name.casefold() != "id"]  # next to one of these, id may number the visits
    return max(specific or named or distinct_counts, key=distinct_counts.__getitem__, default="")


def infer_column(name: str, table: Table) -> dict[str, Any] | str:
    """Propose a study's column for a column of a table.

    The first type that fits wins: categories that the file labels, yes/no, numbers, dates, other categories. A range
    is round and wide, so that it reveals no patient's value.

    Returns:
        The keys of a `Column`, or a text that says why the column can't be used.
    """
    cells = table.columns[name]
    labels = table.labels.get(name, {})  # the file's label for each code
    title = table.titles.get(name, "")  # its label for the whole column
    known_cells = without_missing(cells)
    if not known_cells:
        return "it has no values"

    if len(labels) > 1 and set(known_cells) <= set(labels):
        return {"label": title, "categories": list(labels), "labels": labels}
    with suppress(OperatorError):  # raised unless all cells mean yes or no
        convert(name, Column(type="yes/no"), known_cells, table.rows)
        return {"label": title, "type": "yes/no"}

    unit = table.units.get(name) or unit_in_name(name) or unit_in_name(title)
    if not unit and known_cells[0].endswith("%"):
        unit = "%"
    try:
        numbers = known_numbers(name, Column(unit=unit), table)
    except OperatorError as error:
        return _infer_non_numeric(known_cells, title, error.detail)

    smallest = min(numbers)
    largest = max(numbers)
    low = -_round_up(-smallest) if smallest < 0 else 0
    high = _round_up(largest) if largest > 0 else 1
    has_fractions = any(number % 1 for number in numbers)
    return {"label": title, "type": "number" if has_fractions else "whole", "unit": unit, "range": [low, high]}


def in_order(categories: Iterable[str]) -> list[str]:
    """Return categories in the order of the alphabet, or by size if all are classes such as <=20, 20-50 and >50."""
    alphabetical = sorted(categories)
    position_by_category: dict[str, tuple[float, int]] = {}
    for category in alphabetical:
        match = _CLASS.match(category)
        if not match:
            return alphabetical
        position_by_category[category] = (float(match["limit"]), SIDES.get(match["side"], 0))
    return sorted(alphabetical, key=position_by_category.__getitem__)


def without_missing(cells: Iterable[str]) -> list[str]:
    """Return the cleaned cells, without those that usually mean "not known"."""
    markers = {*MISSING, *_LENIENT_SOURCE.missing}
    return [cell for cell in map(clean, cells) if cell.casefold() not in markers]


def declared_missing(name: str, table: Table, column: Column) -> tuple[list[str], list[str]]:
    """Split the codes that a file declares as missing into those that suit all sites, and those that may not.

    A code may be a real value at another site if it is a category, or a number within the range of this file's values.
    """
    declared = table.missing.get(name, [])
    categories = category_codes(column)
    unsafe = [code for code in declared if categories.get(code) is not None]

    if declared and column.range:
        numbers = known_numbers(name, column, table)
        for code in declared:
            with suppress(ValueError):  # the code is not a number, or the column has none
                if min(numbers) <= float(code) <= max(numbers):
                    unsafe.append(code)

    safe = [code for code in declared if code not in unsafe]
    return safe, unsafe


def value_notes(name: str, table: Table, column: Column) -> list[str]:
    """Return what a person has to decide about the values of a proposed column: which of them mean "not known"."""
    notes = list[str]()
    safe_codes, unsafe_codes = declared_missing(name, table, column)
    if safe_codes:
        notes.append(
            f"{name}: missing = {toml.value(safe_codes)} comes from the file and applies at all sites. If a code can "
            "be a real value, move it to the map.toml of the sites that use it"
        )
    if unsafe_codes:
        notes.append(
            f"{name}: the file's missing codes may be real values elsewhere: set missing = {toml.value(unsafe_codes)} "
            "in the map.toml of the sites that use them"
        )

    if column.range and name in table.labels:
        numbers = numbers_as_written(table.columns[name])
        if labels := special_codes(table.labels[name], numbers.values()):
            listed = ", ".join(f"{code} = {label!r}" for code, label in labels.items())
            notes.append(f"{name}: the file labels {listed}: add the codes that mean not known to missing")

    if column.categories:
        categories = category_codes(column)  # finds a category by its code, its label or another known spelling
        for cell, count in Counter(map(clean, table.columns[name])).items():
            if cell and categories.get(cell) is None:
                notes.append(
                    f"{name}: {cell!r} ({count} of {len(table)} rows) is taken as missing: if it is a category, add it "
                    "to categories"
                )
    return notes


def known_numbers(name: str, column: Column, table: Table) -> list[float]:
    """Return a column's numbers without its missing values. Raises OperatorError if a cell doesn't fit `column`."""
    values = convert(name, column, table.columns[name], table.rows, _LENIENT_SOURCE)
    return [value for value in values if isinstance(value, float)]


def _infer_non_numeric(known_cells: list[str], title: str, number_error: str) -> dict[str, Any] | str:
    """Return the keys of a column of dates or categories, or why the cells are neither.

    `number_error` says why they can't be read as numbers. It is the answer if they are mostly numbers anyway.
    """
    if errors := [cell for cell in known_cells if is_spreadsheet_error(cell)]:
        return f"it has a spreadsheet's errors, such as {errors[0]}, in {len(errors)} of its cells"

    distinct_cells = set(known_cells)
    if all(map(_is_date, distinct_cells)):
        return {"label": title, "type": "date"}

    mostly_numbers = sum(map(is_number, known_cells)) > len(known_cells) / 2
    if mostly_numbers and len(distinct_cells) > FEW_CATEGORIES / 2:
        return number_error
    are_few = len(distinct_cells) <= min(FEW_CATEGORIES, max(2, len(known_cells) / 2))
    are_repeated = len(distinct_cells) <= min(MAX_CATEGORIES, len(known_cells) / ROWS_PER_CATEGORY)
    if not are_few and not are_repeated:
        return "it is free text"

    first_spellings = {cell.casefold(): cell for cell in reversed(known_cells)}
    return {"label": title, "categories": in_order(first_spellings.values())}


def _is_date(cell: str) -> bool:
    return bool(re.match(r"\d{1,4}([-/. ])(\d\d?|[A-Za-z]{3,9})\1\d{2,4}(\b|T)", cell))


def _round_up(value: float) -> float:
    """Return the smallest power of ten that is at least twice the value."""
    return 10.0 ** ceil(log10(2 * value))
