"""Settings from environment variables, for containers and services: MURMUR_PORT, or a file that has the value.

Two underscores separate a table from its keys: MURMUR_CLIENT_POLICY__MIN_CLIENTS is `min_clients` of `[policy]`.
MURMUR_X_FILE names a file with the value of MURMUR_X, as container platforms hand out secrets.
"""

from __future__ import annotations

import json
import os
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any, cast

from ..errors import OperatorError
from . import toml

PREFIX = "MURMUR_"
FILE = "_FILE"


def variables(environ: Mapping[str, str] | None = None) -> dict[str, str]:
    """Variables whose names start with MURMUR_, with the text of the files that MURMUR_…_FILE name.

    Raises OperatorError for a file that cannot be read, and for a variable that is set both ways.
    """
    given = {name.upper(): text for name, text in (os.environ if environ is None else environ).items()}
    return _with_files({name: text for name, text in given.items() if name.startswith(PREFIX)})


def variable(name: str) -> str:
    """One variable, or the text of the file that NAME_FILE names; empty if neither is set."""
    return _with_files({key: os.environ[key] for key in (name, name + FILE) if key in os.environ}).get(name, "")


def settings(prefix: str, *, besides: Collection[str], environ: Mapping[str, str] | None = None) -> dict[str, Any]:
    """The values of a settings file that variables with a prefix give, as nested tables. Empty variables don't count.

    besides: names behind the prefix that are not settings of the file.
    """
    found: dict[str, Any] = {}
    for name, text in sorted(variables(environ).items()):  # a whole table before its single keys
        if not name.startswith(prefix) or not text or name.removeprefix(prefix) in besides:
            continue
        path = name.removeprefix(prefix).lower().split("__")
        table = found
        for key in path[:-1]:
            table = table.setdefault(key, {})
            if not isinstance(table, dict):
                raise OperatorError(f"{name}: {key!r} is not a table")
        table[path[-1]] = _value(name, text, is_option="options" in path[:-1])
    return found


def merged(values: Mapping[str, Any], over: Mapping[str, Any]) -> dict[str, Any]:
    """Nested tables, where the second ones replace single keys of the first."""
    result = dict(values)
    for key, value in over.items():
        before = result.get(key)
        both = isinstance(before, Mapping) and isinstance(value, Mapping)
        result[key] = merged(cast(Mapping[str, Any], before), cast(Mapping[str, Any], value)) if both else value
    return result


def _with_files(given: Mapping[str, str]) -> dict[str, str]:
    found = {name: text for name, text in given.items() if not name.endswith(FILE)}
    for name, path in given.items():
        if name in found or not path:
            continue
        meant = name[: -len(FILE)]
        if found.get(meant):
            raise OperatorError(f"{meant} and {name} are both set: remove one of them")
        try:
            found[meant] = toml.decode(Path(path).read_bytes()).strip()
        except (OSError, ValueError) as error:
            raise OperatorError(f"{name}: cannot read {path}: {getattr(error, 'strerror', error)}") from None
    return found


def _value(name: str, text: str, *, is_option: bool) -> Any:
    """Lists and tables are JSON; numbers and truth values are recognized where the setting is checked.

    is_option: nobody checks options of a task; as with `--option`, what is TOML is a value, all else is text.
    """
    if is_option:
        try:
            return toml.parse(f"v = {text}")["v"]
        except ValueError:
            return text
    if not text.startswith(("[", "{")):
        return text
    try:
        return json.loads(text)
    except ValueError as error:
        raise OperatorError(f"{name} is not valid JSON: {error}") from None
