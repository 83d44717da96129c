"""Read and write TOML; Python's standard library only reads it."""

from __future__ import annotations

import codecs
import json
import re
import tomllib
import unicodedata
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from ..errors import OperatorError

MAX_BYTES = 16 << 20  # a dictionary of 20,000 columns has about 3 MB
MAX_DEPTH = 32  # of lists and tables in each other; recipes need about 5


def read(path: Path, *, missing: str, what: str = "") -> dict[str, Any]:
    """Read a file. missing: the message if there is no such file."""
    try:
        with path.open("rb") as file:
            return parse(file.read(MAX_BYTES + 1))
    except FileNotFoundError:
        raise OperatorError(missing) from None
    except OSError as error:
        raise OperatorError(f"cannot read {what}{path}: {error.strerror}") from None
    except ValueError as error:
        raise OperatorError(f"{path} is not valid TOML: {error}") from None


def parse(text: str | bytes) -> dict[str, Any]:
    """The values of a TOML text; raises ValueError if it is invalid."""
    if len(text) > MAX_BYTES:
        raise ValueError(f"it exceeds the limit of {MAX_BYTES >> 20} MB")
    text = (decode(text) if isinstance(text, bytes) else text).removeprefix("\ufeff")
    try:
        values = tomllib.loads(text)
        _check_depth(values, 0)
        return values
    except RecursionError:
        raise ValueError(f"lists or tables are nested more than {MAX_DEPTH} deep") from None
    except tomllib.TOMLDecodeError as error:
        if place := re.search(r"at line (\d+), column (\d+)", str(error)):
            found = text.split("\n")[int(place[1]) - 1][int(place[2]) - 1 :][:1]
            if not found.isascii():  # a no-break space or a curly quote looks right
                error.args = (f"{error}: {unicodedata.name(found, ascii(found)).lower()} is not allowed here",)
        raise


def _check_depth(given: Any, depth: int) -> None:
    if depth > MAX_DEPTH:
        raise RecursionError
    for inner in given.values() if isinstance(given, dict) else given if isinstance(given, list) else ():
        _check_depth(inner, depth + 1)


def decode(data: bytes, errors: str = "strict") -> str:
    """Decode a text file, also as saved by editors on Windows: UTF-8 or UTF-16, with or without a byte-order mark."""
    wide = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    try:
        return data.decode("utf-16" if wide else "utf-8-sig", errors).replace("\r\n", "\n")
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise ValueError(f"line {line} has another encoding: save the file as UTF-8") from None


def flat(values: Mapping[str, Any], table: str = "") -> Iterator[tuple[str, Any]]:
    """Nested tables as pairs of dotted name and value."""
    for name, given in values.items():
        if isinstance(given, Mapping):
            yield from flat(given, f"{table}{name}.")
        else:
            yield f"{table}{name}", given


def document(values: Mapping[str, Any]) -> str:
    """A TOML document: first the plain values, then a table for each mapping, recursively."""
    return "\n".join(_lines(values, "")).strip("\n") + "\n"


def _lines(values: Mapping[str, Any], table: str) -> list[str]:
    inner = {k: v for k, v in values.items() if isinstance(v, Mapping)}
    rows = [f"{key(k)} = {value(v)}" for k, v in values.items() if k not in inner]
    lines = ["", f"[{table}]", *rows] if table and (rows or not inner) else rows
    for name, mapping in inner.items():
        lines += _lines(mapping, f"{table}.{key(name)}" if table else key(name))
    return lines


def key(name: str) -> str:
    return name if re.fullmatch(r"[A-Za-z0-9_-]+", name) else value(name)


def value(given: Any) -> str:
    """One value as TOML; raises OperatorError if TOML has no such type."""
    match given:
        case bool():
            return "true" if given else "false"
        case int() | float():
            return repr(given)
        case str():
            return json.dumps(given, ensure_ascii=False).replace("\x7f", "\\u007f")
        case list() | tuple():
            return "[" + ", ".join(map(value, given)) + "]"
        case dict():
            return "{" + ", ".join(f"{key(k)} = {value(v)}" for k, v in given.items()) + "}"
        case _:
            raise OperatorError(f"TOML cannot hold {given!r}")
