"""`murmur coordinator init`: creates a coordinator's folder, and a settings file with explanations."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from murmur.commands.recipe import explained
from murmur.protocol.errors import OperatorError
from murmur.protocol.system import toml
from murmur.protocol.system.folders import is_empty

if TYPE_CHECKING:
    from murmur.coordinator.settings import Settings

HEAD = "# Settings of a coordinator. Flags of `serve` and MURMUR_ variables override them."


def found(folder: Path) -> tuple[Path, Path]:
    """Write murmur.toml and create the data folder, readable only by this user; returns both.

    Raises OperatorError, and writes nothing, if either exists.
    """
    from murmur.coordinator.settings import FILE, Settings

    path = folder / FILE
    data = folder / Settings.model_fields["data"].default
    if data.exists() and (not data.is_dir() or not is_empty(data)):
        raise OperatorError(f"{data} is not empty: choose another folder")
    try:
        folder.mkdir(parents=True, exist_ok=True)
        path.touch(0o600, exist_ok=False)  # the database URL may contain a password
        path.write_text(template(Settings), encoding="utf-8")
        data.mkdir(mode=0o700, exist_ok=True)
    except FileExistsError as error:
        raise OperatorError(f"{error.filename} already exists: choose another folder") from None
    except OSError as error:
        raise OperatorError(f"cannot write {error.filename}: {error.strerror}") from None
    return path, data


def template(settings: type[Settings]) -> str:
    """The file's text: the data folder, and every other setting as a comment."""
    return "\n".join(_lines(settings)) + "\n"


def _lines(settings: type[Settings]) -> Iterator[str]:
    from murmur.coordinator.settings import TABLE

    yield from (HEAD, f"[{TABLE}]")
    for name, field in settings.model_fields.items():
        default = field.get_default(call_default_factory=True)
        default = "…" if default is None else default
        shown = toml.value(os.fspath(default) if isinstance(default, Path) else default)
        yield from explained(f"{'' if name == 'data' else '# '}{name} = {shown}", field.description or "")
