"""The files that another machine needs for a task: its own, and the modules next to it that it imports."""

import ast
import shutil
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

from ..errors import OperatorError


def task_files(paths: Iterable[Path]) -> dict[Path, Path]:
    """Return the files to send for these tasks, by their relative path on the other machine.

    A folder is sent whole, except hidden files. A file is sent with the modules next to it that it imports. Of an
    imported package only the Python files are sent, so that no data leaves by accident.

    Raises:
        OperatorError: A path is missing, a file is not valid Python, or two files would get the same name.
    """
    files: dict[Path, Path] = {}
    for path in paths:
        if not path.exists():
            raise OperatorError(f"there is no file {path} (looked in {Path.cwd()})")

        source = path.resolve() if path.name in ("", "..") else path.absolute()  # "." and ".." need their real names
        source_files = _visible_files(source, "*") if source.is_dir() else _file_with_imports(source)
        for file in source_files:
            first_with_name = files.setdefault(file.relative_to(source.parent), file)
            if not first_with_name.samefile(file):
                raise OperatorError(f"{first_with_name} and {file} have the same name: rename one")
    return files


def copy_readable(files: Mapping[Path, Path], folder: Path) -> None:
    """Copy files into a new folder that every user can read, because a container runs as another user."""
    folder.mkdir(parents=True)
    for name, file in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(file, folder / name)
    for path in (folder, *folder.rglob("*")):
        path.chmod(0o755 if path.is_dir() else 0o644)


def required_modules(files: Mapping[Path, Path]) -> dict[str, Path]:
    """Return the modules from elsewhere that these files import whenever they are loaded, each with one such file."""
    local_modules = {part.removesuffix(".py") for name in files for part in name.parts}
    importer_by_module: dict[str, Path] = {}
    for name, file in files.items():
        if file.suffix == ".py":
            for module in _imported_modules(file, nested=False) - local_modules:
                importer_by_module[module] = name
    return importer_by_module


def _visible_files(folder: Path, pattern: str) -> Iterator[Path]:
    """Yield the files that match a pattern in a folder and below, without hidden ones and Python's caches."""
    for file in folder.rglob(pattern):
        is_hidden = any(part.startswith((".", "__pycache__")) for part in file.relative_to(folder).parts)
        if file.is_file() and not is_hidden:
            yield file


def _file_with_imports(task: Path) -> set[Path]:
    """Return a task's file, and the modules and packages next to it that it imports, directly or not."""
    files = set[Path]()
    candidates = [task]
    while candidates:
        file = candidates.pop()
        if file in files or not file.is_file():
            continue

        files.add(file)
        if file.suffix == ".py":
            for module in _imported_modules(file):
                candidates.append(task.with_name(f"{module}.py"))
                candidates.extend(_visible_files(task.with_name(module), "*.py"))  # if it is a package
    return files


def _imported_modules(file: Path, *, nested: bool = True) -> set[str]:
    """Return the top-level names of the modules that a file imports, except Murmur itself.

    Args:
        file: A Python file. It is parsed, not run.
        nested: Whether to include imports within functions, `if` and `try`.
    """
    try:
        tree = ast.parse(file.read_bytes(), file.name)
    except (SyntaxError, ValueError) as error:
        raise OperatorError(f"{file} is not valid Python: {error}") from None

    nodes = ast.walk(tree) if nested else tree.body
    modules: list[str] = []
    for node in nodes:
        if isinstance(node, ast.Import):
            modules.extend(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:  # a level means a relative import
            modules.append(node.module)
    return {module.partition(".")[0] for module in modules} - {"murmur"}
