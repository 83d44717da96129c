"""The main function of a script's process."""

from __future__ import annotations

import faulthandler
import os
import select
import threading
from collections.abc import Mapping
from contextlib import ExitStack
from multiprocessing.connection import Connection

import torch

from murmur.protocol.errors import OperatorError
from murmur.protocol.system.logs import buffer_stdout_by_line

from ...compute.randomness import seed_all
from ...machine.fork_server import set_environment
from ...shared.calls import current_values
from ...task.empty_tokenizers import refuse_empty_tokenizers
from ...task.offline import explaining_missing_downloads
from ..host import host
from ..link import Command
from .execution import Execution
from .interpreter import Interpreter, exit_with_children
from .requests import Requests
from .torchrun import Place

SET_UP_SEED = 0  # the same at all sites, so that they split and divide the data alike


def main(
    command: Command,
    words: frozenset[str],
    place: Place,
    environment: Mapping[str, str],
    threads: int,
    link: Connection,
) -> None:
    """Run a script, and answer the engine's requests whenever it pauses. `words` are those of its source."""
    os.setpgrp()
    threading.Thread(target=_exit_with_engine, args=(link,), name="engine", daemon=True).start()
    set_environment(environment)
    faulthandler.enable()
    buffer_stdout_by_line()
    refuse_empty_tokenizers()
    torch.set_num_threads(threads)

    with ExitStack() as stack:
        execution = Execution(command, place, link, stack)
        execution.requests = Requests(execution, words).serve()
        execution.receive()  # the request to start
        try:
            interpreter = Interpreter(command, stack)
            host.set(execution)
            current_values.set(execution.values)
            if "sklearn" in words:
                stack.enter_context(execution.values.watching_fits())
            seed_all(SET_UP_SEED, place.ranks.device)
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
            raise OperatorError(f"{name} has exited before its loop: {interpreter.why_exited(exit_)}") from None
        if exit_.code:
            raise OperatorError(f"{name} has exited: {interpreter.why_exited(exit_)}") from None

    if not execution.has_entered:
        raise OperatorError(f"{name} has ended without reaching murmur.epochs: check its arguments")
    if not execution.is_ending:
        execution.leave_late()
    interpreter.finish()
    execution.pause()


def _exit_with_engine(link: Connection) -> None:
    """End this process when the engine's has died, also in the middle of an epoch."""
    poll = select.poll()
    poll.register(link, select.POLLHUP)
    poll.poll()
    exit_with_children()
