"""The folder in which a site's installed tasks keep their prepared data. Offered code gets none, and can't see it."""

import os
import shutil
from typing import Any

from murmur.protocol.errors import OperatorError
from murmur.protocol.task_references import CACHE_OPTION

from ..settings import Settings

FOLDER = "prepared"  # in the working folder


def cache_option(settings: Settings, task: str) -> dict[str, Any]:
    """Return the option that gives an installed task its folder."""
    return {CACHE_OPTION: str(settings.workdir.resolve() / FOLDER / task)}


def cache_option_for_command(settings: Settings, task: str) -> dict[str, Any]:
    """The same, but none for root in another user's folder, because the agent could not read what root leaves."""
    is_visiting_root = os.geteuid() == 0 and settings.directory.stat().st_uid != 0
    return {} if is_visiting_root or task in settings.open_tasks else cache_option(settings, task)


def clear_cache(settings: Settings) -> int:
    """Delete the prepared data of all tasks, and return its bytes. A process that has loaded it can continue."""
    folder = settings.workdir / FOLDER
    if not folder.exists():
        return 0
    try:
        size = sum(file.stat().st_size for file in folder.rglob("*") if file.is_file())
        shutil.rmtree(folder)
    except OSError as error:
        raise OperatorError(f"{folder} was not deleted completely: {error.strerror}") from None
    return size
