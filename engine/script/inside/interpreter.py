"""Makes a forked process start and end like `python script.py ARGUMENTS`."""

import gc
import logging
import multiprocessing
import os
import signal
import sys
from collections.abc import Callable
from contextlib import ExitStack
from types import ModuleType
from typing import Any, NoReturn, TextIO

import torch.multiprocessing

from murmur.protocol.system.forks import forget_exit_handlers, run_exit_handlers, wait_for_threads

from ..link import Command
from .patches import Patch

KEPT_CHARACTERS = 2000  # of a script's output, to explain why it has exited


class Interpreter:
    """The arguments, the module `__main__` and the output of a script."""

    def __init__(self, command: Command, stack: ExitStack, on_output: Callable[[str], None]) -> None:
        self._on_output = on_output
        self._file = command.file
        self._output = ""
        self._main = sys.modules["__main__"] = ModuleType("__main__")
        self._main.__file__ = str(command.file)
        sys.argv = [str(command.file), *command.arguments]
        sys.path.insert(0, str(command.file.parent))
        os.chdir(command.folder or ".")
        sys.stdout = _Stream(sys.stdout, self._note_output)
        sys.stderr = _Stream(sys.stderr, self._note_output)
        logging.root.handlers.clear()  # or `logging.basicConfig` would do nothing
        forget_exit_handlers()

        # Another method would start the script again in each of a loader's workers.
        multiprocessing.set_start_method("fork", force=True)
        for module in (multiprocessing, torch.multiprocessing):
            stack.enter_context(Patch.START_METHOD.replaced_by(_force_start_method, module))

    def run(self) -> None:
        self._on_output(f"\n== {self._file.name} starts ==\n")
        code = compile(self._file.read_bytes(), self._file, "exec", dont_inherit=True)
        exec(code, vars(self._main))

    def why_exited(self, exit_: SystemExit) -> str:
        """Return the message of `sys.exit`, or else the last line of output, where argparse has its error."""
        if isinstance(exit_.code, str):
            return exit_.code
        lines = [line for line in self._output.splitlines() if line.strip()]
        return lines[-1] if lines else f"status {exit_.code or 0}"

    def finish(self) -> None:
        """Wait for the script's threads, and write the files that it has left open."""
        wait_for_threads()
        run_exit_handlers()
        vars(self._main).clear()
        gc.collect()

    def _note_output(self, text: str) -> None:
        self._output = (self._output + text)[-KEPT_CHARACTERS:]
        self._on_output(text)


def exit_with_children() -> NoReturn:
    """End this process and those that the script has started. It leads their process group."""
    os.killpg(os.getpid(), signal.SIGKILL)
    os._exit(1)


class _Stream:
    """A text stream that also passes its text to a function."""

    def __init__(self, stream: TextIO, note: Callable[[str], None]) -> None:
        self._stream = stream
        self._note = note

    def write(self, text: str) -> int:
        self._note(text)
        return self._stream.write(text)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


def _force_start_method(set_start_method: Callable[..., None], method: str | None, force: bool = False) -> None:
    """Stand in for `set_start_method`, which would refuse to replace the method that the script has been given."""
    set_start_method(method, force=True)
