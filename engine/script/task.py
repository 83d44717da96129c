"""A training script as a task."""

from __future__ import annotations

import shlex
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from torch import nn

from murmur.protocol.data_names import NameKind
from murmur.protocol.errors import OperatorError
from murmur.protocol.metrics import Totals
from murmur.protocol.recipes.own_settings import fit_loop
from murmur.protocol.recipes.profile import OwnLoop
from murmur.protocol.recipes.training import Train

from ..compute.devices import current_device
from ..compute.randomness import seeded
from ..data.names import Names, name_lists
from ..data.sources import is_map_style
from ..task.check_result import CheckResult
from ..task.error_text import headline
from ..task_share import Share
from ..training.custom_loop import TrainContext
from .execution import MAX_NUMBERS, Command, Execution
from .metrics import LOCAL_PREFIX, metric_name
from .rounds import Rounds
from .sharing import NOT_DIVIDED
from .source import ANY_NAME, read_script
from .torchrun import VARIABLES
from .training_data import count_examples, first_dataset, is_tokens
from .weights import weights_of

MAX_STARTS = 4  # one may lack torchrun's variables, and two may have no plan or that of an older script
MAX_TAKEN_FOLDERS = 100  # in each second, one of the sites on a machine gets a new name
TRIAL_EXAMPLES = 256  # of each loader, in the epoch that shows the names of metrics
SET_UP_SEED = 0  # the same at all sites, so that they split and divide the data alike

_working_commands: dict[tuple[Path, tuple[str, ...]], Command] = {}  # so that other clients start a script only once
_abandoned: list[Execution] = []  # of tasks that no longer exist. The garbage collector must not wait for a thread.


class Script:
    """A training script that calls `murmur.epochs` or `murmur.join`, as the task of one site.

    The script starts when its model or its data is first needed, and pauses between rounds.
    """

    __slots__ = ("__weakref__", "_command", "_is_divided", "_reported_names", "_rounds", "_run", "_slot")
    runs_script = True

    def __init__(self, file: Path | str, /, args: str | Sequence[object] = (), **options: Any) -> None:
        """Name the script and its command line.

        Args:
            args: Its arguments, as a list or as one string.
            options: Further arguments. `data="a.csv"` becomes `--data a.csv`, and `amp=True` becomes `--amp`.

        Raises:
            OperatorError: The file is missing, or calls neither function.
        """
        path = Path(file).expanduser().resolve()
        arguments = shlex.split(args) if isinstance(args, str) else [*map(str, args)]
        self._reported_names = read_script(path)
        self._command = Command(file=path, arguments=(*arguments, *_flags(options)))
        self._reset()

    def _reset(self) -> None:
        self._rounds: Rounds | None = None
        self._run = ""
        self._is_divided = True
        self._slot: list[Execution] = []  # the running script, if any
        weakref.finalize(self, _abandoned.extend, self._slot)

    def __getstate__(self) -> tuple[Any, ...]:
        return self._command, self._reported_names

    def __setstate__(self, state: tuple[Any, ...]) -> None:
        self._command, self._reported_names = state
        self._reset()

    # The members of a task

    def model(self) -> nn.Module:
        """Return the weights with which the script reaches its loop."""
        if self._rounds is not None and self._rounds.has_loaded_weights:
            self.close()
        return weights_of(self._started().execution.model)

    def data(self, split: str) -> Any:
        """Return a stand-in for a split, because the script loads its data itself."""
        execution = self._started().execution
        examples = count_examples(execution.loop.data)
        if split == "train":
            return _TrainingExamples(examples, self._example, first_dataset(execution.loop.data))
        measures = execution.loop.evaluate is not None or self._reported_names
        return range(examples) if split == "test" and measures else None

    def train(self, context: TrainContext) -> None:
        self._enter_run(context.run)
        rounds = self._started()
        if not rounds.can_train(context):
            self.close()
            rounds = self._started()
        if context.kept.round == 0:  # the site's first round
            context.findings.add(*self.warnings())
        rounds.train(context, is_check=self._command.max_examples > 0)

    def evaluate(self, context: TrainContext) -> Totals:
        """Measure the shared model. Without a function for that, return what the script reported in the last round."""
        self._enter_run(context.run)
        rounds = self._rounds or self._started()  # a script that has ended still has its reports
        if rounds.execution.loop.evaluate is None:
            return rounds.local_metrics(context.round - 1)
        return self._started().evaluate(context)

    def metric_names(self) -> tuple[str, ...]:
        execution = self._started().execution
        if execution.loop.evaluate is None:
            names = self._try_reports() if ANY_NAME in self._reported_names else self._reported_names
            return tuple(LOCAL_PREFIX + metric_name(name) for name in names)
        with seeded(seed=0, device=current_device()):
            return tuple(map(metric_name, execution.measure()))

    # For the code that runs scripts

    def fit_run(self, rounds: int | None, epochs: int | None) -> tuple[int | None, int]:
        """Return a run's rounds, and the epochs of each, as `fit_loop` does."""
        return fit_loop(self.loop(), rounds, epochs)

    def loop(self) -> OwnLoop:
        length, unit = self.length()
        return OwnLoop.model_validate({"length": length if length < MAX_NUMBERS else None, "unit": unit})

    def length(self) -> tuple[int, str]:
        """Return how many epochs or steps the script has, and which of the two."""
        execution = self._started().execution
        return len(execution.numbers), execution.loop.unit

    def warnings(self, settings: Train | None = None) -> list[CheckResult]:
        """Return what a user may not expect of the script. `settings` has no effect."""
        findings = [*self._started().warnings()]
        return findings if self._is_divided else [NOT_DIVIDED, *findings]

    def take_share(self, place: int, sites: int) -> None:
        self._command = replace(self._command, share=Share(place, sites))

    def show_output(self) -> None:
        self._command = replace(self._command, shows_output=True)

    def limit_examples(self, examples: int) -> None:
        """End each pass over a loader after this many examples, for a short check."""
        self._command = replace(self._command, max_examples=examples)

    def close(self) -> None:
        """End the script. It starts again when it is needed."""
        self._rounds = None
        while self._slot:
            self._slot.pop().close()

    def _try_reports(self) -> tuple[str, ...]:
        """Return the names that the script reports in a short first epoch, and those in its source. Then end it."""
        usual_command = self._command
        self.close()
        self.limit_examples(TRIAL_EXAMPLES)
        try:
            execution = self._started().execution
            # If this fails, a round reports the error, or warns of the metrics that the recipe lacks.
            with suppress(Exception), seeded(seed=0, device=current_device()):
                execution.train(iter(execution.numbers[:1]), then=lambda: None)
        finally:
            self.close()
            self._command = usual_command
        names = dict.fromkeys((*self._reported_names, *execution.reported))
        return tuple(name for name in names if name != ANY_NAME)

    def _enter_run(self, run: str) -> None:
        """End a script that has worked for another run. An agent may take turns between two."""
        if run != self._run and self._rounds is not None and self._rounds.has_loaded_weights:
            self.close()
        self._run = run

    def _started(self) -> Rounds:
        if self._rounds is None or not self._rounds.execution.is_paused:
            self.close()
            while _abandoned:
                _abandoned.pop().close()

            execution = self._start()
            self._slot.append(execution)
            if execution.sharing is not None:
                self._is_divided = execution.sharing.divide_rest(execution.loop)
            self._rounds = Rounds(execution)
        return self._rounds

    def _start(self) -> Execution:
        """Start the script, and again if that shows that it needs torchrun's variables, or which loaders to divide."""
        key = (self._command.file, self._command.arguments)
        known = _working_commands.get(key, self._command)
        command = replace(self._command, as_torchrun=known.as_torchrun, plan=known.plan)

        for _ in range(MAX_STARTS):
            try:
                execution = _start_in_new_folder(command)
            except OperatorError as error:
                if command.as_torchrun or not _lacks_torchrun_variable(error.__cause__):
                    raise
                command = replace(command, as_torchrun=True)
                continue

            plan = execution.sharing.plan_for(execution.loop) if execution.sharing else command.plan
            if plan == command.plan:
                _working_commands[key] = command
                return execution
            execution.close()
            command = replace(command, plan=plan)

        raise OperatorError("the script has other training data each time, so Murmur can't divide it: seed its split")

    def _example(self, row: int) -> Any:
        execution = self._started().execution
        dataset = first_dataset(execution.loop.data)
        if is_tokens(dataset):
            return dataset.flatten()[row]
        is_readable = is_map_style(dataset) and not hasattr(dataset, "iloc")  # a table's index selects columns
        return execution.call(lambda: dataset[row]) if is_readable else row


class _TrainingExamples:
    """A script's training data as the engine sees it: its size, its names, and examples for comparing two starts."""

    __slots__ = ("_length", "_read", "classes", "columns")

    def __init__(self, length: int, read: Callable[[int], Any], dataset: Any) -> None:
        self._length = length
        self._read = read
        self.classes = _names_of(dataset, "classes")
        self.columns = _names_of(dataset, "columns")

    def __len__(self) -> int:
        return self._length

    def __getitem__(self, row: int) -> Any:
        return self._read(row)


def _names_of(dataset: Any, kind: NameKind) -> Names:
    return max(name_lists(dataset, kind), key=len, default=())


def _flags(options: dict[str, Any]) -> Iterator[str]:
    for name, value in options.items():
        if value is False:
            continue
        yield f"--{name}"
        if isinstance(value, list | tuple):
            yield from map(str, value)
        elif value is not True:
            yield str(value)


def _start_in_new_folder(command: Command) -> Execution:
    """Start a script. If it names a folder after the time, and another start has just created that, wait and retry."""
    taken = set[str]()
    while True:
        try:
            with seeded(SET_UP_SEED, current_device()):
                return Execution(command)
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


def _lacks_torchrun_variable(error: BaseException | None) -> bool:
    return isinstance(error, KeyError) and any(name in VARIABLES for name in error.args)
