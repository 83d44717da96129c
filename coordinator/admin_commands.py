"""Commands for an admin to copy, which use the same data folder, database and model store as the current one."""

import os
import shlex
from collections.abc import Iterator
from pathlib import Path

from murmur.protocol.system import environment
from murmur.protocol.system.commands import command_line

from .settings import STORAGE_SETTINGS, Settings, read_config_file, without_password

PASSWORD = "MURMUR_DATABASE_PASSWORD"


def admin_command(settings: Settings, *words: object, config: Path | None = None) -> str:
    """Return `murmur coordinator WORDS` for a POSIX shell, with the variables and the --data of these settings.

    The variables are repeated because they may have been set for one command only. No password is included.

    Args:
        settings: Those of the current command.
        words: The subcommand and its arguments.
        config: A settings file to use instead of the current one. It must have the same storage settings.
    """
    command = command_line("murmur", "coordinator", *words, data=settings.data)
    return with_variables(settings, command, config=config)


def with_variables(settings: Settings, command: str, *, config: Path | None = None) -> str:
    """Return any command of Murmur with the variables that name the database and the model store of these settings."""
    return " ".join((*_assignments(settings, config), command))


def _assignments(settings: Settings, config: Path | None) -> Iterator[str]:
    if config_path := config or os.environ.get("MURMUR_CONFIG"):
        yield f"MURMUR_CONFIG={shlex.quote(str(config_path))}"

    config_values = read_config_file()
    for name in STORAGE_SETTINGS:
        variable = f"MURMUR_{name.upper()}"
        value: str = getattr(settings, name)
        is_from_environment = value == environment.variable(variable)
        printable_value = without_password(value)

        if is_from_environment and os.environ.get(variable + environment.FILE):
            yield _repeat(variable + environment.FILE)
        elif is_from_environment and printable_value != value:  # an exported variable keeps its password
            yield f"{variable}=${{{variable}:-{shlex.quote(printable_value)}}}"
        elif variable in os.environ or value != config_values.get(name, ""):
            yield f"{variable}={shlex.quote(printable_value)}"

    stored_databases = (environment.variable("MURMUR_DATABASE"), config_values.get("database"))
    database_was_a_flag = settings.database not in stored_databases
    if os.environ.get(PASSWORD + environment.FILE):
        yield _repeat(PASSWORD + environment.FILE)
    elif database_was_a_flag and without_password(settings.database) != settings.database:
        yield f'{PASSWORD}="${{{PASSWORD}:?export the password of the database in this variable}}"'


def _repeat(variable: str) -> str:
    return f"{variable}={shlex.quote(os.environ[variable])}"
