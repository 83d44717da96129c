"""The folders in which offered scripts keep their checkpoints and logs, one for each run. Their files are untrusted."""

import logging
import os
import shutil
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from murmur.protocol.errors import PeerError

from ..settings import Settings

log = logging.getLogger(__name__)

FOLDER = "runs"  # in the agent's work folder


def run_folder(settings: Settings, run: str) -> Path:
    if run.startswith(".") or Path(run).name != run:  # the coordinator chooses it
        raise PeerError("a run's id must be a plain name")
    return settings.workdir.resolve() / FOLDER / run


def create_run_folder(settings: Settings, run: str) -> Path:
    """Return a run's folder with the files of earlier starts, but without the links that a killed agent has left."""
    folder = run_folder(settings, run)
    folder.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    folder.mkdir(exist_ok=True)
    for path in folder.iterdir():
        if path.is_symlink() and path.readlink().is_absolute():
            path.unlink()
    log.info("an offered script saves its files in its run's folder", extra={"run": run, "folder": str(folder)})
    return folder


def tidy_run_folder(folder: Path, targets: Collection[Path]) -> None:
    """Remove the links that lead into these folders, to a script's code and data."""
    with suppress(OSError):  # the run may have been deleted
        for path in folder.iterdir():
            if path.is_symlink() and any(map(path.readlink().is_relative_to, targets)):
                path.unlink()


def has_other_files(folder: Path, names: Collection[str]) -> bool:
    """Return whether a script has saved anything beside its own files. Links are not followed."""
    files = (parent / name for parent, _, found in folder.walk() if parent.name != "__pycache__" for name in found)
    return any(file.relative_to(folder).as_posix() not in names for file in files)


def runs_with_folders(settings: Settings) -> set[str]:
    root = settings.workdir / FOLDER
    return {name for name in os.listdir(root) if not name.startswith(".")} if root.is_dir() else set()


def delete_run_folder(settings: Settings, run: str) -> None:
    shutil.rmtree(run_folder(settings, run), ignore_errors=True)
