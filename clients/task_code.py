"""The hash of a task's code, computed without importing it."""

from __future__ import annotations

import ast
import hashlib
import importlib.util
from functools import lru_cache
from importlib.metadata import entry_points
from pathlib import Path

from .task import BUILT_IN, FLOWER, GROUP


def task_code(reference: str) -> str:
    """The hash of a task's code and the name of its class, as "SHA256:Name"; empty if it has no readable file."""
    digest = code_digest(reference)
    return digest and f"{digest}:{_target(reference)[1]}"


def code_digest(reference: str) -> str:
    """SHA-256 of a task's file; empty if it has none. Windows line endings make no difference.

    If the file imports others from its folder or package, it is the SHA-256 of their sorted hashes.
    """
    where = _target(reference)[0]
    package = ""
    try:
        if where.endswith(".py"):
            files = [Path(where).expanduser().resolve()]
            root = files[0].parent
        else:
            spec = importlib.util.find_spec(package := where.partition(".")[0])
            places = [*(spec.submodule_search_locations or filter(None, [spec.origin]))] if spec else []
            root = Path(places[0]).parent
            files = _files_of(root, where)
        digests: list[str] = []
        for file in files:
            status = file.stat()
            digest, imported = _read(file, root, package, (status.st_mtime_ns, status.st_size))
            digests.append(digest)
            files += [other for other in imported if other not in files]
        return hashlib.sha256("".join(sorted(digests)).encode()).hexdigest() if len(digests) > 1 else digests[0]
    except (OSError, ImportError, SyntaxError, ValueError, IndexError):
        return ""  # a study's table, or an error that loading the task reports


@lru_cache(maxsize=256)
def _target(reference: str) -> tuple[str, str]:
    """The file or module of a reference, and the name in it."""
    reference = reference.removeprefix(FLOWER)
    if ":" not in reference:
        spec = importlib.util.find_spec(f"{GROUP}.{reference}") if reference in BUILT_IN else None
        own = f"{spec.origin}:{reference.title()}" if spec else ":"  # as a file, so that Murmur's core doesn't count
        reference = next((e.value for e in entry_points(group=GROUP, name=reference)), own)
    where, _, name = reference.rpartition(":")
    return where, name


@lru_cache(maxsize=4096)
def _read(file: Path, root: Path, package: str, _stamp: tuple[int, int]) -> tuple[str, frozenset[Path]]:
    """A file's hash, and the files that it imports from below `root`; only those of `package`, if there is one."""
    text = file.read_bytes().replace(b"\r\n", b"\n")
    imported = set[Path]()
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.Import | ast.ImportFrom):
            level = getattr(node, "level", 0)
            parent = getattr(node, "module", None)
            for name in (f"{parent}.{alias.name}" if parent else alias.name for alias in node.names):
                if level or package in ("", name.partition(".")[0]):
                    imported.update(_files_of(file.parents[level - 1] if level else root, name))
    return hashlib.sha256(text).hexdigest(), frozenset(imported)


def _files_of(folder: Path, module: str) -> list[Path]:
    """The files that importing a module runs: its own and those of its packages."""
    parts = module.split(".")
    paths = [folder.joinpath(*parts[: n + 1]) for n in range(len(parts))]
    return [file for path in paths for file in (path / "__init__.py", path.with_suffix(".py")) if file.is_file()]
