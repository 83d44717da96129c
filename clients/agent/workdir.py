"""A working folder belongs to one site. Two sites would overwrite each other's local states and journals."""

from __future__ import annotations

import os

from murmur.protocol.errors import OperatorError
from murmur.protocol.system.locks import try_lock

from ..settings import FILE, Settings

OWNER_FILE = ".murmur-site"  # has the name of the site


def claim_workdir(settings: Settings) -> int:
    """Create the working folder if needed, and return a descriptor that locks it until `unlock`.

    A folder without an owner, such as one of an earlier release, becomes this site's.

    Raises:
        OperatorError: The folder is another site's, or another agent uses it.
    """
    workdir = settings.workdir
    workdir.mkdir(parents=True, exist_ok=True)
    owner_file = workdir / OWNER_FILE
    descriptor = os.open(owner_file, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    is_free = try_lock(descriptor)
    owner = owner_file.read_text("utf-8").strip()

    is_another_sites = owner not in ("", settings.name)
    if is_another_sites or not is_free:
        os.close(descriptor)
        user = f"the site {owner}" if is_another_sites else "another agent"
        raise OperatorError(
            f"{workdir} is the working folder of {user}: set workdir in {settings.directory / FILE} to another folder"
        )

    if not owner:
        os.write(descriptor, f"{settings.name}\n".encode())
    return descriptor
