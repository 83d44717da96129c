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
    """Return the variables whose names start with MURMUR_, with the text of the files that MURMUR_…_FILE name.

    Raises:
        OperatorError: A file cannot be read, or a variable is set both ways.
    """
    if environ is None:
        environ = os.environ
    uppercase = {name.upper(): text for name, text in environ.items()}
    return _resolve_files({name: text for name, text in uppercase.items() if name.startswith(PREFIX)})


def variable(name: str) -> str:
    """Return one variable, or the text of the file that NAME_FILE names; empty if neither is set."""
    both_forms = {key: os.environ[key] for key in (name, name + FILE) if key in os.environ}
    return _resolve_files(both_forms).get(name, "")


def settings(prefix: str, *, besides: Collection[str], environ: Mapping[str, str] | None = None) -> dict[str, Any]:
    """Return the settings that environment variables give, as the nested tables of a settings file.

    With the prefix MURMUR_CLIENT_, MURMUR_CLIENT_POLICY__MIN_CLIENTS=3 gives {"policy": {"min_clients": "3"}}. Empty
    variables don't count.

    Args:
        prefix: The start of the names of this file's variables.
        besides: Names after the prefix that are not settings of the file.
        environ: The variables; by default those of this process.

    Raises:
        OperatorError: A variable is invalid, or uses a single value as a table.
    """
    values: dict[str, Any] = {}
    for name, text in sorted(variables(environ).items()):  # a whole table before its single keys
        setting = name.removeprefix(prefix)
        if not name.startswith(prefix) or not text or setting in besides:
            continue

        *table_names, key = setting.lower().split("__")
        table = values
        for table_name in table_names:
            table = table.setdefault(table_name, {})
            if not isinstance(table, dict):
                raise OperatorError(f"{name}: {table_name!r} is not a table")
        table[key] = _parse_value(name, text, is_option="options" in table_names)
    return values


def merge_tables(values: Mapping[str, Any], over: Mapping[str, Any]) -> dict[str, Any]:
    """Return nested tables in which the keys of `over` replace those of `values`, one by one."""
    combined = dict(values)
    for key, new in over.items():
        old = combined.get(key)
        if isinstance(old, Mapping) and isinstance(new, Mapping):
            combined[key] = merge_tables(cast(Mapping[str, Any], old), cast(Mapping[str, Any], new))
        else:
            combined[key] = new
    return combined


def _resolve_files(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the variables with each NAME_FILE replaced by NAME, whose value is the text of that file."""
    resolved = {name: text for name, text in environ.items() if not name.endswith(FILE)}
    for name, path in environ.items():
        if name in resolved or not path:
            continue

        target = name[: -len(FILE)]
        if resolved.get(target):
            raise OperatorError(f"{target} and {name} are both set: remove one of them")
        try:
            resolved[target] = toml.decode(Path(path).read_bytes()).strip()
        except (OSError, ValueError) as error:
            raise OperatorError(f"{name}: cannot read {path}: {getattr(error, 'strerror', error)}") from None
    return resolved


def _parse_value(name: str, text: str, *, is_option: bool) -> Any:
    """Return the value that a variable's text stands for.

    Lists and tables are JSON. Numbers and truth values stay text, which is converted where the setting is validated.

    Args:
        name: The variable's name, for an error's message.
        text: Its text.
        is_option: Whether it is a task's option, which nothing validates. As with `--option`, valid TOML is then a
            value, and everything else is text.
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
