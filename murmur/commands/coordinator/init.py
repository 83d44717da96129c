"""`murmur coordinator init`: creates a coordinator's folder, and a settings file with explanations."""

import os
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from murmur.commands.recipe import with_comment
from murmur.protocol.errors import OperatorError
from murmur.protocol.system import toml
from murmur.protocol.system.folders import is_empty

if TYPE_CHECKING:
    from murmur.coordinator.settings import Settings

HEADER_COMMENT = "# Settings of a coordinator. Flags of `serve` and MURMUR_ variables override them."


def create_coordinator_folder(folder: Path) -> tuple[Path, Path]:
    """Write murmur.toml and create the data folder, both readable only by this user, and return their paths.

    Raises:
        OperatorError: The file exists or the data folder is not empty, in which case nothing is written; or writing
            fails.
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


def start_command(folder: Path) -> str:
    """Return the command that starts the coordinator of a new folder, also if variables name another one."""
    from murmur.coordinator.settings import FILE, Settings

    command = "murmur coordinator serve"
    if os.environ.get("MURMUR_CONFIG"):
        command = f"MURMUR_CONFIG={FILE} {command}"
    if os.environ.get("MURMUR_DATA"):
        command += f" --data {Settings.model_fields['data'].default}"
    if folder != Path():
        command = f"cd {shlex.quote(str(folder))} && {command}"
    return command


def template(settings: type[Settings]) -> str:
    """Return the text of murmur.toml: the data folder, and every other setting as a comment."""
    return "\n".join(_template_lines(settings)) + "\n"


def _template_lines(settings: type[Settings]) -> Iterator[str]:
    from murmur.coordinator.settings import TABLE

    yield from (HEADER_COMMENT, f"[{TABLE}]")
    for name, field in settings.model_fields.items():
        default = field.get_default(call_default_factory=True)
        if default is None:
            default = "…"
        elif isinstance(default, Path):
            default = os.fspath(default)
        assignment = f"{name} = {toml.value(default)}"
        line = assignment if name == "data" else f"# {assignment}"
        yield from with_comment(line, field.description or "")
