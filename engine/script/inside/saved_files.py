"""Keeps a start that doesn't train the run's model from replacing the checkpoints and scalers of one that did."""

import builtins
import errno
import io
import os
from collections.abc import Callable, Collection
from contextlib import ExitStack
from functools import cached_property
from pathlib import Path
from tempfile import TemporaryDirectory, mkdtemp
from typing import Any

from .patches import Patch

OF_ANOTHER_CLIENT = "a simulated client can't resume from the checkpoint of another: turn the script's resuming off"


class SavedFiles:
    """Where a script's files go.

    Attributes:
        are_replaced: Whether it may replace a file. If not, it writes and then reads a temporary one instead.
        saved: The checkpoints that it has written in their place.
    """

    def __init__(self, stack: ExitStack, *, is_rehearsal: bool, has_shared: Callable[[], bool]) -> None:
        """A rehearsal's `open` is redirected too, once it `has_shared` a value, which it may save in any format."""
        self.are_replaced = not is_rehearsal
        self.saved: list[str] = []
        self._has_shared = has_shared
        self._places: dict[str, str] = {}  # where it has written each file since
        if is_rehearsal:
            for module in (builtins, io):
                stack.enter_context(Patch.OPEN.replaced_by(self._open, module))

    def save(self, file: Any, write: Callable[[Any], None]) -> None:
        """Write a checkpoint. Sites on one machine may write and read the same file, so it appears at once."""
        path = Path(file).resolve() if isinstance(file, str | os.PathLike) else None
        if path is None or not os.access(path.parent, os.W_OK) or (path.exists() and not path.is_file()):
            write(file)
        elif not self.are_replaced:
            write(self._place_for(str(path)))
        else:
            with TemporaryDirectory(dir=path.parent, prefix=".") as folder:
                new_file = Path(folder, path.name)
                write(new_file)
                if path.exists():
                    new_file.chmod(path.stat().st_mode)
                new_file.replace(path)
            if str(path) not in self.saved:
                self.saved.append(str(path))

    def hide(self, files: Collection[str], until: ExitStack) -> None:
        """Let these files seem absent. A simulated client that starts late must not resume from another's."""

        def unless_hidden(function: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
            file = arguments[0] if arguments else None
            if isinstance(file, str | Path) and os.path.realpath(file) in files:
                raise FileNotFoundError(errno.ENOENT, OF_ANOTHER_CLIENT, str(file))
            return function(*arguments, **options)

        if files:
            until.enter_context(Patch.FILE_STATUS.replaced_by(unless_hidden))
            until.enter_context(Patch.OPEN.replaced_by(unless_hidden))

    @cached_property
    def _scratch(self) -> TemporaryDirectory[str]:
        return TemporaryDirectory(prefix="murmur-")

    def _place_for(self, path: str) -> str:
        if path not in self._places:
            self._places[path] = path
            if os.path.isfile(path):
                self._places[path] = os.path.join(mkdtemp(dir=self._scratch.name), os.path.basename(path))
        return self._places[path]

    def _open(self, open_file: Callable[..., Any], file: Any, mode: str = "r", *arguments: Any, **options: Any) -> Any:
        if isinstance(file, str | Path):
            path = os.path.realpath(file)
            is_new = os.path.isfile(path) and not os.path.getsize(path)  # as from `mkstemp`, to be renamed
            if "w" in mode and self._has_shared() and not is_new:
                self._place_for(path)
            if self._places.get(path, path) != path:
                file = self._places[path]
        return open_file(file, mode, *arguments, **options)
