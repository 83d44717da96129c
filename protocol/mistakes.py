"""Readable messages for pydantic's validation errors, with dotted names and suggestions for misspelled keys."""

import difflib
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, get_args

from pydantic import BaseModel, ValidationError

from .reasons import Reason

# Advice for values that people type, by a part of their pattern. Pydantic's message only quotes the pattern.
PATTERNS = {
    "[a-z0-9][a-z0-9_.-]{0,63}": (
        "use up to 64 lowercase letters, digits, dots, dashes and underscores, starting with a letter or digit"
    ),
    "[0-9a-f]{64}": "use a SHA-256 of 64 lowercase hexadecimal digits",
    "[A-Za-z]{1,32}": "use the name of a class in torch.optim, such as SGD or AdamW",
    "https?://": "use an address that starts with http:// or https:// and has no spaces",
}
_TABLE_HEADER = re.compile(r"\s*\[+\s*([^\]]+?)\s*\]")  # [table] or [[table]] in TOML
_ASSIGNMENT = re.compile(r"\s*([\w.\-\"']+)\s*=")  # key = or dotted.key = in TOML


@dataclass(frozen=True, slots=True)
class Mistake:
    """One validation error.

    Attributes:
        path: The tables and the key that it concerns; empty if it concerns the whole.
        message: The message.
    """

    path: tuple[str, ...]
    message: str

    @property
    def key(self) -> str:
        return ".".join(self.path)

    def __str__(self) -> str:
        return f"{self.key}: {self.message}" if self.path else self.message


def mistakes(error: ValidationError, model: type[BaseModel]) -> list[Mistake]:
    """Return all errors in the values for this model, in the order of the model's fields."""
    return [_to_mistake(details["loc"], details["type"], explain(details), model) for details in error.errors()]


def in_one_line(errors: Sequence[Any], most: int = 5) -> str:
    """Return a request's validation errors as one line, up to `most` of them."""
    messages: list[str] = []
    for error in errors[:most]:
        location = ".".join(map(str, error["loc"])) or "body"
        messages.append(f"{location.removeprefix('body.')}: {explain(error)}")
    return "; ".join(messages)


def explain(error: Mapping[str, Any]) -> str:
    """Return a readable message for one of pydantic's errors."""
    pattern = error.get("ctx", {}).get("pattern", "")
    for pattern_part, advice in PATTERNS.items():
        if pattern_part in pattern:
            return advice
    match error.get("ctx", {}).get("error"):
        case ValueError(args=[Reason() as reason]):
            return reason
        case _:
            return error["msg"].removeprefix("Value error, ")


def _to_mistake(location: tuple[str | int, ...], error_type: str, message: str, model: type[BaseModel]) -> Mistake:
    """Return one of pydantic's errors as a mistake. For an unknown key, suggest a similar one or list them all."""
    path = tuple(map(str, location))
    if error_type != "extra_forbidden":
        return Mistake(path, message)

    *tables, key = path
    fields = _model_of_table(model, tables).model_fields
    known_keys = [name for name, field in fields.items() if not field.exclude]
    similar_keys = difflib.get_close_matches(key, known_keys, n=1)
    hint = f"{similar_keys[0]!r} is near" if similar_keys else f"there are {', '.join(known_keys)}"
    return Mistake(path, f"there is no such key; {hint}")


def _model_of_table(model: type[BaseModel], tables: list[str]) -> type[BaseModel]:
    """Return the model of the nested table with this path; for a mapping, the model of its values."""
    for table in tables:
        field = model.model_fields.get(table)
        if field is not None:
            model = next(_models_in(field.annotation), model)
    return model


def _models_in(annotation: Any) -> Iterator[type[BaseModel]]:
    """Yield the pydantic models that occur in a type annotation."""
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        yield annotation
    for inner in get_args(annotation):
        yield from _models_in(inner)


def line_of(text: str, path: tuple[str, ...]) -> int | None:
    """Return the number of the line in a TOML text that sets a key, counted from 1.

    If no line sets it, return that of the innermost table that would contain it, or None if there is none either.

    Args:
        text: The TOML text.
        path: The key's tables and its name, such as ("train", "lr").
    """
    table: tuple[str, ...] = ()
    best_depth = 0
    best_line = None
    for number, line in enumerate(text.splitlines(), 1):
        if header := _TABLE_HEADER.match(line):
            table = tuple(part.strip().strip("\"'") for part in header[1].split("."))
            line_path = table
        elif assignment := _ASSIGNMENT.match(line):
            key_parts = [part.strip("\"'") for part in assignment[1].split(".")]
            line_path = (*table, *key_parts)
        else:
            continue

        depth = len(line_path)
        if depth > best_depth and line_path == path[:depth]:
            best_depth = depth
            best_line = number
    return best_line
