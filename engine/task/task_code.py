"""The hash of a task's code, computed without importing it."""

import ast
import hashlib
import importlib.util
from collections.abc import Sequence
from contextlib import suppress
from functools import lru_cache
from importlib.metadata import entry_points
from pathlib import Path

from murmur.protocol.task_references import BUILT_IN, FLOWER, GROUP, OFFERS, names_code, split_reference

from .revisions import identity
from .task import sibling_files

CODE_HAS_CHANGED = "the task's code was edited after its processes had started; the next attempt starts them again"


def task_code(reference: str) -> str:
    """Return the hash of a task's code and the name of its class, as "SHA256:Name"; empty without a readable file."""
    digest = code_digest(reference)
    if not digest:
        return ""
    _, class_name = _resolve_reference(reference)
    return f"{digest}:{class_name}"


def code_digest(reference: str) -> str:
    """Return the SHA-256 of a task's file, or "" if it has none. Windows line endings make no difference.

    If the file imports others from its folder or package, directly or not, it is the SHA-256 of all their sorted
    hashes. A built-in task has the identity of its revision.
    """
    if _is_built_in(reference):
        return identity(reference)
    digests = sorted(code_files(reference).values())
    if len(digests) > 1:
        return hashlib.sha256("".join(digests).encode()).hexdigest()
    return digests[0] if digests else ""


def is_one_file(reference: str) -> bool:
    """Return whether a task is a file that imports none from its folder, so that loading it again reads all of it."""
    source, _ = _resolve_reference(reference)
    return source.endswith(".py") and len(code_files(reference)) == 1


def discard_bytecode(reference: str) -> None:
    """Delete the compiled copies of a task's own files. Python misses a change that keeps a file's size and time."""
    if not split_reference(reference)[0].endswith(".py"):
        return
    for file in code_files(reference):
        with suppress(OSError):
            Path(importlib.util.cache_from_source(str(file))).unlink()


def unhashed_files(reference: str) -> list[str]:
    """Return the files that a loaded task has imported from its folder, but that its hash does not cover."""
    hashed = {file.resolve() for file in code_files(reference)}
    return sorted(file.name for file in sibling_files(reference) if file not in hashed)


def code_files(
    reference: str, extra_files: Sequence[Path] = (), *, imports_from: Path | None = None
) -> dict[Path, str]:
    """Return a task's file and those that it imports from its folder or package, directly or not, with their hashes.

    The result is empty for a study's table, and after an error that loading the task reports. `extra_files` count as
    imported. `imports_from` replaces the file's own folder.
    """
    source, _ = _resolve_reference(reference)
    try:
        root, package, files = _locate(source)
        root = imports_from or root
        files += extra_files
        digests: dict[Path, str] = {}
        for file in files:  # the list grows as imports are discovered
            status = file.stat()
            digests[file], imported = _hash_and_imports(file, root, package, (status.st_mtime_ns, status.st_size))
            files += [other for other in imported if other not in files]
        return digests
    except OSError, ImportError, SyntaxError, ValueError, IndexError:
        return {}


def _is_built_in(reference: str) -> bool:
    """Return whether this names one of Murmur's own tasks, and no entry point that replaces it."""
    return reference in BUILT_IN and _resolve_reference(reference)[0].endswith(".py")


def _locate(source: str) -> tuple[Path, str, list[Path]]:
    """Find the code of a task's file or module without importing it.

    Returns:
        The folder where absolute imports start, the top-level package (empty for a file), and the files that
        importing the source runs first.

    Raises:
        IndexError: The module's package is not installed.
    """
    if source.endswith(".py"):
        file = Path(source).expanduser().resolve()
        return file.parent, "", [file]

    package = source.partition(".")[0]
    spec = importlib.util.find_spec(package)
    locations: list[str] = []
    if spec:
        locations += spec.submodule_search_locations or filter(None, [spec.origin])
    root = Path(locations[0]).parent
    return root, package, _files_of(root, source)


@lru_cache(maxsize=256)
def _resolve_reference(reference: str) -> tuple[str, str]:
    """Return the file or module that a reference names, and the name within it. Both are empty for an unknown task."""
    if reference.startswith(OFFERS):
        return "", ""
    reference = reference.removeprefix(FLOWER)
    if not names_code(reference):  # the name of an entry point, or else of a built-in task
        spec = importlib.util.find_spec(f"{GROUP}.{reference}") if reference in BUILT_IN else None
        # A built-in task is treated as a file, so that Murmur's core doesn't count towards its hash.
        fallback = f"{spec.origin}:{reference.title()}" if spec else ":"
        reference = next((entry.value for entry in entry_points(group=GROUP, name=reference)), fallback)
    return split_reference(reference)


@lru_cache(maxsize=4096)
def _hash_and_imports(file: Path, root: Path, package: str, _stamp: tuple[int, int]) -> tuple[str, frozenset[Path]]:
    """Return a file's hash, and the files that it imports from below `root`; only those of `package`, if there is one.

    `_stamp` is the file's modification time and size, so that a changed file misses the cache.
    """
    text = file.read_bytes().replace(b"\r\n", b"\n")
    imported = set[Path]()
    for node in ast.walk(ast.parse(text)):
        if (module := _imported_by_call(node)) and package in ("", module.partition(".")[0]):
            imported.update(_files_of(root, module))
        if not isinstance(node, ast.Import | ast.ImportFrom):
            continue
        level = getattr(node, "level", 0)  # the number of dots in a relative import
        parent = getattr(node, "module", None)
        for alias in node.names:
            name = f"{parent}.{alias.name}" if parent else alias.name
            if level:
                imported.update(_files_of(file.parents[level - 1], name))
            elif package in ("", name.partition(".")[0]):
                imported.update(_files_of(root, name))
    return hashlib.sha256(text).hexdigest(), frozenset(imported)


def _imported_by_call(node: ast.AST) -> str:
    """Return the module of a call such as `importlib.import_module("name")`, or nothing for any other node."""
    match node:
        case ast.Call(func=ast.Name(id=function) | ast.Attribute(attr=function), args=[ast.Constant(str(module)), *_]):
            is_absolute_name = all(part.isidentifier() for part in module.split("."))
            return module if function in ("import_module", "__import__") and is_absolute_name else ""
        case _:
            return ""


def _files_of(folder: Path, module: str) -> list[Path]:
    """Return the files that importing a module runs: its own and those of its packages."""
    parts = module.split(".")
    files: list[Path] = []
    for depth in range(1, len(parts) + 1):
        path = folder.joinpath(*parts[:depth])
        files += [file for file in (path / "__init__.py", path.with_suffix(".py")) if file.is_file()]
    return files
