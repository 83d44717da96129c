"""A proposal for a study's column from one table's values and labels."""

from __future__ import annotations

import re
from collections import Counter
from contextlib import suppress
from math import ceil, log10
from typing import Any

from murmur.protocol.errors import OperatorError
from murmur.protocol.system import toml

from .columns import Column, Source
from .grid import clean, is_number
from .read import Table
from .redcap_export import MISSING_CODES
from .units import in_name
from .values import DASHES, MISSING, category_codes, convert

IDENTIFIER = re.compile(r"\b(id|mrn|patid|pid|u?subjid)$|^(patient|subject|record)( no| nr| number)?$")
PERSONAL = re.compile(r"((first|last|sur|patient) ?)?name|address|e ?mail|phone")
CATEGORIES = 20  # text with more distinct values is free text
_UNKNOWN = Source(missing=(*DASHES, *MISSING_CODES))


def infer_column(name: str, table: Table) -> dict[str, Any] | str:
    """The keys of a `Column`, or why there is none. Ranges are round and wide, so they reveal no patient's value."""
    cells = table.columns[name]
    labels = table.labels.get(name, {})
    about = {"label": table.titles.get(name, "")}
    known = [clean(cell) for cell in cells if clean(cell).casefold() not in {*MISSING, *_UNKNOWN.missing}]
    if not known:
        return "it has no values"
    if len(labels) > 1 and {*known} <= {*labels}:
        return {**about, "categories": [*labels], "labels": labels}
    with suppress(OperatorError):
        convert(name, Column(type="yes/no"), known, table.rows)
        return {**about, "type": "yes/no"}
    unit = table.units.get(name) or in_name(name) or in_name(about["label"]) or ("%" if known[0].endswith("%") else "")
    try:
        numbers = [
            value for value in convert(name, Column(unit=unit), cells, table.rows, _UNKNOWN) if isinstance(value, float)
        ]
    except OperatorError as error:
        if all(map(_is_date, {*known})):
            return {**about, "type": "date"}
        if sum(map(is_number, known)) > len(known) / 2 and len({*known}) > CATEGORIES / 2:
            return error.detail
        if len({*known}) > min(CATEGORIES, max(2, len(known) / 2)):
            return "it is free text"
        return {**about, "categories": sorted({cell.casefold(): cell for cell in reversed(known)}.values())}
    low = min(numbers)
    high = max(numbers)
    limits = [-_round_up(-low) if low < 0 else 0, _round_up(high) if high > 0 else 1]
    return {
        **about,
        "type": "number" if any(value % 1 for value in numbers) else "whole",
        "unit": unit,
        "range": limits,
    }


def declared_missing(name: str, table: Table, column: Column) -> tuple[list[str], list[str]]:
    """The file's missing codes that suit all sites, and the others: categories, and numbers among the file's values."""
    declared = table.missing.get(name, [])
    categories = category_codes(column)
    unsafe = [code for code in declared if categories.get(code) is not None]
    if declared and column.range:
        values = convert(name, column, table.columns[name], table.rows, _UNKNOWN)
        numbers = [value for value in values if isinstance(value, float)]
        for code in declared:
            with suppress(ValueError):
                unsafe += [code] * (min(numbers) <= float(code) <= max(numbers))
    return [code for code in declared if code not in unsafe], unsafe


def value_notes(name: str, table: Table, column: Column) -> list[str]:
    """What a person has to decide about the values of a proposed column."""
    notes = list[str]()
    (safe, unsafe) = declared_missing(name, table, column)
    if safe:
        notes.append(
            f"{name}: missing = {toml.value(safe)} comes from the file and applies at all sites. If a code can be a "
            "real value, move it to the map.toml of the sites that use it"
        )
    if unsafe:
        notes.append(
            f"{name}: the file's missing codes may be real values elsewhere: set missing = {toml.value(unsafe)} in "
            "the map.toml of the sites that use them"
        )
    if column.range and (labels := table.labels.get(name)):
        listed = ", ".join(f"{code} = {label!r}" for code, label in labels.items())
        notes.append(f"{name}: the file labels {listed}: add the codes that mean not known to missing")
    if column.categories:
        categories = category_codes(column)
        counts = Counter(map(clean, table.columns[name]))
        notes += [
            f"{name}: {cell!r} ({count} of {len(table)} rows) is taken as missing: if it is a category, add it to "
            "categories"
            for cell, count in counts.items()
            if cell and categories.get(cell) is None
        ]
    return notes


def _is_date(cell: str) -> bool:
    return bool(re.match(r"\d{1,4}([-/. ])(\d\d?|[A-Za-z]{3,9})\1\d{2,4}(\b|T)", cell))


def _round_up(value: float) -> float:
    """A power of ten, at least twice the value."""
    return 10.0 ** ceil(log10(2 * value))
