"""Bases: folders with a pretrained model, its licence, and the hashes of its files in base.json."""

from __future__ import annotations

import hashlib
import json
import os
import re
import shutil
import tempfile
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from murmur.protocol.encoding import canonical_json
from murmur.protocol.errors import OperatorError

MANIFEST = "base.json"
NAME = re.compile(r"(\w[\w.-]*/)?\w[\w.-]*", re.ASCII)
# Weights, configuration, tokenizer, licence and card: no code and no pickle.
FILE = re.compile(r"model[\w-]*\.safetensors|\w[\w.-]*\.(json|txt|jinja|model|md)|LICEN[CS]E|NOTICE", re.ASCII)


@dataclass(frozen=True, kw_only=True, slots=True)
class Base:
    """A verified base. sha256: of its files' names and hashes. public: it came from a model hub or a coordinator."""

    name: str
    folder: Path
    sha256: str
    licence: str
    public: bool


def folder_of(name: str, bases: str | Path | None = None) -> Path:
    """Where a base belongs. bases: the folder of all bases; by default MURMUR_BASES, or ~/.cache/murmur/bases."""
    if not NAME.fullmatch(name):
        raise OperatorError(f'{name!r} is not the name of a base: write base = "owner/name" in the recipe\'s [model]')
    root = bases or os.environ.get("MURMUR_BASES") or "~/.cache/murmur/bases"
    return Path(root).expanduser() / name.replace("/", "--")


def find_base(name: str, sha256: str = "", bases: str | Path | None = None) -> Base:
    """An installed base; raises OperatorError if it is missing, was changed, or has another hash than `sha256`."""
    folder = folder_of(name, bases)
    if not (folder / MANIFEST).is_file():
        raise OperatorError(f"the base {name} is not installed: run `murmur base get {name}`").without_data()
    manifest = _manifest(folder)
    hashes = _hashes(folder)
    if changed := sorted(dict(hashes.items() ^ manifest["files"].items())):
        raise OperatorError(f"{changed[0]} of the base {name} was changed: delete {folder}, and get the base again")
    digest = hashlib.sha256(canonical_json(hashes)).hexdigest()
    if not digest.startswith(sha256):
        raise OperatorError(
            f"the base {name} has the SHA-256 {digest[:16]} here, not {sha256[:16]}: copy the study lead's folder of it"
        ).without_data()
    return Base(name=name, folder=folder, sha256=digest, licence=manifest["licence"], public=manifest["public"])


def register(folder: Path, name: str, *, licence: str, public: bool = False) -> None:
    """Make a folder from `save_pretrained` a base. Raises OperatorError if it can't be loaded safely."""
    hashes = _hashes(folder)
    if "config.json" not in hashes or not any(file.endswith(".safetensors") for file in hashes):
        raise OperatorError(f"{name} needs config.json and model.safetensors: other formats can contain code")
    if not licence:
        raise OperatorError(f"{name} states no licence: find out its terms, and name them with --license")
    manifest = {"name": name, "licence": licence, "public": public, "files": hashes}
    (folder / MANIFEST).write_text(json.dumps(manifest, indent=2) + "\n")


def get_base(name: str, bases: Path | None = None, *, source: Path | None = None, licence: str = "") -> Base:
    """Install a base from the Hugging Face Hub, or from the folder `source`. An installed one is only verified."""
    if source or not folder_of(name, bases).exists():
        with _installing(name, bases) as folder:
            for file in source.iterdir() if source else _download(name, folder.parent / "download"):
                if FILE.fullmatch(file.name):
                    shutil.copyfile(file, folder / file.name)
            card = (folder / "README.md").read_text(errors="replace") if (folder / "README.md").exists() else ""
            stated = re.search(r"^license:\s*(?:- )?(\S+)", card, re.MULTILINE)
            register(folder, name, licence=licence or (stated[1] if stated else ""), public=not source)
    return find_base(name, bases=bases)


def receive_base(name: str, bases: Path | None, download: Callable[[str, Path], None]) -> Base:
    """Install a base from a coordinator. download: writes the file of this name from the base's folder there."""
    with _installing(name, bases) as folder:
        download(folder.name, folder / MANIFEST)
        manifest = _manifest(folder)
        for file in filter(FILE.fullmatch, manifest["files"]):
            download(folder.name, folder / file)
        if _hashes(folder) != manifest["files"]:
            raise OperatorError(f"the files of {name} don't have their hashes: ask an admin to get the base again")
        register(folder, name, licence=manifest["licence"], public=True)
    return find_base(name, bases=bases)


@contextmanager
def _installing(name: str, bases: Path | None) -> Generator[Path]:
    """A temporary folder that becomes the base's if the block succeeds."""
    final = folder_of(name, bases)
    if final.exists():
        raise OperatorError(f"{final} already exists: delete it first if no model needs it")
    final.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=final.parent, prefix=".") as temporary:
        (folder := Path(temporary) / final.name).mkdir()
        yield folder
        folder.rename(final)


def _download(name: str, folder: Path) -> list[Path]:
    from .options import library

    hub = library("huggingface_hub")
    try:
        files = [file for file in hub.list_repo_files(name) if FILE.fullmatch(file)]
        return [Path(hub.snapshot_download(name, allow_patterns=files, local_dir=folder)) / file for file in files]
    except Exception as error:  # the hub's errors have no common class
        reason = str(error).strip().partition("\n")[0]
        raise OperatorError(f"cannot download {name}: {reason}. Check the name, or use --from FOLDER") from error


def _manifest(folder: Path) -> dict[str, Any]:
    with suppress(ValueError):
        match manifest := json.loads((folder / MANIFEST).read_bytes()):
            case {"files": dict(), "licence": str(), "public": bool()}:
                return manifest
            case _:
                pass
    raise OperatorError(f"{MANIFEST} of {folder.name} is damaged: delete the base, and get it again")


def _hashes(folder: Path) -> dict[str, str]:
    hashes: dict[str, str] = {}
    for path in sorted(folder.iterdir()):
        if path.name == MANIFEST or path.name.startswith("."):
            continue
        if not FILE.fullmatch(path.name) or not path.is_file():
            raise OperatorError(f"{path.name} does not belong in a base: remove it from {folder}")
        with path.open("rb") as file:
            hashes[path.name] = hashlib.file_digest(file, "sha256").hexdigest()
    return hashes
