"""The files that another machine needs for a task: its own, and the modules next to it that it imports."""

from __future__ import annotations

import ast
import shutil
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

from ..errors import OperatorError


def task_files(paths: Iterable[Path]) -> dict[Path, Path]:
    """Files to send, by their relative path on the other machine.

    A folder is sent whole, except hidden files. Of an imported package only the Python files are sent, so that no data
    leaves by accident. Raises OperatorError if a path is missing, or two files would get the same name.
    """
    found: dict[Path, Path] = {}
    for given in paths:
        if not given.exists():
            raise OperatorError(f"there is no file {given} (looked in {Path.cwd()})")
        path = given.resolve() if given.name in ("", "..") else given.absolute()
        for file in _visible(path, "*") if path.is_dir() else _with_imports(path):
            other = found.setdefault(file.relative_to(path.parent), file)
            if not other.samefile(file):
                raise OperatorError(f"{other} and {file} have the same name: rename one")
    return found


def copy_readable(files: Mapping[Path, Path], folder: Path) -> None:
    """Copy files into a new folder that every user can read, because a container runs as another user."""
    folder.mkdir(parents=True)
    for name, file in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(file, folder / name)
    for path in (folder, *folder.rglob("*")):
        path.chmod(0o755 if path.is_dir() else 0o644)


def required_modules(files: Mapping[Path, Path]) -> dict[str, Path]:
    """Modules from elsewhere that these files import whenever they are loaded, each with one such file."""
    own = {part.removesuffix(".py") for name in files for part in name.parts}
    sources = {name: file for name, file in files.items() if file.suffix == ".py"}
    return {module: name for name, file in sources.items() for module in _imports(file, nested=False) - own}


def _visible(folder: Path, pattern: str) -> Iterator[Path]:
    for file in folder.rglob(pattern):
        if file.is_file() and not any(part.startswith((".", "__pycache__")) for part in file.relative_to(folder).parts):
            yield file


def _with_imports(task: Path) -> set[Path]:
    found = set[Path]()
    waiting = [task]
    while waiting:
        file = waiting.pop()
        if file in found or not file.is_file():
            continue
        found.add(file)
        for name in _imports(file) if file.suffix == ".py" else ():
            waiting += [task.with_name(f"{name}.py"), *_visible(task.with_name(name), "*.py")]
    return found


def _imports(file: Path, *, nested: bool = True) -> set[str]:
    """Top-level names that a file imports, except Murmur itself. nested: also in functions, `if` and `try`."""
    try:
        tree = ast.parse(file.read_bytes(), file.name)
    except (SyntaxError, ValueError) as error:
        raise OperatorError(f"{file} is not valid Python: {error}") from None
    nodes = list(ast.walk(tree)) if nested else tree.body
    names = [alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names]
    names += [node.module for node in nodes if isinstance(node, ast.ImportFrom) and node.module and not node.level]
    return {name.partition(".")[0] for name in names} - {"murmur"}
