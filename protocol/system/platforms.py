"""What needs Linux, and what to tell users of Windows and macOS instead of a traceback."""

import os
import signal
import sys
from collections.abc import Generator, Sequence
from contextlib import contextmanager

from ..errors import OperatorError

REMEDIES = {"Windows": "WSL 2 (`wsl --install`) or a Linux container", "macOS": "a Linux container or virtual machine"}
UNIX_MODULES = ("fcntl", "resource", "pwd", "grp", "termios")
_SERVING = ("demo", "up", "coordinator serve")
NEED_LINUX = {  # commands and groups of commands
    # They lock files or fork.
    "Windows": (
        *(*_SERVING, "simulate", "compare", "sweep", "tune", "bundle", "client", "data", "audit privacy"),
        *(f"coordinator {name}" for name in ("backup", "restore", "migrate", "openapi")),
        *(f"coordinator {name}" for name in ("user", "token", "login", "sign-in")),
    ),
    # They need /dev/shm, /proc/locks or systemd.
    "macOS": (*_SERVING, "client status", "client health", "client service"),
}


def other_system() -> str | None:
    """Return "Windows" or "macOS" on these systems, and None on Linux."""
    return {"win32": "Windows", "darwin": "macOS"}.get(sys.platform)


def needs_linux(what: str, system: str) -> OperatorError:
    """Return the error that says that `what` does not work on this system, with the remedy."""
    return OperatorError(f"{what} does not work on {system}: use {REMEDIES[system]}")


def check_command(arguments: Sequence[str]) -> None:
    """Raise OperatorError if this system cannot run the command of these arguments. Help always works."""
    system = other_system()
    if not system or "--help" in arguments:
        return

    for command in NEED_LINUX[system]:
        words = command.split()
        if list(arguments[: len(words)]) == words:
            raise needs_linux(f"`murmur {command}`", system)


@contextmanager
def explain_missing_unix(what: str) -> Generator[None]:
    """Raise OperatorError if the block needs a module or a function that this system lacks."""
    try:
        yield
    except (ModuleNotFoundError, AttributeError) as error:
        owner = getattr(error, "obj", None)
        is_unix_feature = error.name in UNIX_MODULES or owner is os or owner is signal
        system = other_system()
        if is_unix_feature and system:
            raise needs_linux(f"{what} needs {error.name}, so it", system) from None
        raise
