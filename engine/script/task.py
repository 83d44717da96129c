"""A training script as a task."""

import os
from collections.abc import Mapping, Sequence
from contextlib import closing
from copy import copy
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import numpy as np
from torch import nn

from murmur.protocol.arguments import is_key
from murmur.protocol.data_names import Numbering
from murmur.protocol.errors import ValuesMissing
from murmur.protocol.evaluation.predictions import Predictions
from murmur.protocol.metrics import Totals
from murmur.protocol.open_metrics import LOCAL_PREFIX, OPEN_METRICS
from murmur.protocol.partitions import RANDOM, Partitioning
from murmur.protocol.recipes.model_use import ModelUse
from murmur.protocol.recipes.own_settings import extended_length, fit_loop
from murmur.protocol.recipes.pace import Pace
from murmur.protocol.recipes.profile import OwnLoop
from murmur.protocol.recipes.training import Train
from murmur.protocol.row_hashes import Rows
from murmur.protocol.row_sketch import RowSketch
from murmur.protocol.system.memory import own_peak_bytes_of, peak_bytes_of
from murmur.protocol.task_references import ARGS_OPTION, COPIES_OPTION, FOLDER_OPTION
from murmur.protocol.tensors import Layout

from ..shared.name_table import Integers
from ..shared.summands import NO_HISTORY, History, Summand
from ..task.check_result import CheckResult
from ..task.job import LeftOut, Result
from ..task.kind import GpuMemory, ScriptMemory
from ..task.script_arguments import command_words, declarations_of
from ..task_share import Share
from ..training.custom_loop import TrainContext
from .link import MAX_NUMBERS, AtCount, AtLoop, Command, rows_as_message, rows_from
from .metrics import metric_name
from .process import start_script
from .rounds import Rounds
from .shared_start import SharedStart
from .source import ANY_NAME, read_script
from .trial import try_loop
from .weights import sent_tensors, weights_from


class Script:
    """A training script that calls `murmur.epochs` or `murmur.join`, as the task of one site.

    The script starts in its own process when its model or its data is first needed, and pauses between rounds.
    """

    __slots__ = ("__weakref__", "_rounds")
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
        declarations = declarations_of(str(path))
        of_run = options.get(ARGS_OPTION, {})
        words = command_words(options | {"args": args}, declarations)
        overrides = {name: value for name, value in of_run.items() if is_key(declarations.flag_for(name, words))}
        command = Command(
            file=path,
            arguments=tuple(words),
            expected={name: value for name, value in of_run.items() if name in declarations.by_name.keys() - overrides},
            overrides=overrides,
            folder=Path(options[FOLDER_OPTION]).resolve() if FOLDER_OPTION in options else None,
            copies={**options.get(COPIES_OPTION, {})},
        )
        self._rounds = Rounds(command, read_script(path))

    def __getstate__(self) -> tuple[Any, ...]:
        return self._rounds.command, self._rounds.source

    def __setstate__(self, state: tuple[Any, ...]) -> None:
        self._rounds = Rounds(*state)

    # The members of a task

    def model(self) -> nn.Module:
        """Return the weights with which the script reaches its loop, without a frozen base that stays at the site."""
        return self.model_for(None)

    def data(self, split: str) -> Any:
        """Return a stand-in for a split, because the script loads its data itself."""
        if split == "train":
            return _TrainingExamples(self._rounds)
        loop = self._rounds.loop
        measures = loop.measures or self._rounds.source.reported_names
        return range(loop.test_examples or loop.examples) if split == "test" and measures else None

    def train(self, context: TrainContext) -> None:
        context.findings.add(*self._rounds.source.warnings)
        self._try_loop_for_metrics()
        self._rounds.train(context)

    def evaluate(self, context: TrainContext) -> Totals:
        """Measure the shared model. Without a function for that, add what the script reported of its last epoch."""
        self._try_loop_for_metrics()
        return self._rounds.evaluate(context)

    def metric_names(self) -> tuple[str, ...]:
        self._try_loop_for_metrics()
        process = self._rounds.started()
        measured = process.ask("metric_names") if process.loop.measures else ()
        reported = () if process.loop.has_evaluate else self._rounds.source.reported_names
        local = (OPEN_METRICS if name == ANY_NAME else LOCAL_PREFIX + metric_name(name) for name in reported)
        return (*measured, *dict.fromkeys(local))

    # For the code that runs scripts

    def model_for(self, version: Layout | None, *, with_base: bool = False) -> nn.Module:
        """Return the same, divided into sent tensors and a base as this version is, or else as a new run would."""
        if self._rounds.started().has_loaded_weights:
            self.close()
        if version is None and self._rounds.started().ask("lacks_problem_type"):
            try_loop(self._rounds)
        sent = [spec.name for spec in version.tensors] if version else None
        return weights_from(*self._rounds.started().ask("parts", sent=sent, with_base=with_base))

    def with_options(self, options: Mapping[str, Any]) -> Script:
        """Return the same site's script with further options, such as a run's arguments."""
        command = self._rounds.command
        folder = {FOLDER_OPTION: command.folder} if command.folder else {}
        return Script(command.file, command.arguments, **folder, **options)

    def fit_run(self, rounds: int | None, epochs: int | None) -> tuple[int | None, int]:
        """Return a run's rounds, and the epochs of each, as `fit_loop` does."""
        return fit_loop(self.loop(), rounds, epochs)

    def loop(self) -> OwnLoop:
        loop = self._rounds.loop
        length = loop.length if loop.length < MAX_NUMBERS else None
        return OwnLoop.model_validate({"length": length, "unit": loop.unit, **loop.traits})

    def describe_use(self) -> tuple[ModelUse | None, str]:
        """Return how the script calls its model, and the code that builds that, as far as they are known."""
        self._try_loop_for_metrics()
        use, code = self._rounds.started().ask("describe_use")
        return ModelUse.model_validate_json(use) if use else None, code

    def length(self) -> tuple[int, str]:
        """Return how many epochs or steps the script has, and which of the two."""
        loop = self._rounds.loop
        return loop.length, loop.unit

    def warnings(self, settings: Train | None = None) -> list[CheckResult]:
        """Return what a user may not expect of the script. `settings` has no effect."""
        return [*self._rounds.source.warnings, *self._rounds.started().findings]

    def is_at_loop(self) -> bool:
        process = self._rounds.process
        return process is not None and process.is_paused and isinstance(process.state, AtLoop)

    def loaded_files(self) -> tuple[Path, ...]:
        """Return the modules and settings files that its newest start has loaded from its project."""
        folder = self._rounds.command.file.parent
        return tuple(Path(os.path.normpath(folder / name)) for name in self._rounds.seen.files)

    def with_observations(self, result: Result) -> Result:
        """Add what its newest start has parsed, loaded and trained with to a job's result."""
        return replace(result, arguments=self._rounds.parsed_arguments, **asdict(self._rounds.seen))

    def continue_for(self, rounds: int, per_round: int) -> None:
        """Let a run that has begun have more epochs than the script. A trainer must know that when it starts."""
        process = self._rounds.process
        length = process.state.length if process and isinstance(process.state, AtLoop) else None
        if process and length and extended_length(length, rounds, per_round) > length:
            is_planned = process.command.extension == (rounds, per_round)
            if not is_planned:
                self.close()
        self._change(extension=(rounds, per_round))

    def take_share(self, place: int, sites: int, partitioning: Partitioning = RANDOM) -> None:
        self._change(share=Share(place, sites, partitioning))

    def share_of_test(self) -> Share | None:
        """Return its share if all shares have the same test data."""
        share = self._rounds.command.share
        return share if share and self._rounds.started().ask("has_whole_test") else None

    def for_baseline(self, *, is_whole: bool = False) -> Script:
        """Return a copy that trains as the script is written, and replaces none of its files.

        With `is_whole`, it has all the data instead of its share.
        """
        script = copy(self)
        script._change(is_rehearsal=True, pace=None, extension=None, shows_output=False)
        if is_whole:
            script._change(share=None, shared_start=None)
        return script

    def share_start(self, start: SharedStart) -> None:
        """Let the script load its data only once for all the shares that have this object."""
        self._change(shared_start=start)

    def leave_out(self, left_out: LeftOut) -> None:
        self._change(left_out=dict(left_out))

    def use_cache_folder(self, folder: Path) -> None:
        self._change(cache=folder)

    def show_output(self) -> None:
        self._change(shows_output=True)

    def serve_rank(self, *, gpu: int | None, code: str) -> None:
        """Give the script a rank's GPU, and only start it while its files have the hash that the rank reports."""
        self._change(gpu=gpu, code=code)

    def end_if_idle(self) -> None:
        self._rounds.end_if_idle()

    def peak_bytes(self) -> int:
        """Return the most memory that the script's current start has taken; 0 if it has none."""
        process = self._rounds.process
        return peak_bytes_of(process.pid) if process else 0

    def memory(self) -> ScriptMemory | None:
        """Return what a further start would need, judging by the current one; None if that is not at its loop."""
        if not self.is_at_loop():
            return None
        process = self._rounds.started()
        gpu = process.ask("gpu_memory")
        return ScriptMemory(own_peak_bytes_of(process.pid), GpuMemory(*gpu) if gpu else None)

    def watch_memory(self) -> None:
        self._change(watches_memory=True)

    def limit_examples(self, examples: int) -> None:
        """End each pass over a loader after this many examples, for a short check."""
        self._change(max_examples=examples, is_rehearsal=True)

    def rehearse(self, is_rehearsal: bool = True) -> None:
        """Keep the script from replacing its checkpoints and scalers, and from running the code after its loop."""
        command = self._rounds.command
        if is_rehearsal != command.is_rehearsal and not command.max_examples:
            self.close()
            self._change(is_rehearsal=is_rehearsal)

    def compare_weights(self, compares: bool) -> None:
        """Let the script draw its first weights as other sites do, or again as it is written."""
        process = self._rounds.process
        if process is not None and compares != process.command.compares_weights:
            may_train = isinstance(process.state, AtLoop) and not process.state.has_other_draws
            if compares or not may_train:
                self.close()
        self._change(compares_weights=compares)

    def prepare(self, *, min_people: int, waits_for_count: bool, columns: str = "") -> int:
        """Start for a run's preparation, and return the number of training examples.

        Args:
            min_people: The site's smallest group, if the run can compute missing values; otherwise 0.
            waits_for_count: Whether the sites have yet to count.
            columns: As in `History`.

        Raises:
            ValuesMissing: The script needs a shared value. It waits for that, if it has a `min_people`.
        """
        history = History(columns)
        state = self._rounds.started(min_people=min_people, waits_for_count=waits_for_count, history=history).state
        if isinstance(state, Summand):
            raise ValuesMissing(f"the script needs a shared value in line {state.line}")
        return state.examples

    def use_pace(self, pace: Pace | None) -> None:
        """Give the script's epochs their length. It starts again if it has planned its training for another."""
        process = self._rounds.process
        if process is not None and process.is_paused and not process.use_pace(pace):
            self.close()
        self._change(pace=pace)

    def end(self, context: TrainContext) -> None:
        """Run the code after the loop, with the final model."""
        self._rounds.end(context)

    def predict(self, model: nn.Module) -> Predictions:
        """Return the predictions of these weights for the script's test data."""
        if self._rounds.loop.measures:
            try_loop(self._rounds)
        kind, predicted, actual = self._rounds.started().ask("predict", weights=sent_tensors(model))
        return Predictions(kind, predicted.numpy(), actual.numpy(), people=np.arange(len(actual)))

    def hash_rows(self, split: str, key: str, expected: Rows | None = None) -> Rows:
        known = None if expected is None else rows_as_message(expected)
        return rows_from(self._rounds.started().ask("hash_rows", split=split, key=key, expected=known))

    def held_out_splits(self) -> list[str]:
        return [] if self._rounds.loop.is_idle else self._rounds.started().ask("held_out_splits")

    def sketch_rows(self) -> RowSketch:
        """Return the sketch of the training rows. Murmur itself uses `hash_rows`."""
        return RowSketch.of_hashes(self.hash_rows("train", key=""))

    def export_onnx(self, model: nn.Module, to: Path, facts: dict[str, str]) -> dict[str, Any]:
        """Write the script's model with these weights as ONNX, and return the figures of `OnnxFile`."""
        with closing(self):  # the export moves its model to the CPU
            return self._rounds.started().ask("export", weights=sent_tensors(model), to=str(to.resolve()), facts=facts)

    def close(self) -> None:
        """End the script. It starts again when it is needed."""
        self._rounds.close()

    # The members of a `Sharer`

    def shared_values(self) -> str:
        return self._rounds.loop.values

    def use_values(self, values: str | None) -> bool:
        process = self._rounds.process
        if process is None or values is None:
            had_others = self._rounds.command.values not in (None, values)
        else:
            had_others = process.values != values
        if had_others:
            self.close()
        self._change(values=values)
        return had_others

    def next_summand(
        self, given: str, totals: Sequence[Integers], min_people: int, history: History = NO_HISTORY
    ) -> Summand:
        process = self._rounds.process
        if process is None or not process.can_continue(given, totals, min_people, history):
            self.close()
            command = replace(self._rounds.command, values=given, min_people=min_people, history=history)
            process = self._rounds.process = start_script(command, self._rounds.source, self._rounds.seen)

        while isinstance(process.state, Summand) and len(process.totals) < len(totals):
            process.give_total(totals[len(process.totals)])
        if isinstance(process.state, AtCount):  # it has all values, but only says so at its loop
            process.use_pace(None)
        if isinstance(process.state, Summand):
            return process.state
        return Summand.of_result(process.loop.values, process.ask("summed_columns"))

    def _try_loop_for_metrics(self) -> None:
        loop = self._rounds.loop
        if loop.measures and not loop.has_evaluate and not loop.is_idle:
            try_loop(self._rounds)

    def _change(self, **settings: Any) -> None:
        self._rounds.command = replace(self._rounds.command, **settings)


class _TrainingExamples:
    """A script's training data as the engine sees it: its size, its names, and examples for comparing two starts."""

    __slots__ = ("_length", "_start", "classes", "columns", "numberings")

    def __init__(self, rounds: Rounds) -> None:
        loop = rounds.loop
        self._start = rounds.started
        self._length = loop.examples
        self.classes = loop.classes
        self.columns = loop.columns
        self.numberings = tuple(map(Numbering.model_validate_json, loop.numberings))

    def __len__(self) -> int:
        return self._length

    def __getitem__(self, row: int) -> Any:
        return self._start().ask("example", row=range(self._length)[row])
