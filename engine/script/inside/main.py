"""The main function of a script's process."""

import faulthandler
import os
import sys
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from importlib.machinery import ModuleSpec, PathFinder
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import torch

from murmur.protocol.errors import OperatorError
from murmur.protocol.system.forks import set_environment
from murmur.protocol.system.logs import buffer_stdout_by_line

from ...compute.devices import CPU
from ...compute.randomness import seed_all
from ...shared.calls import current_values
from ...task.check_result import Report, yellow
from ...task.empty_tokenizers import refuse_empty_tokenizers
from ...task.offline import explaining_missing_downloads
from ..host import host
from ..link import Command
from ..source import Source
from .channel import Channel
from .execution import Execution
from .forking import Forking
from .interpreter import Interpreter
from .requests import Requests
from .torchrun import Place

SET_UP_SEED = 0  # the same at all sites, so that they split and divide the data alike
IGNORES_FOLDER = yellow(
    "data",
    "the script seems to read nothing in the folder from --each, so all sites may train on the same files",
    "replace its paths from `__file__` by relative ones, or by an argument with {}",
)


def main(
    command: Command,
    source: Source,
    place: Place,
    environment: Mapping[str, str],
    threads: int,
    link: Connection,
) -> None:
    """Run a script, and answer the engine's requests whenever it pauses."""
    os.setpgrp()
    torch.set_num_threads(threads)
    forking = Forking(link, threads) if command.shared_start else None
    channel = Channel(link)
    set_environment(environment)
    faulthandler.enable()
    buffer_stdout_by_line()
    refuse_empty_tokenizers()

    with ExitStack() as stack:
        execution = Execution(command, source, place, channel, stack, forking)
        execution.requests = Requests(execution, source.words).serve()
        execution.receive()  # the request to start
        try:
            interpreter = Interpreter(command, stack, channel.note_output)
            if source.project is not None:
                sys.path.append(str(source.project))
            sys.meta_path.append(_OwnPackage(command.file))
            if command.folder is not None and "__file__" in source.words:
                execution.at_loop.callback(_watch_folder(command.folder, execution.findings))
            host.set(execution)
            current_values.set(execution.values)
            if "sklearn" in source.words:
                stack.enter_context(execution.values.watching_fits())
            execution.at_loop.enter_context(execution.numberings.watching(with_pandas="pandas" in source.words))
            seed_all(SET_UP_SEED, CPU)
            torch.cuda.manual_seed(SET_UP_SEED)  # once the script uses a GPU
            _run(interpreter, execution)
        except BaseException as error:
            execution.fail(error)


def _run(interpreter: Interpreter, execution: Execution) -> None:
    name = execution.command.file.name
    try:
        with explaining_missing_downloads():
            interpreter.run()
    except SystemExit as exit_:
        if not execution.has_entered:
            why = interpreter.why_exited(exit_)
            raise OperatorError(
                f"{name} has exited before its loop: {why}",
                before_loop=True,
                summary="the script has exited before its loop",
            ) from None
        if exit_.code:
            raise OperatorError(
                f"{name} has exited: {interpreter.why_exited(exit_)}", summary="the script has exited"
            ) from None

    if not execution.has_entered:
        raise OperatorError(f"{name} has ended without reaching murmur.epochs: check its arguments").without_data()
    if not execution.is_ending:
        execution.leave_late()
    interpreter.finish()
    execution.pause_after_loop()


class _OwnPackage:
    """Finds `src` for a script `src/train.py` that only names it at run time, as Hydra's `_target_: src.data` does."""

    def __init__(self, script: Path) -> None:
        self._folders = script.parents[:2]

    def find_spec(self, fullname: str, path: object = None, target: object = None) -> ModuleSpec | None:
        return PathFinder.find_spec(fullname, [str(own.parent) for own in self._folders if own.name == fullname])


def _watch_folder(folder: Path, findings: Report) -> Callable[[], None]:
    """Return a function that warns unless the script has opened or listed something in the folder."""
    was_used = False

    def note(event: str, arguments: tuple[Any, ...]) -> None:
        nonlocal was_used
        if not was_used and event in ("open", "os.listdir", "os.scandir") and isinstance(arguments[0], str | Path):
            path = Path(os.path.abspath(arguments[0]))
            was_used = folder in path.parents and path.exists()

    def warn() -> None:
        if not was_used:
            findings.add(IGNORES_FOLDER)

    sys.addaudithook(note)
    return warn
