"""Dictionaries of other programs as a study's columns: REDCap's CSV, Table Schema, or a proposal from a table."""

import html
import json
import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple, cast

from pydantic import ValidationError

from murmur.protocol.errors import OperatorError

from .calculations import Range, calculated_range
from .columns import Column, event_of, means_not_known
from .dates import is_date_range, possible_dates
from .files.limits import DICTIONARY_BYTES, check_bytes
from .grid import Written, find, loosen_name
from .infer import PERSONAL, choose_person, declared_missing, infer_column, names_identifier, names_person, value_notes
from .read import Table, read_table
from .redcap_export import STRUCTURE_NAMES
from .units import stated_unit, unit_in_name
from .values import convert

_HTML = re.compile(r"</?(a|br?|center|div|em|font|h\d|hr|i|img|li|ol|p|small|span|strong|su[bp]|t[dhr]|table|ul?|tbody)"
                   r"(\s[^<>]*=[^<>]*|\s*/?)>", re.IGNORECASE)  # fmt: skip
_REDCAP_HEADERS = {  # for each attribute of _RedcapField, its name in a downloaded dictionary and in REDCap's API
    "name": ("Variable / Field Name", "field_name"),
    "kind": ("Field Type", "field_type"),
    "label": ("Field Label", "field_label"),
    "choices": ("Choices, Calculations, OR Slider Labels", "select_choices_or_calculations"),
    "note": ("Field Note", "field_note"),
    "validation": ("Text Validation Type OR Show Slider Number", "text_validation_type_or_show_slider_number"),
    "low": ("Text Validation Min", "text_validation_min"),
    "high": ("Text Validation Max", "text_validation_max"),
    "identifier": ("Identifier?", "identifier"),
}


class _RedcapField(NamedTuple):
    """One row of a REDCap data dictionary."""

    name: str
    kind: str
    label: str
    choices: str  # of a calculated field, the formula
    note: str
    validation: str
    low: str
    high: str
    identifier: str


@dataclass(kw_only=True, slots=True)
class Imported:
    """The columns that were imported for a new study.

    Attributes:
        columns: The usable columns, by name.
        left_out: Why a study can't use each of the other columns.
        person: The column with the record's id, if any.
        notes: What was guessed, for a person to check.
        is_from_rows: Whether the file had rows of data, and no dictionary.
    """

    columns: dict[str, Column] = field(default_factory=dict[str, Column])
    left_out: dict[str, str] = field(default_factory=dict[str, str])
    person: str = ""
    notes: list[str] = field(default_factory=list[str])
    is_from_rows: bool = False

    def add(self, name: str, values: dict[str, Any]) -> None:
        """Add a column with the keys `values`. If they are invalid, record the reason in `left_out` instead."""
        try:
            column = Column.model_validate(values)
        except ValidationError as error:
            self.left_out[name] = error.errors()[0]["msg"].removeprefix("Value error, ")
            return

        # Of two categories, the one that is clearly the event, such as yes or 1; otherwise None.
        event = event_of(column) if column.type == "category" else None
        if event:  # the other category comes first, which makes it the reference level
            event_last = tuple(sorted(column.categories, key=lambda code: code == event))
            column = column.model_copy(update={"event": event, "categories": event_last})
        self.columns[name] = column

        self.notes += [
            f"{name}: does {code} = {label!r} mean not known? Then move it from categories to missing"
            for code, label in column.labels.items()
            if means_not_known(label)
        ]


def import_dictionary(path: Path) -> Imported:
    """Import the columns of a Table Schema or a REDCap dictionary, or propose columns for any other table.

    Identifiers and free text are left out.

    Raises:
        OperatorError: The file can't be read.
    """
    if path.suffix.lower() == ".json":
        return _import_table_schema(path)
    table = read_table(path)
    is_redcap = any(find(table.header_names, name) for name in _REDCAP_HEADERS["name"])
    if is_redcap:
        return _import_redcap(path, table)

    imported = propose_columns(table)
    imported.is_from_rows = True
    imported.notes.insert(0, f"types, units, ranges and categories are guessed from {path.name}: check each of them")
    return imported


def propose_columns(table: Table) -> Imported:
    """Guess a study's columns from a table of data. Of its identifiers, only that of the person is kept."""
    identifiers = {
        name: len(set(cells))
        for position, (name, cells) in enumerate(table.columns.items())
        if names_person(name) or (position == 0 and names_identifier(name))
    }
    imported = Imported(person=choose_person(identifiers))
    for name in table.columns:
        loose_name = loosen_name(name)
        is_identifier = names_identifier(name)
        if name == imported.person:
            imported.columns[name] = Column(type="text")
            imported.notes.append(f"{name} is taken to identify people")
        elif is_identifier or PERSONAL.fullmatch(loose_name) or loose_name in STRUCTURE_NAMES:
            imported.left_out[name] = "it looks like an identifier"
        else:
            _add_inferred_column(imported, name, table)
    return imported


def propose_column(name: str, table: Table) -> Column | None:
    """Guess one column from its values alone, whatever its name suggests."""
    imported = Imported()
    _add_inferred_column(imported, name, table)
    return imported.columns.get(name)


def _add_inferred_column(imported: Imported, name: str, table: Table) -> None:
    """Add the column that a table's values suggest, with its missing codes and notes, or the reason to leave it out."""
    keys_or_reason = infer_column(name, table)
    if isinstance(keys_or_reason, str):
        imported.left_out[name] = keys_or_reason
        return

    imported.add(name, keys_or_reason)
    if column := imported.columns.get(name):
        safe_codes, _ = declared_missing(name, table, column)
        imported.columns[name] = column.model_copy(update={"missing": tuple(safe_codes)})
        imported.notes += value_notes(name, table, column)


def _import_redcap(path: Path, table: Table) -> Imported:
    """Import a REDCap data dictionary. Its first field is the record's id, and becomes the study's person."""
    imported = Imported()
    for index, redcap_field in enumerate(_redcap_fields(path, table)):
        name = redcap_field.name
        is_plain_text = redcap_field.kind == "text" and not redcap_field.validation and not redcap_field.identifier
        if index == 0 and (is_plain_text or names_identifier(name)):
            imported.person = name
            imported.columns[name] = Column(type="text", label=_strip_html(redcap_field.label))
        elif redcap_field.identifier.casefold() == "y":
            imported.left_out[name] = "it identifies people"
        else:
            _add_redcap_field(imported, redcap_field)
    return imported


def _redcap_fields(path: Path, table: Table) -> list[_RedcapField]:
    """Return the rows of a REDCap data dictionary. Raises OperatorError if it lacks one of REDCap's columns."""
    all_columns = list(table.columns.values())
    columns: dict[str, list[str]] = {}
    for attribute, (download_name, api_name) in _REDCAP_HEADERS.items():
        positions = find(table.header_names, download_name) or find(table.header_names, api_name)
        if not positions:
            raise OperatorError(f"{path.name} is not a REDCap data dictionary: it has no column {download_name!r}")
        columns[attribute] = all_columns[positions[0]]

    rows = zip(*(columns[attribute] for attribute in _RedcapField._fields), strict=True)
    return [_RedcapField(*map(str.strip, row)) for row in rows]


def _add_redcap_field(imported: Imported, redcap_field: _RedcapField) -> None:
    """Add the column for a field, or one for each choice of a checkbox field. Free text is recorded as left out."""
    name = redcap_field.name
    kind = redcap_field.kind
    label = _strip_html(redcap_field.label)

    if kind == "checkbox":
        for code, choice in _parse_choices(redcap_field.choices).items():
            suffix = re.sub(r"\W", "_", code.lower())
            imported.add(f"{name}___{suffix}", {"type": "yes/no", "label": f"{label}: {choice}"})
    elif kind in ("yesno", "truefalse"):
        imported.add(name, {"type": "yes/no", "label": label})
    elif kind in ("radio", "dropdown"):
        choices = _parse_choices(redcap_field.choices)
        imported.add(name, {"type": "category", "categories": list(choices), "labels": choices, "label": label})
    elif redcap_field.validation.startswith(("date_", "datetime_")):
        _add_date(imported, name, {"label": label}, redcap_field.low, redcap_field.high)
    elif kind in ("calc", "slider") or redcap_field.validation.startswith(("number", "integer")):
        number_type = "whole" if redcap_field.validation == "integer" else "number"
        implied_low, implied_high = _implied_limits(redcap_field, imported.columns)
        range_key = _range_key(redcap_field.low or implied_low, redcap_field.high or implied_high)
        imported.add(name, {"type": number_type, "label": label} | range_key | _unit_key(label, redcap_field.note))
    else:
        imported.left_out[name] = f"it is free text (REDCap's type {kind})"


def _implied_limits(redcap_field: _RedcapField, earlier_columns: dict[str, Column]) -> Range | tuple[str, str]:
    """Return the limits that follow from a field's kind or formula. Unknown limits are ""."""
    if redcap_field.kind == "slider":
        return "0", "100"
    if redcap_field.kind == "calc":
        return calculated_range(redcap_field.choices, _numeric_ranges(earlier_columns)) or ("", "")
    return "", ""


def _numeric_ranges(columns: dict[str, Column]) -> dict[str, Range]:
    """Return the range of each column that REDCap can calculate with: numbers, and choices with numeric codes."""
    ranges = {name: column.range for name, column in columns.items() if column.range}
    for name, column in columns.items():
        codes = ("0", "1") if column.type == "yes/no" else column.categories
        if codes and all(re.fullmatch(r"-?\d+(\.\d+)?", code) for code in codes):
            ranges[name] = min(map(float, codes)), max(map(float, codes))
    return ranges


def _strip_html(label: str) -> str:
    """Return a label without HTML tags and entities. `<50 or >120` is not a tag."""
    return html.unescape(_HTML.sub("", label)).strip()


def _parse_choices(text: str) -> dict[str, str]:
    """Return the label of each code in a text such as `1, Yes | 2, No`."""
    choices = (choice.partition(",") for choice in text.split("|") if choice.strip())
    return {code.strip(): _strip_html(label) for code, _, label in choices}


def _range_key(low: Any, high: Any) -> dict[str, Any]:
    """Return a column's key `range`, or no key unless both limits are unambiguous numbers.

    `murmur study new` then says that the range is missing.
    """
    cells = [limit if isinstance(limit, str) else Written(limit) for limit in (low, high)]
    try:
        limits = convert("", Column(), cells, (0, 0))
    except OperatorError:
        return {}
    return {} if None in limits else {"range": limits}


def _add_date(imported: Imported, name: str, keys: dict[str, Any], first: Any, last: Any) -> None:
    """Add a date, with a range if both limits are fixed dates. Other limits, such as "today", get a note."""
    match [*possible_dates(str(first))], [*possible_dates(str(last))]:
        case [first_day], [last_day] if is_date_range(first_day, last_day):
            keys = keys | {"range": [first_day, last_day]}
        case _:
            if first or last:
                limits = f"{first or 'any date'} to {last or 'any date'}"
                imported.notes.append(f"{name}: the limits {limits} are not checked: set range to two fixed dates")
    imported.add(name, {"type": "date", **keys})


def _unit_key(*texts: str) -> dict[str, str]:
    """Return a column's key `unit` from the first text that has a unit in brackets or is one, or else no key."""
    for text in texts:
        if unit := unit_in_name(text) or stated_unit(text):
            return {"unit": unit}
    return {}


def _import_table_schema(path: Path) -> Imported:
    """Import a Frictionless Table Schema, given alone, in a data resource, or in a data package's first resource.

    A resource may name another file as its schema, but only within its own folder.

    Raises:
        OperatorError: A file can't be read, is outside the folder, or is not a Table Schema.
    """
    try:
        descriptor = _read_json(path)
        resources = descriptor.get("resources", [descriptor])
        schema = resources[0].get("schema", resources[0])
        if isinstance(schema, str):
            if "://" in schema or Path(schema).is_absolute() or ".." in Path(schema).parts:
                raise OperatorError(f"{path.name} has its schema outside its folder: download {schema}, and name that")
            schema = _read_json(path.parent / schema)

        imported = Imported()
        for schema_field in cast("list[dict[str, Any]]", schema["fields"]):
            _add_schema_field(imported, schema_field, schema)
    except ValueError, KeyError, TypeError, IndexError, AttributeError, RecursionError:  # JSON of another shape
        raise OperatorError(
            f'{path.name} is not a Table Schema: it needs a list of "fields", each with a name'
        ) from None

    if len(resources) > 1:
        imported.notes.append(f"{path.name} has {len(resources)} resources: only the first was read")
    return imported


def _read_json(path: Path) -> Any:
    try:
        check_bytes(path.name, path.stat().st_size, DICTIONARY_BYTES)
        return json.loads(path.read_bytes())
    except OSError as error:
        raise OperatorError(f"cannot read {path}: {error.strerror}") from None
    except json.JSONDecodeError as error:
        raise OperatorError(f"{path.name} is not valid JSON: {error}") from None


def _add_schema_field(imported: Imported, schema_field: dict[str, Any], schema: dict[str, Any]) -> None:
    """Add the column for one field of a Table Schema. The primary key and free text are recorded as left out."""
    name = str(schema_field["name"] or "")
    kind = schema_field.get("type", "string")
    constraints = schema_field.get("constraints", {})
    categories = _labels_by_code(schema_field.get("categories") or constraints.get("enum") or [])
    title = str(schema_field.get("title") or "")
    missing_values = schema_field.get("missingValues", schema.get("missingValues", []))
    common_keys = {"label": title, "missing": list(_labels_by_code(missing_values))}

    if schema.get("primaryKey", []) in (name, [name]):
        imported.left_out[name] = "it is the primary key"
    elif kind == "boolean":
        yes_codes = dict.fromkeys(_labels_by_code(schema_field.get("trueValues", ())), "yes")
        no_codes = dict.fromkeys(_labels_by_code(schema_field.get("falseValues", ())), "no")
        imported.add(name, {"type": "yes/no", "codes": yes_codes | no_codes, **common_keys})
    elif categories:
        labels = {code: label for code, label in categories.items() if label != code}
        imported.add(name, {"type": "category", "categories": list(categories), "labels": labels, **common_keys})
    elif kind in ("integer", "number", "year"):
        number_type = "number" if kind == "number" else "whole"
        unit_key = {"unit": str(schema_field["unit"]).strip()} if schema_field.get("unit") else _unit_key(title)
        low = constraints.get("minimum", constraints.get("exclusiveMinimum"))
        high = constraints.get("maximum", constraints.get("exclusiveMaximum"))
        imported.add(name, {"type": number_type, **common_keys} | _range_key(low, high) | unit_key)
    elif kind in ("date", "datetime"):
        _add_date(imported, name, common_keys, constraints.get("minimum"), constraints.get("maximum"))
    else:
        imported.left_out[name] = f"it is free text (type {kind}, no categories)"


def _labels_by_code(entries: Any) -> dict[str, str]:
    """Return the label of each value in a list of Table Schema, which has plain values or {value, label} objects."""
    labels = dict[str, str]()
    for entry in entries:
        if isinstance(entry, dict):
            code = str(entry["value"])
            label = str(entry.get("label", code))
        else:
            code = label = str(entry)
        if code:
            labels[code] = label
    return labels
