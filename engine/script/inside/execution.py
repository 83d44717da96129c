"""A running script, and the places where it pauses for the engine's requests.

for epoch in murmur.epochs(...):    # BETWEEN_EPOCHS
    train()
    model.eval()                    # AFTER_TRAINING: the update leaves, and the shared model arrives
    if validate() > worst:
        break                       # AFTER_LOOP
save(model)
"""

from __future__ import annotations

import dis
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, suppress
from enum import Enum, auto
from itertools import islice
from multiprocessing.connection import Connection
from types import FrameType
from typing import Any, NoReturn

import torch
from torch import Tensor, nn

from murmur.protocol.errors import OperatorError

from ...shared.name_table import Integers
from ...shared.summands import Summand
from ...shared.values import Sites, Values
from ...task.check_result import Report
from ..host import Loop
from ..link import MAX_NUMBERS, Command, describe_error, receive, send
from ..weights import ModelTensors, as_module
from .dividing import Dividing, Plan
from .interpreter import exit_with_children, run_exit_handlers
from .longer_loader import LongerLoader
from .model_uses import ModelUses
from .passes import Passes
from .progress import Progress
from .saved_files import SavedFiles
from .torchrun import Place, Torchrun


class Position(Enum):
    BETWEEN_EPOCHS = auto()
    AFTER_TRAINING = auto()
    AFTER_LOOP = auto()


class Execution:
    """The host of the script in this process.

    Attributes:
        requests: Each of its steps answers the engine until the script must run.
        at_loop: It closes when the script reaches its loop.
        due: The epochs that it runs before it pauses again.
        is_out_of_time: Returns whether the rest of these is skipped.
        pauses_after_training: Whether it pauses within the last of them, if it uses its model there.
        is_ending: Whether the code after the loop may run.
        shared_weights: The newest version.
        reported: What the script has passed to `report`.
    """

    requests: Iterator[None]
    loop: Loop
    numbers: Sequence[Any]
    model: nn.Module
    tensors: ModelTensors

    def __init__(self, command: Command, place: Place, link: Connection, stack: ExitStack) -> None:
        """Prepare the process. What this replaces in libraries stays replaced until `stack` closes."""
        self.command = command
        self._link = link
        self.ranks = place.ranks
        self.findings = Report(lambda finding: send(link, "finding", finding.to_json()))
        self.values = Values(command.values, Sites(self._add, command.min_people) if command.min_people else None)
        self.torchrun = Torchrun(place, stack, always_sets_variables=command.as_torchrun)
        self.progress = Progress(link, stack, command.max_examples)
        self.files = SavedFiles(stack, is_rehearsal=command.is_rehearsal, has_shared=lambda: self.values.was_called)
        self.uses = ModelUses(self.progress, self.files, self.findings, stack, on_trained=self.end_training)
        self.passes = Passes()
        self.loader = LongerLoader(self.passes, self.progress, self.uses, stack)
        plan = None if command.plan is None else Plan.from_tuple(command.plan)
        self.at_loop = ExitStack()
        self.dividing = Dividing(command.share, plan, self.at_loop) if command.share else None

        self.position = Position.BETWEEN_EPOCHS
        self.due = deque[Any]()
        self.is_out_of_time: Callable[[], bool] = lambda: False
        self.pauses_after_training = False
        self.has_entered = False
        self.is_ending = False
        self.shared_weights: dict[str, Tensor] = {}
        self.reported: dict[str, Any] = {}
        self._weights_on_leaving: dict[str, Tensor] | None = None

    # The script calls these through `host`.

    def enter(self, loop: Loop) -> Iterator[Any]:
        if self.has_entered:
            if not self.is_ending:
                self.leave_late()
            self.fail(OperatorError("it has reached a second loop, and only the first one trains"))
        self._begin(loop)

        while True:
            if not self.due or self.is_out_of_time():
                self.pause(Position.BETWEEN_EPOCHS)
            if self.is_ending:
                return
            try:
                yield self.due.popleft()
            except GeneratorExit:
                self._notice_leaving()
                raise
            self.passes.end()
            self.uses.end_epoch()
            self.loader.end_epoch()

    def end_training(self) -> None:
        if self.passes.has_another():
            return
        if self.pauses_after_training and (not self.due or self.is_out_of_time()):
            self.pause(Position.AFTER_TRAINING)

    def leave(self) -> None:
        if not self.is_ending:
            self.pause(Position.AFTER_LOOP)
        with self.uses.paused():
            self.load_shared_weights()

    def report(self, metrics: dict[str, Any]) -> None:
        self.reported |= metrics

    def require_processes(self, wanted: int) -> None:
        self.torchrun.require_processes(wanted)

    # For the process's main function and the requests

    def leave_late(self) -> None:
        """Pause a script that has left its loop through an exception, such as that of `sys.exit`."""
        if self._weights_on_leaving is None:
            raise OperatorError(
                "the script has left its loop unnoticed, and may have changed the model since: write "
                "murmur.epochs(...) in the `for` statement itself"
            )
        with self.uses.paused():
            self.tensors.load(self._weights_on_leaving)
        self.leave()

    def load_shared_weights(self) -> None:
        self.tensors.load(self.shared_weights)
        self.uses.note_shared_weights()

    def pause(self, position: Position = Position.AFTER_LOOP) -> None:
        self.passes.end()
        self.position = position
        self.pauses_after_training = False
        try:
            with self.uses.paused(), torch.inference_mode(False):  # the script may be in its validation
                next(self.requests)
        except BaseException as error:  # the script must not catch it
            self.fail(error)

    def answer(self, content: Any) -> None:
        send(self._link, "answer", content)

    def receive(self) -> tuple[str, Any]:
        """Return the engine's next request, or exit. A `finally` of the script doesn't run, because it may save."""
        with suppress(EOFError, OSError):
            request, arguments = receive(self._link)
            if request != "exit":
                return request, arguments
        run_exit_handlers()
        exit_with_children()

    def fail(self, error: BaseException) -> NoReturn:
        if isinstance(error, LookupError | ValueError):
            for finding in self.values.lacking_names():
                error.add_note(str(finding))
        if isinstance(error, IndexError) and self.passes.begun > 1:
            error.add_note(
                "With auto, the training loader repeats its batches: index by `i % len(loader)`, not by `i`."
            )
        run_exit_handlers()
        with suppress(OSError):
            send(self._link, "error", describe_error(error))
        exit_with_children()

    def _begin(self, loop: Loop) -> None:
        self.has_entered = True
        self.values.complete()
        self.at_loop.close()
        self.loop = loop
        self.model = as_module(loop.model)
        self.tensors = ModelTensors(self.model)
        self.numbers = _as_sequence(loop.numbers)

    def _notice_leaving(self) -> None:
        if self.loop.frame is None:  # a trainer calls `leave` itself
            return
        if _is_at_break(self.loop.frame):
            self.uses.end_epoch()
            self.leave()
            return
        # An exception must propagate. If the script catches it, it may load another model next.
        self.pauses_after_training = False
        with suppress(Exception), self.uses.paused():
            self._weights_on_leaving = self.tensors.copy()

    def _add(self, summand: Summand) -> Integers:
        numbers = torch.from_numpy(summand.numbers)
        self.answer(("sum", (summand.subject, summand.line, numbers, summand.contents, summand.rows())))
        return self.receive()[1]["total"].numpy()


def _is_at_break(frame: FrameType) -> bool:
    """Return whether a frame drops its loop's iterator itself, for `break` or `return`, and not for an exception."""
    return dis.opname[frame.f_code.co_code[frame.f_lasti]] in ("POP_TOP", "POP_ITER")


def _as_sequence(numbers: Any) -> Sequence[Any]:
    if isinstance(numbers, int):
        raise OperatorError(f"murmur.epochs needs what the loop runs over: write range({numbers})")
    sequence = numbers if isinstance(numbers, range) else list(islice(numbers, MAX_NUMBERS))
    if not sequence:
        raise OperatorError("the script's loop has no epochs. If it has resumed from a checkpoint, move that file away")
    return sequence
