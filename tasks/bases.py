"""Bases: folders with a pretrained model, its licence, and the hashes of its files in base.json."""

import hashlib
import json
import re
import shutil
import tempfile
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Any

from murmur.protocol.encoding import canonical_json
from murmur.protocol.errors import OperatorError
from murmur.protocol.system.commands import command_line
from murmur.protocol.system.folders import bases_folder

MANIFEST = "base.json"
NAME = re.compile(r"(\w[\w.-]*/)?\w[\w.-]*", re.ASCII)
# Weights, configuration, tokenizer, licence and card: no code and no pickle.
FILE = re.compile(r"model[\w-]*\.safetensors|\w[\w.-]*\.(json|txt|jinja|model|md)|LICEN[CS]E|NOTICE", re.ASCII)
LARGE_FILE_BYTES = 32 << 20  # a smaller file can be read and changed within one tick of its timestamps
_CONVERSION = (
    "import sys, transformers; transformers.AutoModel.from_pretrained(sys.argv[1]).save_pretrained(sys.argv[1])"
)


@dataclass(frozen=True, kw_only=True, slots=True)
class Base:
    """An installed base whose files have been verified.

    Attributes:
        name: Its name, as in "owner/name".
        folder: The folder with its files.
        sha256: The hash of its files' names and hashes.
        licence: The name of its licence.
        public: Whether it came from a model hub or a coordinator.
    """

    name: str
    folder: Path
    sha256: str
    licence: str
    public: bool


def folder_of(name: str, bases: str | Path | None = None) -> Path:
    """Return the folder where a base belongs, whether or not it is installed.

    `bases` is the folder of all bases. The default is MURMUR_BASES, or else ~/.cache/murmur/bases.
    """
    if not NAME.fullmatch(name):
        raise OperatorError(f'{name!r} is not the name of a base: write base = "owner/name" in the recipe\'s [model]')
    root = bases or bases_folder()
    return Path(root).expanduser() / name.replace("/", "--")


def find_base(name: str, sha256: str = "", bases: str | Path | None = None) -> Base:
    """Return an installed base, after checking its files against its manifest.

    Args:
        name: The base's name.
        sha256: The expected hash of the base, or its beginning. If it is empty, any hash will do.
        bases: The folder of all bases, if it is not the default one.

    Raises:
        OperatorError: The base is missing, was changed, or has another hash.
    """
    folder = folder_of(name, bases)
    # `without_data` marks a message as free of site data, so an agent may send it to the coordinator in full.
    if not (folder / MANIFEST).is_file():
        raise OperatorError(f"the base {name} is not installed: run `murmur base get {name}`").without_data()

    manifest = _read_manifest(folder)
    hashes = _hash_files(folder)
    changed_files = sorted(file for file, _ in hashes.items() ^ manifest["files"].items())  # also added or removed
    if changed_files:
        raise OperatorError(
            f"{changed_files[0]} of the base {name} was changed: delete {folder}, and get the base again"
        )

    digest = hashlib.sha256(canonical_json(hashes)).hexdigest()
    if not digest.startswith(sha256):
        raise OperatorError(
            f"the base {name} has the SHA-256 {digest[:16]} here, not {sha256[:16]}: copy the study lead's folder of it"
        ).without_data()
    return Base(name=name, folder=folder, sha256=digest, licence=manifest["licence"], public=manifest["public"])


def register(folder: Path, name: str, *, licence: str, public: bool = False) -> None:
    """Make a folder from `save_pretrained` a base, by writing its manifest.

    Raises:
        OperatorError: The folder can't be loaded safely, or `licence` is empty.
    """
    hashes = _hash_files(folder)
    if "config.json" not in hashes or not any(file.endswith(".safetensors") for file in hashes):
        raise OperatorError(f"{name} needs config.json and model.safetensors: other formats can contain code")
    if not licence:
        raise OperatorError(f"{name} states no licence: find out its terms, and name them with --license")

    manifest = {"name": name, "licence": licence, "public": public, "files": hashes}
    (folder / MANIFEST).write_text(json.dumps(manifest, indent=2) + "\n")


def get_base(
    name: str, bases: Path | None = None, *, source: Path | None = None, licence: str = "", revision: str | None = None
) -> Base:
    """Install a base from the Hugging Face Hub, or from the folder `source`, and return it.

    `revision` is a commit, tag or branch at the hub. Without it and `source`, a base that is already installed is only
    verified. `licence` overrides that of the model card.
    """
    if source and revision:
        raise OperatorError("a folder has no revisions: remove --revision or --from")

    if source or revision or not folder_of(name, bases).exists():
        with _installing(name, bases) as folder:
            files = source.iterdir() if source else _download(name, revision, folder.parent / "download")
            for file in files:
                if FILE.fullmatch(file.name):
                    shutil.copyfile(file, folder / file.name)

            if (folder / "config.json").exists() and not any(folder.glob("*.safetensors")):
                raise OperatorError(_conversion_advice(name, source, bases, licence, revision))

            card_licence = _licence_in_card(folder / "README.md")
            register(folder, name, licence=licence or card_licence, public=not source)
    return find_base(name, bases=bases)


def receive_base(name: str, bases: Path | None, download: Callable[[str, Path], None]) -> Base:
    """Install a base from a coordinator, and return it.

    Args:
        name: The base's name.
        bases: The folder of all bases, or None for the default one.
        download: Takes the name of the base's folder and a local path. Writes the coordinator's file of the same name
            to that path.

    Raises:
        OperatorError: The base is already installed, or its files don't match its manifest.
    """
    with _installing(name, bases) as folder:
        download(folder.name, folder / MANIFEST)
        manifest = _read_manifest(folder)
        for file in filter(FILE.fullmatch, manifest["files"]):
            download(folder.name, folder / file)

        if _hash_files(folder) != manifest["files"]:
            raise OperatorError(f"the files of {name} don't have their hashes: ask an admin to get the base again")
        register(folder, name, licence=manifest["licence"], public=True)
    return find_base(name, bases=bases)


@contextmanager
def _installing(name: str, bases: Path | None) -> Generator[Path]:
    """Yield a temporary folder that becomes the base's folder if the block succeeds."""
    final = folder_of(name, bases)
    if final.exists():
        raise OperatorError(f"{final} already exists: delete it first if no model needs it")

    final.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=final.parent, prefix=".") as temporary:
        folder = Path(temporary) / final.name
        folder.mkdir()
        yield folder
        folder.rename(final)


def _download(name: str, revision: str | None, folder: Path) -> list[Path]:
    """Download the files that a base may have from the Hugging Face Hub into `folder`, and return their paths."""
    from .options import library

    hub = library("huggingface_hub")
    try:
        files = [file for file in hub.list_repo_files(name, revision=revision) if FILE.fullmatch(file)]
        snapshot = hub.snapshot_download(name, revision=revision, allow_patterns=files, local_dir=folder)
    except Exception as error:  # the hub's errors have no common class
        raise OperatorError(f"cannot download {name}: {_explain_failure(error)}") from error
    return [Path(snapshot) / file for file in files]


def _conversion_advice(name: str, source: Path | None, bases: Path | None, licence: str, revision: str | None) -> str:
    """Return the commands with which a user installs a base that has only pickled weights. Murmur never reads these."""
    folder = source or Path(name).name
    commands = [] if source else [command_line("hf", "download", name, revision=revision, local_dir=folder)]
    commands.append(command_line("python", "-c", _CONVERSION, folder))
    commands.append(command_line("murmur", "base", "get", name, "--from", folder, bases=bases, license=licence or None))

    problem = f"{name} has no weights in safetensors, and other formats can contain code"
    remedy = "If you trust it, convert it (for chat, with AutoModelForCausalLM)"
    return "\n  ".join([f"{problem}. {remedy}:", *commands])


def _explain_failure(error: Exception) -> str:
    """Return why a download from the hub failed, and the remedy."""
    from .options import library

    errors = library("huggingface_hub.errors")
    if isinstance(error, errors.GatedRepoError):
        return "the model is gated. Accept its terms on its page at the hub, and set HF_TOKEN to that account's token"
    if isinstance(error, errors.RevisionNotFoundError):
        return "the hub has no such revision of it. Check --revision"
    if isinstance(error, errors.RepositoryNotFoundError):  # the hub gives the same answer for a private model
        return (
            "the hub shows no such model. Check the name; for a private model, set HF_TOKEN to a token that may read it"
        )

    reason = str(error).strip().partition("\n")[0].rstrip(".")
    return f"{reason}. Check the connection and HF_TOKEN, if it is set, or use --from FOLDER"


def _licence_in_card(card: Path) -> str:
    """Return the licence that a model card states, or "" if there is no card or it states none."""
    text = card.read_text(errors="replace") if card.exists() else ""
    statement = re.search(r"^license:\s*(?:- )?(\S+)", text, re.MULTILINE)
    return statement[1] if statement else ""


def _read_manifest(folder: Path) -> dict[str, Any]:
    with suppress(ValueError):
        manifest = json.loads((folder / MANIFEST).read_bytes())
        match manifest:
            case {"files": dict(), "licence": str(), "public": bool()}:
                return manifest
            case _:
                pass
    raise OperatorError(f"{MANIFEST} of {folder.name} is damaged: delete the base, and get it again")


def _hash_files(folder: Path) -> dict[str, str]:
    """Return the SHA-256 of each file of a base, by name. Raises OperatorError for a file that a base must not have."""
    hashes: dict[str, str] = {}
    for path in sorted(folder.iterdir()):
        if path.name == MANIFEST or path.name.startswith("."):
            continue
        if not FILE.fullmatch(path.name) or not path.is_file():
            raise OperatorError(f"{path.name} does not belong in a base: remove it from {folder}")
        hashes[path.name] = _hash_file(path)
    return hashes


def _hash_file(path: Path) -> str:
    """Return a file's SHA-256. A process reads unchanged weights only once, although each simulated client asks."""
    status = path.stat()
    if status.st_size < LARGE_FILE_BYTES:
        return _read_hash(path)
    return _remembered_hash(path, (status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns))


@lru_cache(maxsize=256)
def _remembered_hash(path: Path, version: tuple[int, ...]) -> str:
    return _read_hash(path)


def _read_hash(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
