"""One start of a script, as the engine sees it: a process that answers requests while the script is paused."""

import os
import signal
import time
import weakref
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from contextvars import ContextVar
from dataclasses import replace
from functools import partial
from multiprocessing.connection import wait
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import torch
from rich import filesize

from murmur.protocol.errors import MurmurError, OperatorError
from murmur.protocol.messages import Device
from murmur.protocol.recipes.pace import Pace
from murmur.protocol.system.memory import available_bytes, peak_bytes_of

from ..compute.watchdog import note_output, waiting_for
from ..compute.whereabouts import Whereabouts
from ..machine.fork_server import ForkedProcess
from ..shared.name_table import Integers
from ..shared.summands import History, Summand
from ..task.check_result import CheckResult
from ..task.error_text import headline
from ..task.task import report_progress
from ..task.task_code import CODE_HAS_CHANGED, code_digest
from .inside.dividing import Plan
from .inside.main import main
from .inside.torchrun import VARIABLES, Place
from .known_loaders import recall_places, remember_places
from .link import AtCount, AtLoop, Command, LengthPlaces, Seen, pace_fields, rebuild_error, receive, send
from .preloading import fork_with, script_environment
from .source import Source

POLL_S = 0.2  # how soon a cancellation is noticed
EXIT_S = 10.0  # for a paused script's exit handlers, which delete its temporary folders
# One may lack torchrun's variables, two may have a wrong guess or the plan of an older script, and one a wrong length.
MAX_STARTS = 5
RESERVE_BYTES = 400_000_000  # what a script can take in `POLL_S`
DOES_NOT_FIT = (
    "the simulation doesn't fit into this machine's memory, so Murmur has stopped the script at {}: end other "
    "programs, or use less data or a smaller model"
)
MAX_TAKEN_FOLDERS = 100  # in each second, one of the sites on a machine gets a new name

# With this, a simulation lets its other clients go on meanwhile.
while_it_computes = ContextVar[Callable[[], AbstractContextManager[object]]]("while_it_computes", default=nullcontext)
_working_commands: dict[tuple[Path, tuple[str, ...]], Command] = {}  # so that other clients start a script only once


class ScriptProcess:
    """A script that waits at its loop, or before that for a sum or the count.

    Attributes:
        state: Where it waits.
        totals: The sums that it has got.
        findings: Its warnings so far.
        steps: The optimizer steps of its current training, and how many it expects.
        device: Where it has computed its last loss.
        whereabouts: Where it was when it last said so.
        round: The last round whose training it has done or restored, or 0.
        has_loaded_weights: Whether its model no longer has the initial weights.
    """

    def __init__(self, command: Command, source: Source, seen: Seen) -> None:
        """Start the script, and wait until it pauses. Raises OperatorError if it fails or ends before."""
        self._seen = seen
        shared = command.shared_start
        hidden_files = frozenset(shared.saved if shared else ())
        self.command = command = replace(command, length_places=recall_places(command), hidden_files=hidden_files)
        self._pace = command.pace
        self.totals: list[Integers] = []
        self.findings: list[CheckResult] = []
        self.steps = (0, 0)
        self.device: Device = ""
        self.whereabouts = Whereabouts()
        self.round = 0
        self.has_loaded_weights = False

        _require_same_code(command)
        with open(os.devnull, "wb") as nowhere:
            output = {} if command.shows_output else {"stdout": nowhere.fileno(), "stderr": nowhere.fileno()}
            self._process = _create_process(command, source, output)
        self._owner = os.getpid()
        self.close = weakref.finalize(self, _end, self._process, self._owner)
        self.state = self._continue_set_up("start")
        _require_same_code(command)  # again, now that it has imported its files

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def is_paused(self) -> bool:
        """False after the script has ended, and in a fork, which must start its own."""
        return self.close.alive and self._owner == os.getpid() and self._process.wait(0) is None

    @property
    def loop(self) -> AtLoop:
        assert isinstance(self.state, AtLoop), "a script that has its shared values and its pace waits for neither"
        return self.state

    @property
    def values(self) -> str | None:
        """Its shared values; None while it computes some."""
        if isinstance(self.state, AtLoop):
            return self.state.values
        return None if self.totals else self.command.values

    def can_continue(self, given: str, totals: Sequence[Integers], min_people: int, history: History) -> bool:
        """Return whether it computes shared values on these terms, and its sums so far are the first of these."""
        has_terms = (self.command.values, self.command.min_people, self.command.history) == (given, min_people, history)
        has_same_sums = len(self.totals) <= len(totals) and all(map(np.array_equal, self.totals, totals, strict=False))
        return self.is_paused and has_terms and has_same_sums

    def give_total(self, total: Integers) -> None:
        self.totals.append(total)
        self.state = self._continue_set_up("total", total=torch.tensor(total))

    def use_pace(self, pace: Pace | None) -> bool:
        """Give it a run's pace, and return whether it can follow that. It then waits for no count."""
        had_other_pace = pace != self._pace
        self._pace = pace
        if isinstance(self.state, AtCount):
            self.state = self._continue_set_up("pace", pace=pace_fields(pace))
        elif had_other_pace:
            return isinstance(self.state, AtLoop) and self.ask("use_pace", pace=pace_fields(pace))
        return not isinstance(self.state, AtLoop) or self.state.fits_plan

    def ask(self, request: str, while_waiting: Callable[[], None] = lambda: None, **arguments: Any) -> Any:
        """Return the result of a method of `inside.requests.Requests`. After an error, the script has ended."""
        try:
            with suppress(OSError):  # its last message says why it has ended
                send(self._process.link, request, arguments)
            with waiting_for(self), nullcontext() if self._needs_folder(request) else while_it_computes.get()():
                return self._wait_for_answer(while_waiting)
        except BaseException:
            with suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGKILL)
            self.close()
            raise

    def _needs_folder(self, request: str) -> bool:
        """Return whether it must have its files to itself: a trainer renames and deletes checkpoints after an epoch."""
        return request == "end" or (request == "load" and self.loop.traits["is_trainer"])

    def _wait_for_answer(self, while_waiting: Callable[[], None]) -> Any:
        while True:
            while_waiting()
            kind, content = self._next_message()
            if kind == "answer":
                return content
            if kind == "error":
                raise rebuild_error(content)
            if kind == "finding":
                self.findings.append(CheckResult.from_json(content))
            elif kind == "progress":
                self.steps, self.device = content
                report_progress()
            elif kind == "output":
                note_output(content)
            elif kind == "files":
                self._seen.files = dict(content)
            elif kind == "saved" and self.command.shared_start:
                self.command.shared_start.saved.update(content)
            elif kind == "settings":
                self._seen.settings, self._seen.libraries = content
            elif kind == "whereabouts":
                self.whereabouts = Whereabouts(*content)

    def _next_message(self) -> tuple[str, Any]:
        link = self._process.link
        if not wait([link, self._process.sentinel], POLL_S):  # a loader's workers keep the link open after a crash
            if self.command.watches_memory and available_bytes() + psutil.swap_memory().free < RESERVE_BYTES:
                raise OperatorError(DOES_NOT_FIT.format(filesize.decimal(peak_bytes_of(self.pid)))).without_data()
            return "", None
        if link.poll():
            with suppress(EOFError, OSError):
                return receive(link)
        status = self._process.wait(EXIT_S)
        hint = ": it was killed, perhaps because the machine ran out of memory" if status == -signal.SIGKILL else ""
        raise OperatorError(f"the script's process has died with the status {status}{hint}").without_data()

    def _continue_set_up(self, request: str, **arguments: Any) -> AtLoop | AtCount | Summand:
        try:
            waits_at, fields = self.ask(request, **arguments)
        except MurmurError:
            raise
        except Exception as error:
            summary = "the script has failed before its loop"
            raise OperatorError(f"{summary}: {headline(error)}", summary=summary, before_loop=True) from error

        if waits_at == "loop":
            loop = AtLoop(*fields)
            remember_places(self.command, LengthPlaces(*loop.length_places))
            return loop
        if waits_at == "count":
            return AtCount(*fields)
        subject, line, numbers, contents, rows = fields
        return Summand(subject, line, numbers.numpy(), contents, lambda: rows)


def start_script(command: Command, source: Source, seen: Seen) -> ScriptProcess:
    """Start a script, and again if that shows that it needs torchrun's variables, or which loaders are for training."""
    key = (command.file, command.arguments)
    known = _working_commands.get(key, command)
    command = replace(command, as_torchrun=known.as_torchrun, plan=known.plan)

    for _ in range(MAX_STARTS):
        try:
            process = _start_in_new_folder(command, source, seen)
        except OperatorError as error:
            if not command.as_torchrun and _lacks_torchrun_variable(error.__cause__):
                command = replace(command, as_torchrun=True)
            elif command.has_part and command.plan is None:  # the guess may have shortened other data
                command = replace(command, plan=Plan().as_tuple())
            else:
                raise
            continue

        if not isinstance(process.state, AtLoop):
            return process
        command = replace(command, plan=process.loop.plan)
        if process.loop.fits_plan:
            _working_commands[key] = command
            return process
        process.close()

    raise OperatorError("the script has other training data each time, so Murmur can't divide it: seed its split")


def _start_in_new_folder(command: Command, source: Source, seen: Seen) -> ScriptProcess:
    """Start a script. If it names a folder after the time, and another start has just created that, wait and retry."""
    taken = set[str]()
    while True:
        try:
            return ScriptProcess(command, source, seen)
        except OperatorError as error:
            cause = error.__cause__
            if not isinstance(cause, FileExistsError):
                raise
            if cause.filename in taken or len(taken) == MAX_TAKEN_FOLDERS:
                raise OperatorError(
                    f"Murmur starts a script several times, so it must create its folders with exist_ok=True: "
                    f"{headline(cause)}"
                ) from None
            taken.add(cause.filename)
        time.sleep(1 - time.time() % 1)  # until the next second


def _create_process(command: Command, source: Source, output: Mapping[str, int]) -> ForkedProcess:
    shared = command.shared_start
    if shared and (fork := shared.fork(command, command.until_division, **output)):
        return fork

    command = replace(command, divides_at_once=shared is not None and shared.has_failed)
    run = partial(main, command, source, Place.current(command.gpu), script_environment(), _threads_for(command))
    process = fork_with(source.large_imports, run, **output)
    if shared:
        shared.ask_for_copy(process, command.until_division)
    return process


def _threads_for(command: Command) -> int:
    """Return a script's part of the cores, which simulated clients use at the same time."""
    clients = command.share.sites if command.share and command.shared_start else 1
    return max(1, torch.get_num_threads() // clients)


def _require_same_code(command: Command) -> None:
    if command.code and code_digest(str(command.file)) != command.code:
        raise OperatorError(CODE_HAS_CHANGED).without_data()


def _lacks_torchrun_variable(error: BaseException | None) -> bool:
    return isinstance(error, KeyError) and str(error).strip("'") in VARIABLES


def _end(process: ForkedProcess, owner: int) -> None:
    if owner == os.getpid():
        with suppress(OSError):
            send(process.link, "exit")
        with while_it_computes.get()():
            process.wait(EXIT_S)
        process.close()
