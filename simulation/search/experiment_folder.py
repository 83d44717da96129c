"""The record of a comparison's settings, with which its folder refuses results of other settings."""

import fcntl
import json
import secrets
from collections.abc import Generator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from pydantic import BaseModel, Field, ValidationError

from murmur.protocol.errors import OperatorError

from .points import write_atomically

FILE = "settings.json"
MAX_LISTED_DIFFERENCES = 5


class ExperimentRecord(BaseModel, frozen=True):
    """What all results in a folder have in common.

    Attributes:
        settings: The result of `Experiment.settings`.
        federations: By seed, the result of `Experiment.identify`.
        tag: The tag of the stored runs, by which the dashboard finds them.
    """

    settings: dict[str, Any]
    federations: dict[int, dict[str, str]]
    tag: str = Field(default_factory=lambda: f"compare-{secrets.token_hex(4)}")


@contextmanager
def claim_folder(folder: Path, record: ExperimentRecord) -> Generator[ExperimentRecord]:
    """Lock a comparison's folder, and yield its record, to which new seeds are added.

    Raises:
        OperatorError: If another process uses the folder, or if it has runs with other settings or data.
    """
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / ".lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise OperatorError(f"another comparison is running in {folder}: wait, or use another folder") from None

        if any(folder.glob("points/*")):
            earlier = read_record(folder)
            _check_same(earlier, record, folder)
            record = earlier.model_copy(update={"federations": earlier.federations | record.federations})
        write_atomically(folder / FILE, record.model_dump_json(indent=1))
        yield record


def read_record(folder: Path) -> ExperimentRecord:
    """Return a folder's record, or raise OperatorError if it is missing or damaged."""
    try:
        return ExperimentRecord.model_validate_json((folder / FILE).read_bytes())
    except FileNotFoundError, ValidationError:
        raise OperatorError(
            f"{folder} has results, but no readable {FILE} that says of which settings: use another folder"
        ) from None


def _check_same(earlier: ExperimentRecord, current: ExperimentRecord, folder: Path) -> None:
    before = _flatten(earlier.settings)
    now = _flatten(current.settings)
    differences = [
        f"{name} was {before.get(name, 'not set')} and is {now.get(name, 'not set')}"
        for name in sorted(before.keys() | now.keys())
        if before.get(name) != now.get(name)
    ]

    changed_parts: set[str] = set()
    for seed in earlier.federations.keys() & current.federations.keys():
        identity = current.federations[seed]
        changed_parts |= {part for part in identity if identity[part] != earlier.federations[seed].get(part)}
    differences += [f"the {part} changed" for part in sorted(changed_parts)]

    if differences:
        listed = "; ".join(differences[:MAX_LISTED_DIFFERENCES])
        if len(differences) > MAX_LISTED_DIFFERENCES:
            listed += f"; and {len(differences) - MAX_LISTED_DIFFERENCES} more"
        raise OperatorError(f"{folder} has runs with other settings ({listed}): use another folder, or delete it")


def _flatten(settings: Mapping[str, Any], prefix: str = "") -> dict[str, str]:
    """Return each value of nested settings as JSON text, by its dotted name."""
    texts: dict[str, str] = {}
    for name, value in settings.items():
        if isinstance(value, dict):
            texts |= _flatten(value, f"{prefix}{name}.")
        else:
            texts[f"{prefix}{name}"] = json.dumps(value)
    return texts
