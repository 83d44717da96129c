"""Readable messages for pydantic's validation errors, with dotted names and suggestions for misspelled keys."""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, get_args

from pydantic import BaseModel, ValidationError

PATTERNS = {  # of values that people type; pydantic's message is the regular expression
    "[a-z0-9][a-z0-9_.-]{0,63}": (
        "use up to 64 lowercase letters, digits, dots, dashes and underscores, starting with a letter or digit"
    ),
    "[0-9a-f]{64}": "use a SHA-256 of 64 lowercase hexadecimal digits",
    "[A-Za-z]{1,32}": "use the name of a class in torch.optim, such as SGD or AdamW",
    "https?://": "use an address that starts with http:// or https:// and has no spaces",
}


@dataclass(frozen=True, slots=True)
class Mistake:
    """One error. path: the tables and the key; empty for errors of the whole."""

    path: tuple[str, ...]
    said: str

    @property
    def key(self) -> str:
        return ".".join(self.path)

    def __str__(self) -> str:
        return f"{self.key}: {self.said}" if self.path else self.said


def mistakes(error: ValidationError, model: type[BaseModel]) -> list[Mistake]:
    """All errors in values for this model, in the order of the model's fields."""
    return [_mistake(found["loc"], found["type"], explain(found), model) for found in error.errors()]


def in_one_line(errors: Sequence[Any], most: int = 5) -> str:
    """The first validation errors of a request, as one line."""
    said = ((".".join(map(str, e["loc"])) or "body", explain(e)) for e in errors[:most])
    return "; ".join(f"{where.removeprefix('body.')}: {what}" for where, what in said)


def explain(error: Mapping[str, Any]) -> str:
    """The message of one of pydantic's errors."""
    pattern = error.get("ctx", {}).get("pattern", "")
    rule = next((rule for part, rule in PATTERNS.items() if part in pattern), None)
    return rule or error["msg"].removeprefix("Value error, ")


def _mistake(loc: tuple[str | int, ...], kind: str, message: str, model: type[BaseModel]) -> Mistake:
    path = tuple(map(str, loc))
    if kind == "extra_forbidden":
        *tables, key = path
        known = [name for name, field in _section(model, tables).model_fields.items() if not field.exclude]
        near = difflib.get_close_matches(key, known, n=1)
        return Mistake(
            path, "there is no such key; " + (f"{near[0]!r} is near" if near else f"there are {', '.join(known)}")
        )
    return Mistake(path, message)


def _section(model: type[BaseModel], tables: list[str]) -> type[BaseModel]:
    """The model of a table; for a mapping, the model of its values."""
    for table in tables:
        field = model.model_fields.get(table)
        if field is not None:
            model = next(_models(field.annotation), model)
    return model


def _models(annotation: Any) -> Iterator[type[BaseModel]]:
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        yield annotation
    for inner in get_args(annotation):
        yield from _models(inner)


def line_of(text: str, path: tuple[str, ...]) -> int | None:
    """The line, from 1, of a key in a TOML text, or of the nearest table above it."""
    table: tuple[str, ...] = ()
    best = 0
    found = None
    for number, line in enumerate(text.splitlines(), 1):
        if header := re.match(r"\s*\[+\s*([^\]]+?)\s*\]", line):
            table = tuple(part.strip().strip("\"'") for part in header[1].split("."))
            here = table
        elif key := re.match(r"\s*([\w.\-\"']+)\s*=", line):
            here = (*table, *(part.strip("\"'") for part in key[1].split(".")))
        else:
            continue
        if len(here) > best and here == path[: len(here)]:
            best = len(here)
            found = number
    return found
