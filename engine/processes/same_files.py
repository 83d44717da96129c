"""What must be equal on all machines of a site: the task's code, and the files that its options name."""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from murmur.protocol.system.files import file_sha256

from ..task.task_code import task_code

HASHED_BYTES = 1 << 30  # of a larger file, only the size is compared


def fingerprints(reference: str, options: Mapping[str, Any]) -> dict[str, str]:
    """Return a fingerprint for the code and for each file, by a name for messages. Missing ones are left out."""
    by_name: dict[str, str] = {}
    if code := task_code(reference):
        by_name[f"the code of {reference}"] = code

    for value in options.values():
        if isinstance(value, str) and os.path.isfile(value) and os.access(value, os.R_OK):
            by_name[value] = _of_file(value)
    return by_name


def _of_file(path: str) -> str:
    size = os.path.getsize(path)
    return str(size) if size > HASHED_BYTES else file_sha256(Path(path))
