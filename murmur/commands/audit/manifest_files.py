"""Writes and reads the files of an audit: manifests, trusted keys and models."""

import json
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from murmur.protocol.system.files import whole_file
from murmur.protocol.system.toml import decode


class UnusableFile(Exception):
    """A path that the user has named can't be read, or lacks what it should have."""


def write_manifests(texts: dict[int, str], folder: Path) -> tuple[int, list[str]]:
    """Write manifests, given by round, as round-0001.json and so on.

    An existing file is kept. If its round's manifest now differs, that is written next to it as evidence.

    Returns:
        The number of files written, and the paths of those among them that differ from an earlier copy.
    """
    new_count = 0
    conflicts = list[str]()
    if texts:
        folder.mkdir(parents=True, exist_ok=True)

    for round_number, text in sorted(texts.items()):
        path = folder / f"round-{round_number:04}.json"
        if path.exists():
            if path.read_text() == text:
                continue
            path = folder / f"round-{round_number:04}-other.json"
            conflicts.append(str(path))
        with whole_file(path) as file:
            file.write(text.encode())
        new_count += 1
    return new_count, conflicts


def read_manifests(paths: Iterable[Path]) -> dict[str, str]:
    """Read manifests, one per line, from these files and from the .json and .jsonl files in these folders.

    Returns:
        The texts by their location: the file's path, followed by ":line" if the file has several.
    """
    texts: dict[str, str] = {}
    for path in paths:
        if path.is_dir():
            files = sorted(file for file in path.iterdir() if file.suffix in (".json", ".jsonl"))
        else:
            files = [path]
        if not files:
            raise UnusableFile(f"there are no manifests (.json, .jsonl) in {path}")

        for file in files:
            try:
                lines = decode(file.read_bytes(), "replace").split("\n")
            except OSError as error:
                raise UnusableFile(f"cannot read {file}: {error.strerror}") from None

            numbered_lines = [(number, line) for number, line in enumerate(lines, 1) if line]
            if not numbered_lines:  # an empty file is reported as an unreadable manifest, not skipped
                numbered_lines = [(1, "")]
            for number, line in numbered_lines:
                location = f"{file}:{number}" if len(numbered_lines) > 1 else str(file)
                texts[location] = line
    return texts


def trusted_keys(path: Path) -> dict[str, str]:
    """Return the trusted keys or fingerprints by client.

    Args:
        path: A JSON file with names and keys, or an agent's folder. That provides the keys of the peers that the
            agent has met, those in its policy, and its own; for the same name, the later of these wins.
    """
    from murmur.clients.agent.peer_journal import PeerJournal
    from murmur.clients.identity import load_identity
    from murmur.clients.settings import load_settings
    from murmur.protocol.encoding import b64

    if path.is_dir():
        settings = load_settings(path)
        peer_keys = {name: b64(key) for name, key in PeerJournal(settings.workdir).peers.items()}
        return peer_keys | settings.policy.trusted | {settings.name: load_identity(settings.key_file).public_b64}

    try:
        keys: Any = json.loads(path.read_bytes())
    except OSError as error:
        raise UnusableFile(f"cannot read {path}: {error.strerror}") from None
    except ValueError:
        keys = None
    if not isinstance(keys, dict) or not all(isinstance(key, str) for key in keys.values()):
        raise UnusableFile(f'{path} is not a JSON object of names and keys: {{"hospital-a": "4f0c … or base64"}}')
    return keys


def model_hashes(path: Path) -> dict[str, str]:
    """Return the SHA-256 of a file, or of each .safetensors file in a folder, by file name."""
    from murmur.protocol.system.files import file_sha256

    files = sorted(path.glob("*.safetensors")) if path.is_dir() else [path]
    if not files:
        raise UnusableFile(f"there are no models (.safetensors) in {path}")

    hashes: dict[str, str] = {}
    for file in files:
        try:
            hashes[file.name] = file_sha256(file)
        except OSError as error:
            raise UnusableFile(f"cannot read {file}: {error.strerror}") from None
    return hashes
