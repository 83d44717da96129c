"""Dictionaries of other programs as a study's columns: REDCap's CSV and Frictionless Table Schema."""

from __future__ import annotations

import json
import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, cast

from pydantic import ValidationError

from murmur.protocol.errors import OperatorError

from .columns import Column, event_of
from .grid import Written, find
from .read import read_table
from .units import stated
from .values import convert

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


@dataclass(frozen=True, kw_only=True, slots=True)
class Imported:
    """left_out: columns that a study can't use, with the reason."""

    columns: dict[str, Column] = field(default_factory=dict[str, Column])
    left_out: dict[str, str] = field(default_factory=dict[str, str])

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


def import_dictionary(path: Path) -> Imported:
    """The columns of a dictionary. Identifiers and free text are left out. Raises OperatorError for another file."""
    return _table_schema(path) if path.suffix.lower() == ".json" else _redcap(path)


def _redcap(path: Path) -> Imported:
    table, found = read_table(path), Imported()
    columns: dict[str, list[str]] = {}
    for key, names in _REDCAP.items():
        at = next((places[0] for name in names if (places := find(table.there, name))), None)
        if at is None:
            raise OperatorError(f"{path.name} is not a REDCap data dictionary: it has no column {names[0]!r}")
        columns[key] = [*table.columns.values()][at]
    for cells in zip(*columns.values(), strict=True):
        one = dict(zip(columns, map(str.strip, cells), strict=True))
        label = re.sub(r"<[^>]*>", "", one["label"]).strip()
        if one["identifier"].casefold() == "y":
            found.left_out[one["name"]] = "it identifies people"
        elif one["kind"] == "checkbox":
            for code, said in _choices(one["choices"]).items():
                found.add(f"{one['name']}___{code.lower()}", {"type": "yes/no", "label": f"{label}: {said}"})
        elif one["kind"] in ("yesno", "truefalse"):
            found.add(one["name"], {"type": "yes/no", "label": label})
        elif one["kind"] in ("radio", "dropdown"):
            choices = _choices(one["choices"])
            found.add(one["name"], {"type": "category", "categories": [*choices], "labels": choices, "label": label})
        elif one["check"].startswith(("date_", "datetime_")):
            found.add(one["name"], {"type": "date", "label": label})
        elif one["kind"] in ("calc", "slider") or one["check"].startswith(("number", "integer")):
            values = {"type": "whole" if one["check"] == "integer" else "number", "label": label}
            found.add(one["name"], values | _range(one["low"], one["high"]) | _unit(label, one["note"]))
        else:
            found.left_out[one["name"]] = f"it is free text (REDCap's type {one['kind']})"
    return found


def _choices(text: str) -> dict[str, str]:
    """The label of each code in `1, Yes | 2, No`."""
    pairs = (part.partition(",") for part in text.split("|") if part.strip())
    return {code.strip(): label.strip() for code, _, label in pairs}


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
        given = json.loads(path.read_bytes())
        schema = given["resources"][0]["schema"] if "resources" in given else given
        fields = cast("list[dict[str, Any]]", schema["fields"])
        names = [str(one["name"] or "") for one in fields]
    except OSError as error:
        raise OperatorError(f"cannot read {path}: {error.strerror}") from None
    except (ValueError, KeyError, TypeError, IndexError) as error:
        raise OperatorError(f"{path.name} is not a Table Schema: {type(error).__name__} {error}") from None
    found, everywhere = Imported(), _codes(schema.get("missingValues", []))
    for name, one in zip(names, fields, strict=True):
        limits = one.get("constraints", {})
        categories = _codes(one.get("categories") or limits.get("enum") or [])
        label = str(one.get("title", ""))
        about = {"label": label, "missing": [*(_codes(one.get("missingValues", [])) or everywhere)]}
        kind = one.get("type", "string")
        if categories:
            labels = {code: label for code, label in categories.items() if label != code}
            found.add(name, {"type": "category", "categories": [*categories], "labels": labels, **about})
        elif kind in ("integer", "number", "year"):
            values = {"type": "number" if kind == "number" else "whole", **about}
            unit = {"unit": str(one["unit"]).strip()} if one.get("unit") else _unit(label)
            found.add(name, values | _range(limits.get("minimum"), limits.get("maximum")) | unit)
        elif kind in ("boolean", "date", "datetime"):
            found.add(name, {"type": "yes/no" if kind == "boolean" else "date", **about})
        else:
            found.left_out[name] = f"it is free text (type {kind}, no categories)"
    return found


def _codes(given: Any) -> dict[str, str]:
    """The label of each value; both forms of Table Schema, plain values and {value, label}."""
    pairs = ((v["value"], v.get("label", v["value"])) if isinstance(v, dict) else (v, v) for v in given)
    return {str(value): str(label) for value, label in pairs if str(value)}
