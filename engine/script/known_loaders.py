"""Remembers where a script reads the length of its training loader, so that its next start gets the true one there."""

import json
from pathlib import Path

from murmur.protocol.system.files import write_json

from .link import Command, LengthPlaces

_places_by_code: dict[tuple[Path, str], LengthPlaces] = {}


def recall_places(command: Command) -> LengthPlaces:
    key = (command.file, command.code)
    file = _file_of(command)
    if key not in _places_by_code and file and file.exists():
        _places_by_code[key] = LengthPlaces(*json.loads(file.read_bytes()))
    return _places_by_code.get(key, LengthPlaces())


def remember_places(command: Command, places: LengthPlaces) -> None:
    _places_by_code[command.file, command.code] = places
    file = _file_of(command)
    if file and [*places.places] != [*command.length_places.places]:
        file.parent.mkdir(parents=True, exist_ok=True)
        write_json(file, places)


def _file_of(command: Command) -> Path | None:
    return command.cache / f"loader-{command.code}.json" if command.cache and command.code else None
