"""Watches which modules and settings files a script loads from its project, and gives an old model its own."""

import builtins
import io
import os
import sys
import tempfile
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from functools import partial
from importlib.machinery import SourceFileLoader
from itertools import pairwise
from pathlib import Path
from types import CodeType
from typing import Any

from murmur.protocol.project_files import is_module, may_be_code, names_settings, settings_among, without_secrets

from ..link import Command
from .patches import Patch

LEVELS_ABOVE = 2  # a script in src/models may still belong to the folder above src
MAX_FILE_BYTES = 1_000_000
MAX_OTHER_FILES = 500  # that may be settings; a script can read one for each patient
_STANDARD = Path(os.__file__).parent  # library, which a conda environment may have within a project
_NOT_OF_PROJECT = ("site-packages", "dist-packages", "snapshots")  # the last is in Hugging Face's cache


class LoadedFiles:
    """Keeps each file's text as it was when the script read it. Only modules count once the loop has begun."""

    def __init__(self, command: Command, until: ExitStack) -> None:
        self._folder = command.file.parent
        self._roots = _roots_of(self._folder, command.folder or Path.cwd())
        self._installed = [_STANDARD, *filter(self._has_packages, map(Path, sys.path))]
        self._flags = _flags_by_path(command.arguments, command.folder or Path.cwd())
        self._seen = set[str]()
        self._modules: dict[str, str] = {}
        self._other_files: dict[str, str] = {}
        self._has_news = False
        self._is_before_loop = True
        until.callback(self._reach_loop)
        sys.addaudithook(self._note)

    def take_news(self) -> dict[str, str] | None:
        """Return all texts by their path from the script's folder; None if there is none since the last call."""
        if not self._has_news:
            return None
        self._has_news = False
        named = [self._name_of(path) for path, flag in self._flags.items() if names_settings(flag)]
        other_files = {**self._other_files}  # a thread may still load some
        return self._modules | {name: other_files[name] for name in settings_among(other_files, named)}

    def _reach_loop(self) -> None:
        self._is_before_loop = False

    def _note(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "exec" and isinstance(arguments[0], CodeType):  # also of a module that was compiled earlier
            self._add(arguments[0].co_filename, is_written=False)
        elif event == "open" and self._is_before_loop and isinstance(arguments[0], str | os.PathLike):
            file, _, flags = arguments
            self._add(os.fsdecode(file), is_written=bool(flags & (os.O_WRONLY | os.O_RDWR)))

    def _add(self, file: str, *, is_written: bool) -> None:
        if not may_be_code(file) or (path := os.path.abspath(file)) in self._seen:
            return
        self._seen.add(path)
        texts = self._modules if is_module(path) else self._other_files
        is_full = not is_module(path) and len(texts) >= MAX_OTHER_FILES
        if is_written or is_full or not self._is_of_project(Path(path)):
            return

        with suppress(OSError):  # the script's own call reports it
            if os.path.isfile(path) and os.path.getsize(path) <= MAX_FILE_BYTES:
                text = Path(path).read_bytes().decode(errors="surrogateescape")
                texts[self._name_of(path)] = text if is_module(path) else without_secrets(text)
                self._has_news = True

    def _is_of_project(self, path: Path) -> bool:
        if str(path) in self._flags:
            return True
        parts = [part for part in Path(self._name_of(str(path))).parts if part != ".."]
        if any(part.startswith(".") or part in _NOT_OF_PROJECT for part in parts) or any(
            map(path.is_relative_to, self._installed)
        ):
            return False
        return any(map(path.is_relative_to, self._roots)) and str(path) not in _files_of_murmur()

    def _has_packages(self, folder: Path) -> bool:
        """Return whether pip has filled a folder of the import path, as with `--target`."""
        return folder.is_absolute() and not self._folder.is_relative_to(folder) and any(folder.glob("*.dist-info"))

    def _name_of(self, path: str) -> str:
        return Path(os.path.relpath(path, self._folder)).as_posix()


def read_copies(copies: Mapping[str, str], stack: ExitStack) -> None:
    """Let a script read copies instead of these files, however it finds them."""
    if copies:
        for module in (builtins, io):
            stack.enter_context(Patch.OPEN.replaced_by(partial(_open_copy, copies), module))
        stack.enter_context(Patch.MODULE_CODE.replaced_by(partial(_compile_copy, copies)))


def _open_copy(
    copies: Mapping[str, str], open_file: Callable[..., Any], file: Any, mode: str = "r", *others: Any, **options: Any
) -> Any:
    if isinstance(file, str | os.PathLike):
        file = copies.get(os.path.realpath(os.fsdecode(file)), file)
    return open_file(file, mode, *others, **options)


def _compile_copy(
    copies: Mapping[str, str], get_code: Callable[..., CodeType], loader: SourceFileLoader, name: str
) -> CodeType:
    copy = copies.get(os.path.realpath(loader.path))
    return compile(Path(copy).read_bytes(), copy, "exec", dont_inherit=True) if copy else get_code(loader, name)


def _roots_of(script_folder: Path, current_folder: Path) -> list[Path]:
    """Return the folders that may have a project's files. Many programs share the home and the temporary folder."""
    shared = [Path(os.path.expanduser("~")), Path(tempfile.gettempdir())]
    others = [*script_folder.parents[:LEVELS_ABOVE], current_folder]
    return [script_folder, *(other for other in others if not any(folder.is_relative_to(other) for folder in shared))]


def _files_of_murmur() -> set[str]:
    """Return those of its imported modules. In a checkout, they are two folders above an example."""
    modules = (module for name, module in [*sys.modules.items()] if name.partition(".")[0] == "murmur")
    return {module.__file__ for module in modules if module.__file__}


def _flags_by_path(words: tuple[str, ...], current_folder: Path) -> dict[str, str]:
    """Return each path that a command line may name, with the word before it."""
    parts = [part for word in words for part in word.split("=", 1)]
    return {os.path.abspath(current_folder / word): flag for flag, word in pairwise(["", *parts])}
