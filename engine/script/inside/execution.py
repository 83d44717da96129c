"""A running script, which pauses for the engine's requests where `course.py` says."""

import math
import sys
import traceback
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from itertools import islice
from typing import Any, NoReturn

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from murmur.protocol.errors import OperatorError
from murmur.protocol.reasons import Why
from murmur.protocol.recipes.own_settings import extended_length
from murmur.protocol.script_warnings import Warn
from murmur.protocol.site_errors import UNKNOWN_NAMES
from murmur.protocol.system.forks import run_exit_handlers
from murmur.protocol.training_settings import BATCH_SIZE, LIBRARIES

from ...shared.call_site import place_of
from ...shared.name_table import Integers
from ...shared.summands import Summand
from ...shared.values import Sites, Values
from ...task.check_result import Report, warning
from ...task_share import Share
from ..host import Loop
from ..link import MAX_NUMBERS, Command, LoopUse, describe_error, pace_from
from ..source import Source
from .channel import Channel
from .course import Course, Event, Position
from .dividing import Dividing, Plan
from .first_weights import FirstWeights
from .forking import Forking
from .frames import current_instruction, is_leaving_loop, script_frames
from .interpreter import exit_with_children
from .late_steps import LateSteps
from .loaded_files import LoadedFiles, read_copies
from .loader_classes import with_other_workers
from .long_epochs import LongEpochs
from .long_loaders import LongLoaders, TrainingLoader
from .loop_schedule import LoopSchedule
from .masked_batches import MaskedBatches
from .model_tensors import ModelTensors, as_module
from .numberings import Numberings
from .optimizer_settings import OptimizerSettings
from .own_model import OwnModel
from .own_processes import OwnProcesses
from .parsed_arguments import ParsedArguments
from .progress import Progress
from .saved_files import SavedFiles
from .second_loop import look_for_second_loop, second_loop
from .sharding import refuse_sharding
from .torchrun import Place, Torchrun
from .training_data import count_examples
from .training_loops import TrainingLoops
from .variables import Variables


class Execution:
    """The host of the script in this process.

    Attributes:
        requests: Each of its steps answers the engine until the script must run.
        at_loop: It closes when the script reaches its loop.
        most_steps: Those that the current round may take.
        is_ending: Whether the code after the loop may run.
        shared_weights: The newest version.
        reported: What the script has passed to `report`.
        use: What a trial has seen of its loop.
    """

    requests: Iterator[None]
    loop: Loop
    numbers: Sequence[Any]
    model: nn.Module
    tensors: ModelTensors
    late_steps: LateSteps

    def __init__(
        self,
        command: Command,
        source: Source,
        place: Place,
        channel: Channel,
        stack: ExitStack,
        forking: Forking | None,
    ) -> None:
        """Prepare the process. What this replaces in libraries stays replaced until `stack` closes."""
        self.command = command
        self._channel = channel
        self._forking = forking
        self.source = source
        self.use = command.use or LoopUse()
        self._processes = OwnProcesses(self.fail, stack)
        self._calls_synchronize = source.calls_synchronize
        self.ranks = place.ranks
        self.findings = Report(lambda finding: channel.send("finding", finding.to_json()))
        sites = Sites(self._add, command.min_people, command.history) if command.min_people else None
        self.values = Values(command.values, sites)
        self.torchrun = Torchrun(place, stack, always_sets_variables=command.as_torchrun)
        self.progress = Progress(channel, stack, command.max_examples)
        self.files = SavedFiles(stack, is_rehearsal=command.is_rehearsal, has_shared=lambda: self.values.was_called)
        self.batches = MaskedBatches(stack)
        self.course = Course()
        self.long_epochs = LongEpochs(self.course, self.progress)
        self.long_loaders = LongLoaders(self.long_epochs, command.pace, lambda: self.torchrun.training_ranks.world)
        self.schedule = LoopSchedule(self.course, self.long_epochs, self.fail)
        self.numberings = Numberings()
        self.loop_place = ""
        self.own_model = OwnModel(self.course, self.progress, self.files, self.findings, stack)
        self.loops = TrainingLoops(self.course, self.progress, on_end=self._end_loader, on_step=self.end_step)
        plan = None if command.plan is None else Plan.from_tuple(command.plan)
        self.at_loop = ExitStack()
        self.arguments = ParsedArguments(source.words, until=self.at_loop)
        read_copies(command.copies, stack)
        self._loaded = LoadedFiles(command, until=self.at_loop)
        self._optimizers = OptimizerSettings(stack)
        self.long_loaders.watch(command.length_places.places, self._lengthen_known, until=self.at_loop)
        self.first_weights = FirstWeights()
        if command.compares_weights:
            self.first_weights.watch(until=self.at_loop)
        self.dividing = Dividing(command, self.at_loop, self._take_share) if command.has_part else None
        self.files.hide(command.hidden_files, until=self.at_loop)
        if forking and self.ranks.device.type == "cuda":
            forking.before_gpu_starts(self._take_share)

        self.has_entered = False
        self.most_steps = math.inf
        self.is_ending = False
        self.shared_weights: Mapping[str, Tensor] = {}
        self.reported: dict[str, Any] = {}
        self._is_paused = False
        self._weights_on_leaving: dict[str, Tensor] | None = None

        # Until a start has shown which loaders to divide, the share's size is unknown.
        self._waits_for_count = command.waits_for_count and (not command.share or bool(plan and plan.loaders))

    # The script calls these through `host`.

    def lengthen(self, loader: Any, *, data: Any = None, accumulated: int = 1, most_rounds: int | None = None) -> None:
        self._processes.require_first()
        is_of_trainer = data is not None
        if self.command.max_examples or (self.has_entered and not is_of_trainer):
            return
        examples = self._count(data if is_of_trainer else loader, may_wait=not self.has_entered)
        named = TrainingLoader(loader=loader, examples=examples, accumulated=accumulated, most_rounds=most_rounds)
        self.long_loaders.lengthen(replace(named, is_of_trainer=is_of_trainer, is_explicit=not is_of_trainer))

    def enter(self, loop: Loop) -> Iterator[Any]:
        self._processes.require_first()
        if self.has_entered:
            if not self.is_ending:
                self.leave_late()
            self.fail(second_loop())
        self._begin(loop)

        while True:
            if not self.is_ending and self.course.is_round_over():
                self._pause()
            if self.is_ending:
                return
            self.late_steps.begin_epoch()
            self.long_loaders.forget_measurement()
            fetched_at = current_instruction(loop.frame)
            try:
                yield self.course.begin_epoch()
            except GeneratorExit:
                self._notice_leaving(fetched_at)
                raise
            self._end_epoch()

    def end_step(self) -> bool:
        if self.long_epochs.ends_round and not self._is_paused:
            with with_other_workers(self.loops.last_loader):
                self.pause_now()
            if self.is_ending:
                self.long_epochs.stop()
        return self.is_ending

    def synchronize(self) -> None:
        if not self.course.trains_after_end:
            self._end_training()

    def _end_training(self) -> None:
        if self._is_paused or not self.course.advance(Event.TRAINING_ENDS):
            return
        self.long_epochs.end_epoch()
        is_round_over = self.course.is_round_over()
        if is_round_over and not self.is_ending:
            self._pause()
        self.late_steps.end_training(self.shared_weights if is_round_over else None)

    def leave(self) -> None:
        if not self.is_ending:
            self.pause_after_loop()
        with self.own_model.paused():
            self.load_shared_weights()

    def report(self, metrics: dict[str, Any]) -> None:
        self.reported |= metrics

    def needed_length(self, length: int) -> int:
        extension = self.command.extension
        return extended_length(length, *extension) if extension else length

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
        with self.own_model.paused():
            self.tensors.load(self._weights_on_leaving)
        self.leave()

    def load_shared_weights(self) -> None:
        self.tensors.load(self.shared_weights)
        self.own_model.note_shared_weights()

    def pause_after_loop(self) -> None:
        self.course.advance(Event.LOOP_ENDS)
        self._pause()

    def pause_now(self) -> None:
        self._is_paused = True
        try:
            with self.own_model.paused(), torch.inference_mode(False):  # the script may be in its validation
                next(self.requests)
        except BaseException as error:  # the script must not catch it
            self.fail(error)
        self._is_paused = False

    def answer(self, content: object) -> None:
        self._processes.require_first()
        if self._forking:
            self._forking.give_up()
            self._channel.send("saved", self.files.saved)
        self._send_loaded_files()
        self._channel.answer(content)

    def send_settings(self, batch_size: int) -> None:
        """Tell the engine what it has trained with. A batch size of 0 is unknown."""
        settings = self._optimizers.values | ({BATCH_SIZE: [batch_size]} if batch_size else {})
        modules: dict[str, Any] = {name: sys.modules.get(module) for module, name in LIBRARIES.items()}
        versions = {name: str(module.__version__) for name, module in modules.items() if hasattr(module, "__version__")}
        self._channel.send("settings", (settings, versions))

    def receive(self) -> tuple[str, Any]:
        """Return the engine's next request, or exit. A `finally` of the script doesn't run, because it may save."""
        with suppress(EOFError, OSError):
            request, arguments = self._channel.receive()
            if request != "exit":
                return request, arguments
        run_exit_handlers()
        exit_with_children()

    def fail(self, error: BaseException) -> NoReturn:
        if isinstance(error, LookupError | ValueError):
            for finding in self.values.data_warnings():
                error.add_note(str(finding))
        if isinstance(error, IndexError) and self.values.has_unknown_names and "Target" in str(error):  # of a loss
            traceback.print_exception(error)
            error = OperatorError(UNKNOWN_NAMES).without_data()
        if isinstance(error, IndexError | RuntimeError | ValueError):
            self._explain_other_lengths(error)
        run_exit_handlers()
        with suppress(OSError):
            self._send_loaded_files()
            self._channel.send_news()
            self._channel.send("error", describe_error(error))
        exit_with_children()

    def _take_share(self) -> Share:
        """Return the site's share. In a simulation, this is where the start of a further client begins."""
        if self._forking and (fork := self._forking.leave_copy()):
            self.command, link = fork
            self.use = self.command.use or LoopUse()
            self.long_loaders.pace = self.command.pace
            self.files.hide(self.command.hidden_files, until=self.at_loop)
            self._channel.connect(link)
            self._processes.begin_here()
            self.progress.begin_here()
            self.receive()  # the request to start
        assert self.command.share is not None
        return self.command.share

    def _send_loaded_files(self) -> None:
        if files := self._loaded.take_news():
            self._channel.send("files", [*files.items()])

    def _explain_other_lengths(self, error: BaseException) -> None:
        if self.command.left_out:
            error.add_note("This site has left out a few rows: let the loop take their number from its data.")
        if self.long_epochs.has_repeated:
            error.add_note("auto repeats a site's data, so take an epoch's size from len(loader), not len(dataset).")
        if self.batches.has_filled:
            error.add_note("A short last batch was filled up, so an epoch has had more examples than its data set.")

    def _lengthen_known(self, loader: Any) -> None:
        """Take the loader whose length is read where an earlier start has read that of its training loader."""
        if not self.command.max_examples:
            examples = self._count(loader, may_wait=self.command.length_places.are_common)
            self.long_loaders.lengthen(TrainingLoader(loader=loader, examples=examples))

    def _count(self, data: Any, *, may_wait: bool) -> int:
        """Return the number of examples. In a new run, first wait until all sites have counted theirs."""
        with self.long_loaders.unchanged():
            examples = count_examples(data)
        if self._waits_for_count and may_wait:
            self._waits_for_count = False
            self.answer(("count", (examples,)))
            self.long_loaders.pace = pace_from(self.receive()[1]["pace"])
        return examples

    def _begin(self, loop: Loop) -> None:
        self.has_entered = True
        self.values.complete()
        self.at_loop.close()
        self.arguments.require(self.command.expected)
        self.arguments.require_overrides(self.command.overrides, self.findings)
        self.loop = loop
        self.loop_place = next(map(place_of, script_frames()), "")
        self._calls_synchronize |= loop.synchronizes
        self.model = as_module(loop.model)
        refuse_sharding(self.model, (*loop.keep, *Variables(loop.frame).training_objects().values()))
        look_for_second_loop([*script_frames()], self.findings, is_trainer=loop.frame is None)
        self.numberings.look_at_loop()
        self.tensors = ModelTensors(self.model)
        self.numbers = _as_sequence(loop.numbers)
        self.late_steps = LateSteps(self.tensors, self.progress, self.own_model)
        self.progress.on_step = self._note_step
        self.progress.sums_losses = loop.sums_losses

    def _pause(self) -> None:
        self.long_epochs.end_epoch()
        self.pause_now()

    def _end_loader(self) -> None:
        if not self._calls_synchronize:
            self.synchronize()

    def _note_step(self, optimizer: Optimizer) -> None:
        self.tensors.modes.note_step(optimizer)
        self._optimizers.note_step(optimizer)
        if self.progress.steps > self.most_steps and not self.is_ending:
            self.fail(OperatorError(Why.ENDLESS_ROUND()).without_data())
        if self.loop.frame is None:  # a trainer says itself when it has trained
            return

        self.own_model.note_step()
        self.schedule.note_step(optimizer)
        is_late = self.course.position is Position.AFTER_TRAINING and not self._is_paused
        if not is_late or self.late_steps.hold(optimizer):
            return

        self.findings.add(warning(Warn.TRAINS_AFTER_ROUND, self.own_model.last_step))
        self.course.trains_after_end = True

    def _end_epoch(self) -> None:
        ends_round = self.course.position is Position.TRAINING and not self.course.epochs_left
        if ends_round and not self.course.trains_after_end:
            self.own_model.warn_of_validation()
        self.long_epochs.end_epoch()
        self.loops.end_epoch()
        self.long_epochs.forget_loop()
        self.course.advance(Event.EPOCH_ENDS)

    def _notice_leaving(self, fetched_at: int) -> None:
        if self.loop.frame is None:  # a trainer calls `leave` itself
            return
        if is_leaving_loop(fetched_at, self.loop.frame):
            self.leave()
            return
        # An exception must propagate. If the script catches it, it may load another model next.
        self.course.advance(Event.EPOCH_ENDS)
        with suppress(Exception), self.own_model.paused():
            self._weights_on_leaving = self.tensors.copy()

    def _add(self, summand: Summand) -> Integers:
        numbers = torch.from_numpy(summand.numbers)
        self.answer(("sum", (summand.subject, summand.line, numbers, summand.contents, summand.rows())))
        return self.receive()[1]["total"].numpy()


def _as_sequence(numbers: Any) -> Sequence[Any]:
    if isinstance(numbers, int):
        raise OperatorError(f"murmur.epochs needs what the loop runs over: write range({numbers})")
    sequence = numbers if isinstance(numbers, range) else list(islice(numbers, MAX_NUMBERS))
    if not sequence:
        raise OperatorError("the script's loop has no epochs. If it has resumed from a checkpoint, move that file away")
    return sequence
