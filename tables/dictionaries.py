"""Dictionaries of other programs as a study's columns: REDCap's CSV, Table Schema, or a proposal from a table."""

from __future__ import annotations

import html
import json
import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, cast

from pydantic import ValidationError

from murmur.protocol.errors import OperatorError

from .calculations import Range, calculated_range
from .columns import Column, event_of, means_not_known
from .files.limits import DICTIONARY_BYTES, check_bytes
from .grid import Written, find, loose
from .infer import IDENTIFIER, PERSONAL, declared_missing, infer_column, value_notes
from .read import Table, read_table
from .redcap_export import STRUCTURE
from .units import stated
from .values import convert

_HTML = re.compile(r"</?(a|br?|center|div|em|font|h\d|hr|i|img|li|ol|p|small|span|strong|su[bp]|t[dhr]|table|ul?|tbody)"
                   r"(\s[^<>]*=[^<>]*|\s*/?)>", re.IGNORECASE)  # fmt: skip
_REDCAP = {  # what a downloaded dictionary calls it, and REDCap's API
    "name": ("Variable / Field Name", "field_name"),
    "kind": ("Field Type", "field_type"),
    "label": ("Field Label", "field_label"),
    "choices": ("Choices, Calculations, OR Slider Labels", "select_choices_or_calculations"),
    "note": ("Field Note", "field_note"),
    "check": ("Text Validation Type OR Show Slider Number", "text_validation_type_or_show_slider_number"),
    "low": ("Text Validation Min", "text_validation_min"),
    "high": ("Text Validation Max", "text_validation_max"),
    "identifier": ("Identifier?", "identifier"),
}


@dataclass(kw_only=True, slots=True)
class Imported:
    """left_out: columns that a study can't use, with the reason. person: the column with the record's id, if any.

    notes: what was guessed, for a person to check.
    """

    columns: dict[str, Column] = field(default_factory=dict[str, Column])
    left_out: dict[str, str] = field(default_factory=dict[str, str])
    person: str = ""
    notes: list[str] = field(default_factory=list[str])

    def add(self, name: str, values: dict[str, Any]) -> None:
        """Add a column, or say why it can't be one."""
        try:
            column = Column.model_validate(values)
        except ValidationError as error:
            self.left_out[name] = error.errors()[0]["msg"].removeprefix("Value error, ")
            return
        if column.type == "category" and (event := event_of(column)):  # the other category becomes the reference
            ordered = tuple(sorted(column.categories, key=lambda code: code == event))
            column = column.model_copy(update={"event": event, "categories": ordered})
        self.columns[name] = column
        self.notes += [
            f"{name}: does {code} = {label!r} mean not known? Then move it from categories to missing"
            for code, label in column.labels.items()
            if means_not_known(label)
        ]


def import_dictionary(path: Path) -> Imported:
    """The columns of a dictionary, or those proposed for a table. Identifiers and free text are left out.

    Raises OperatorError for a file that can't be read.
    """
    if path.suffix.lower() == ".json":
        return _table_schema(path)
    table = read_table(path)
    is_redcap = any(find(table.there, name) for name in _REDCAP["name"])
    return _redcap(path, table) if is_redcap else _proposed(path, table)


def _proposed(path: Path, table: Table) -> Imported:
    imported = Imported(notes=[f"types, units, ranges and categories are guessed from {path.name}: check each of them"])
    for at, name in enumerate(table.columns):
        if not at and IDENTIFIER.search(loose(name)):
            imported.person, imported.columns[name] = name, Column(type="text")
            imported.notes.append(f"{name} is taken to identify people")
        elif IDENTIFIER.search(loose(name)) or PERSONAL.fullmatch(loose(name)) or loose(name) in sum(STRUCTURE, ()):
            imported.left_out[name] = "it looks like an identifier"
        elif isinstance(column := infer_column(name, table), str):
            imported.left_out[name] = column
        else:
            imported.add(name, column)
            if added := imported.columns.get(name):
                imported.columns[name] = added.model_copy(
                    update={"missing": (*declared_missing(name, table, added)[0],)}
                )
                imported.notes += value_notes(name, table, added)
    return imported


def _redcap(path: Path, table: Table) -> Imported:
    imported = Imported()
    columns: dict[str, list[str]] = {}
    for key, names in _REDCAP.items():
        at = next((places[0] for name in names if (places := find(table.there, name))), None)
        if at is None:
            raise OperatorError(f"{path.name} is not a REDCap data dictionary: it has no column {names[0]!r}")
        columns[key] = [*table.columns.values()][at]
    for n, cells in enumerate(zip(*columns.values(), strict=True)):
        one = dict(zip(columns, map(str.strip, cells), strict=True))
        label = _text(one["label"])
        is_plain = one["kind"] == "text" and not one["check"] and not one["identifier"]
        if n == 0 and (is_plain or IDENTIFIER.search(loose(one["name"]))):  # REDCap's first field is the record's id
            imported.person, imported.columns[one["name"]] = one["name"], Column(type="text", label=label)
        elif one["identifier"].casefold() == "y":
            imported.left_out[one["name"]] = "it identifies people"
        elif one["kind"] == "checkbox":
            for code, choice in _choices(one["choices"]).items():
                suffix = re.sub(r"\W", "_", code.lower())
                imported.add(f"{one['name']}___{suffix}", {"type": "yes/no", "label": f"{label}: {choice}"})
        elif one["kind"] in ("yesno", "truefalse"):
            imported.add(one["name"], {"type": "yes/no", "label": label})
        elif one["kind"] in ("radio", "dropdown"):
            choices = _choices(one["choices"])
            imported.add(one["name"], {"type": "category", "categories": [*choices], "labels": choices, "label": label})
        elif one["check"].startswith(("date_", "datetime_")):
            imported.add(one["name"], {"type": "date", "label": label})
        elif one["kind"] in ("calc", "slider") or one["check"].startswith(("number", "integer")):
            values = {"type": "whole" if one["check"] == "integer" else "number", "label": label}
            calculated = one["kind"] == "calc" and calculated_range(one["choices"], _ranges(imported.columns))
            low, high = calculated or (("0", "100") if one["kind"] == "slider" else ("", ""))
            imported.add(
                one["name"], values | _range(one["low"] or low, one["high"] or high) | _unit(label, one["note"])
            )
        else:
            imported.left_out[one["name"]] = f"it is free text (REDCap's type {one['kind']})"
    return imported


def _ranges(columns: dict[str, Column]) -> dict[str, Range]:
    """The values that REDCap calculates with: numbers, and the codes of choices."""
    ranges = {name: column.range for name, column in columns.items() if column.range}
    for name, column in columns.items():
        codes = ("0", "1") if column.type == "yes/no" else column.categories
        if codes and all(re.fullmatch(r"-?\d+(\.\d+)?", code) for code in codes):
            ranges[name] = min(map(float, codes)), max(map(float, codes))
    return ranges


def _text(label: str) -> str:
    """Without HTML tags; `<50 or >120` is none."""
    return html.unescape(_HTML.sub("", label)).strip()


def _choices(text: str) -> dict[str, str]:
    """The label of each code in `1, Yes | 2, No`."""
    pairs = (part.partition(",") for part in text.split("|") if part.strip())
    return {code.strip(): _text(label) for code, _, label in pairs}


def _range(low: Any, high: Any) -> dict[str, Any]:
    """Empty unless both limits are unambiguous numbers; `murmur study new` then says that the range is missing."""
    cells = [limit if isinstance(limit, str) else Written(limit) for limit in (low, high)]
    try:
        found = convert("", Column(), cells, (0, 0))
    except OperatorError:
        return {}
    return {} if None in found else {"range": found}


def _unit(*texts: str) -> dict[str, str]:
    """A unit in brackets, or one that is the whole note."""
    for text in texts:
        for part in (*re.findall(r"[\[(](.*?)[\])]", text), text):
            if unit := stated(part):
                return {"unit": unit}
    return {}


def _table_schema(path: Path) -> Imported:
    try:
        descriptor = _json(path)
        resources = descriptor.get("resources", [descriptor])
        schema = resources[0].get("schema", resources[0])
        if isinstance(schema, str):
            if "://" in schema or Path(schema).is_absolute() or ".." in Path(schema).parts:
                raise OperatorError(f"{path.name} has its schema outside its folder: download {schema}, and name that")
            schema = _json(path.parent / schema)
        imported = _fields(schema)
    except (ValueError, KeyError, TypeError, IndexError, AttributeError, RecursionError):
        raise OperatorError(
            f'{path.name} is not a Table Schema: it needs a list of "fields", each with a name'
        ) from None
    if len(resources) > 1:
        imported.notes.append(f"{path.name} has {len(resources)} resources: only the first was read")
    return imported


def _json(path: Path) -> Any:
    try:
        check_bytes(path.name, path.stat().st_size, DICTIONARY_BYTES)
        return json.loads(path.read_bytes())
    except OSError as error:
        raise OperatorError(f"cannot read {path}: {error.strerror}") from None
    except json.JSONDecodeError as error:
        raise OperatorError(f"{path.name} is not valid JSON: {error}") from None


def _fields(schema: dict[str, Any]) -> Imported:
    imported = Imported()
    primary = schema.get("primaryKey", [])
    for one in cast("list[dict[str, Any]]", schema["fields"]):
        name = str(one["name"] or "")
        kind = one.get("type", "string")
        limits = one.get("constraints", {})
        categories = _codes(one.get("categories") or limits.get("enum") or [])
        label = str(one.get("title") or "")
        about = {"label": label, "missing": [*_codes(one.get("missingValues", schema.get("missingValues", [])))]}
        if primary in (name, [name]):
            imported.left_out[name] = "it is the primary key"
        elif kind == "boolean":
            answers = {"trueValues": "yes", "falseValues": "no"}
            codes = {code: answer for key, answer in answers.items() for code in _codes(one.get(key, ()))}
            imported.add(name, {"type": "yes/no", "codes": codes, **about})
        elif categories:
            labels = {code: label for code, label in categories.items() if label != code}
            imported.add(name, {"type": "category", "categories": [*categories], "labels": labels, **about})
        elif kind in ("integer", "number", "year"):
            values = {"type": "number" if kind == "number" else "whole", **about}
            unit = {"unit": str(one["unit"]).strip()} if one.get("unit") else _unit(label)
            low, high = (limits.get(end, limits.get(f"exclusive{end.title()}")) for end in ("minimum", "maximum"))
            imported.add(name, values | _range(low, high) | unit)
        elif kind in ("date", "datetime"):
            imported.add(name, {"type": "date", **about})
        else:
            imported.left_out[name] = f"it is free text (type {kind}, no categories)"
    return imported


def _codes(given: Any) -> dict[str, str]:
    """The label of each value; both forms of Table Schema, plain values and {value, label}."""
    pairs = ((v["value"], v.get("label", v["value"])) if isinstance(v, dict) else (v, v) for v in given)
    return {str(value): str(label) for value, label in pairs if str(value)}
