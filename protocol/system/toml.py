"""Read TOML with tomllib, and write it with tomlkit, which is imported on first use so that commands start fast."""

import re
import tomllib
import unicodedata
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from ..errors import OperatorError
from .encodings import UNICODE, detect_encoding

MAX_BYTES = 16 << 20  # a dictionary of 20,000 columns has about 3 MB
MAX_DEPTH = 32  # of lists and tables in each other; recipes need about 5


def read(path: Path, *, missing: str, what: str = "") -> dict[str, Any]:
    """Return the values of a TOML file.

    Args:
        path: The file.
        missing: The error's message if there is no such file.
        what: Words before the path in the message if the file can't be read, such as "the recipe ".

    Raises:
        OperatorError: The file is missing, unreadable or invalid.
    """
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
    """Return the values of a TOML text, or of a file's bytes.

    Raises:
        ValueError: It is invalid, too large or too deeply nested.
    """
    if len(text) > MAX_BYTES:
        raise ValueError(f"it exceeds the limit of {MAX_BYTES >> 20} MB")
    if isinstance(text, bytes):
        text = decode(text)
    text = text.removeprefix("\ufeff")  # a byte-order mark

    try:
        values = tomllib.loads(text)
        _check_depth(values, depth=0)
        return values
    except RecursionError:
        raise ValueError(f"lists or tables are nested more than {MAX_DEPTH} deep") from None
    except tomllib.TOMLDecodeError as error:
        char = _character_at_error(text, error)
        if not char.isascii():  # a no-break space or a curly quote looks right, so name it
            char_name = unicodedata.name(char, ascii(char)).lower()
            error.args = (f"{error}: {char_name} is not allowed here",)
        raise


def _character_at_error(text: str, error: tomllib.TOMLDecodeError) -> str:
    """Return the character at the position that an error's message names; empty if there is none."""
    position = re.search(r"at line (\d+), column (\d+)", str(error))
    if not position:
        return ""
    line = text.split("\n")[int(position[1]) - 1]
    column = int(position[2])
    return line[column - 1 : column]


def _check_depth(node: Any, depth: int) -> None:
    """Raise RecursionError if lists and tables are nested more than MAX_DEPTH deep."""
    if depth > MAX_DEPTH:
        raise RecursionError
    if isinstance(node, dict | list):
        children = node.values() if isinstance(node, dict) else node
        for child in children:
            _check_depth(child, depth + 1)


def decode(data: bytes, errors: str = "strict") -> str:
    """Decode a text file, also as saved by editors on Windows: UTF-8 or UTF-16, with or without a byte-order mark."""
    encoding = detect_encoding(data, UNICODE) or "utf-8"
    try:
        return data.decode(encoding, errors).replace("\r\n", "\n")
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise ValueError(f"line {line} has another encoding: save the file as UTF-8") from None


def flat(values: Mapping[str, Any], table: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the values of nested tables as pairs of dotted name and value. `table` is put before each name."""
    for name, entry in values.items():
        if isinstance(entry, Mapping):
            yield from flat(entry, f"{table}{name}.")
        else:
            yield f"{table}{name}", entry


def merge_tables(values: Mapping[str, Any], over: Mapping[str, Any]) -> dict[str, Any]:
    """Return nested tables in which the keys of `over` replace those of `values`, one by one."""
    combined = dict(values)
    for key, new in over.items():
        old = combined.get(key)
        combined[key] = merge_tables(old, new) if isinstance(old, Mapping) and isinstance(new, Mapping) else new
    return combined


def document(values: Mapping[str, Any]) -> str:
    """Return a TOML document: first the plain values, then a table for each mapping, recursively."""
    import tomlkit

    return tomlkit.dumps(_table_items(values)) or "\n"


def key(name: str) -> str:
    """Return a key as TOML, quoted if it needs to be."""
    import tomlkit

    return tomlkit.key(name).as_string()


def value(python_value: Any) -> str:
    """Return one value as TOML, on one line. Raise OperatorError for a type that settings don't have, such as None."""
    import tomlkit

    # Lists and dicts are joined here, because tomlkit builds them in quadratic time: 4 s for a column's 3,000 codes.
    match python_value:
        case bool() | int() | float() | str():
            return tomlkit.item(python_value).as_string()
        case list() | tuple():
            return "[" + ", ".join(map(value, python_value)) + "]"
        case dict():
            pairs = (f"{key(name)} = {value(entry)}" for name, entry in python_value.items())
            return "{" + ", ".join(pairs) + "}"
        case _:
            raise OperatorError(f"TOML cannot hold {python_value!r}")


def _table_items(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return a table for tomlkit: its plain values, each kept on one line, and then its subtables."""
    import tomlkit

    subtables = {name: _table_items(entry) for name, entry in values.items() if isinstance(entry, Mapping)}
    plain_items = {name: tomlkit.value(value(entry)) for name, entry in values.items() if name not in subtables}
    return plain_items | subtables
