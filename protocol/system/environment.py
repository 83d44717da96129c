"""Settings from environment variables, for containers and services: MURMUR_PORT, or a file that has the value.

Two underscores separate a table from its keys: MURMUR_CLIENT_POLICY__MIN_CLIENTS is `min_clients` of `[policy]`.
MURMUR_X_FILE names a file with the value of MURMUR_X, as container platforms hand out secrets.
"""

import os
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from ..errors import OperatorError
from . import toml

if TYPE_CHECKING:  # `murmur --help` loads this module
    from pydantic import BaseModel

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


def settings(model: type[BaseModel], prefix: str, *, besides: Collection[str]) -> dict[str, Any]:
    """Return the settings that environment variables give, as the nested tables of a settings file.

    With the prefix MURMUR_CLIENT_, MURMUR_CLIENT_POLICY__MIN_CLIENTS=3 gives {"policy": {"min_clients": "3"}}. Empty
    variables don't count.

    Args:
        model: The settings' class.
        prefix: The start of the names of this file's variables.
        besides: Names after the prefix that are not settings of the file.

    Raises:
        OperatorError: A variable names no setting, or a list or a table is not JSON.
    """
    given: dict[str, Any] = {}
    for name, text in variables().items():
        setting = name.removeprefix(prefix)
        if not name.startswith(prefix) or not text or setting in besides:
            continue
        if setting.lower().partition("__")[0] not in model.model_fields:  # pydantic would ignore it
            raise OperatorError(f"{name} is not a setting. Two underscores separate a table from its key")
        given[setting.lower()] = _option_value(text) if "__OPTIONS__" in name else text
    if not given:
        return {}

    from pydantic_settings import BaseSettings, EnvSettingsSource, SettingsError

    source = EnvSettingsSource(cast(type[BaseSettings], model), env_nested_delimiter="__")
    source.env_vars = given
    try:
        return source()
    except SettingsError as error:
        raise OperatorError(f"{prefix}… variables: {error}. Write lists and tables as JSON") from None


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


def _option_value(text: str) -> Any:
    """Return a task's option, which nothing validates. As with `--option`, valid TOML is a value, and the rest text."""
    try:
        return toml.parse(f"v = {text}")["v"]
    except ValueError:
        return text
