"""The files that a sandbox shows, as options of bubblewrap.

Each file is mounted only under its real path, and the links that lead to it are copied. So a link is never a second
way into a hidden folder.
"""

import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from enum import StrEnum
from pathlib import Path

from murmur.engine.task.error_text import MURMUR_FOLDERS

SYSTEM_PATHS = (
    *("/usr", "/bin", "/sbin", "/lib", "/lib64", "/sys"),
    *("/etc/ld.so.cache", "/etc/alternatives", "/etc/localtime", "/etc/nccl.conf"),
)
_LIBRARY_NAMES = ("*.so", "*.so.*")


class _Access(StrEnum):
    READ = "--ro-bind"
    WRITE = "--bind"
    HIDE = "--tmpfs"


def mount_options(readable: Sequence[str], writable: Sequence[str], hidden: Sequence[str]) -> list[str]:
    """Return the options for these paths, without those that are missing or that this user can't reach."""
    access_by_path: dict[Path, _Access] = {}
    links: list[Path] = []
    for access, paths in ((_Access.READ, readable), (_Access.WRITE, writable), (_Access.HIDE, hidden)):
        for path in filter(os.path.exists, paths):
            access_by_path[Path(path).resolve()] = access
            links += _links_towards(Path(path))

    options: list[str] = []
    for path, access in sorted(access_by_path.items()):  # a mount covers earlier ones, so outer folders come first
        if access is _Access.HIDE:
            options += [access.value, str(path)]
        elif access is not _access_around(path, access_by_path):
            options += [access.value, str(path), str(path)]

    for link in dict.fromkeys(links):
        is_mounted = _access_around(link, access_by_path) is not _Access.HIDE
        if not is_mounted:
            options += ["--symlink", os.readlink(link), str(link)]

    hidden_folders = [str(path) for path, access in access_by_path.items() if access is _Access.HIDE]
    for folder in (*hidden_folders, "/"):
        options += ["--remount-ro", folder]
    return options


def import_path() -> list[str]:
    """Return the folders with installed packages that this process imports from. Others may contain anything."""
    folders = [Path(entry) for entry in sys.path if Path(entry).is_absolute()]
    return [str(folder) for folder in folders if any(folder.glob("*.dist-info"))]


def python_paths() -> list[str]:
    """Return the interpreter, its folders and packages, and the folders of Murmur, which may be in a clone."""
    return [sys.executable, sys.prefix, sys.base_prefix, *import_path(), *map(str, sorted(MURMUR_FOLDERS))]


def library_folders() -> list[str]:
    """Return the real paths of the folders in LD_LIBRARY_PATH."""
    entries = os.environ.get("LD_LIBRARY_PATH", "").split(os.pathsep)
    return [os.path.realpath(entry) for entry in entries if entry]


def library_paths(hidden: Sequence[str]) -> list[str]:
    """Return the shared libraries in LD_LIBRARY_PATH, and their folders unless these have private files."""
    paths: list[Path] = []
    for folder in map(Path, filter(os.path.isdir, library_folders())):
        libraries = [path for name in _LIBRARY_NAMES for path in folder.glob(name) if os.path.isfile(path)]
        paths += libraries  # each may be a link to another folder
        if libraries and not _has_private_files(folder, hidden):
            paths.append(folder)
    return [str(path) for path in paths]


def _has_private_files(folder: Path, hidden: Sequence[str]) -> bool:
    """Return whether a folder is within a hidden one, or contains a hidden one or the user's home."""
    hidden_folders = [Path(path).resolve() for path in hidden]
    home = Path(os.path.expanduser("~")).resolve()
    is_within_hidden = any(folder.is_relative_to(other) for other in hidden_folders)
    return is_within_hidden or any(other.is_relative_to(folder) for other in (*hidden_folders, home))


def _links_towards(path: Path) -> Iterator[Path]:
    """Yield each link that the system follows to reach an existing path, by the real path of its folder."""
    for step in (path, *path.parents):
        if step.is_symlink():
            folder = step.parent.resolve()
            yield folder / step.name
            yield from _links_towards(folder / step.readlink())


def _access_around(path: Path, access_by_path: Mapping[Path, _Access]) -> _Access:
    """Return the access of the innermost mount that contains a path. Outside all mounts, nothing is visible."""
    return next((access_by_path[folder] for folder in path.parents if folder in access_by_path), _Access.HIDE)
