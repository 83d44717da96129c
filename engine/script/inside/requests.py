"""Answers the engine's requests. A method that needs the script to run yields, and continues when it pauses."""

import inspect
import re
import warnings
from collections.abc import Generator, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import asdict
from functools import partial
from pathlib import Path
from time import monotonic
from types import FrameType
from typing import Any

import torch
from torch import Tensor, nn

from murmur.privacy.dp.accounting import PrivacyEvent
from murmur.protocol.errors import OperatorError
from murmur.protocol.messages import ZERO_RATE
from murmur.protocol.metrics import Totals
from murmur.protocol.reasons import Why
from murmur.protocol.recipes.own_settings import extended_length, require_enough_epochs
from murmur.protocol.recipes.pace import Loader
from murmur.protocol.script_warnings import Warn
from murmur.protocol.tensors import read_layout

from ...compute.randomness import seeded
from ...data.names import name_lists
from ...local.choose import rule_for
from ...local.drift import drift_totals
from ...local.outputs import write_trained
from ...local.passes import count_batches_once
from ...local.rule import LocalOutcome, LocalRule
from ...local.shared_statistics import layers_to_freeze, widen_variances
from ...model.onnx import export_module
from ...model.tensor_file import TensorFile
from ...parallel.gather import gather
from ...task.check_result import CheckResult, warning
from ...task.job import Job
from ...training.kept import Kept, fill_state, kept_state, storable
from ...training.own_randomness import own_randomness
from ..link import AtLoop, LengthPlaces, LoopUse, Trained, pace_from, rows_as_message, rows_from
from ..metrics import metric_name, totals_of
from .course import Position
from .dividing import NOT_DIVIDED
from .execution import Execution
from .first_model import ModelDescription
from .frozen_norms import holding_in_evaluation
from .held_out import HeldOutData
from .long_loaders import has_opacus
from .loop_state import LoopState
from .loop_trial import STEPS, LoopTrial
from .model_use import describe_use
from .own_loaders import has_batches
from .own_steps import applying
from .private_training import PrivateTraining
from .repeated_means import RepeatedMeans, may_be_of_training
from .script_rows import ScriptRows
from .short_steps import ShortSteps
from .training_data import (
    batch_size_of,
    count_batches,
    count_examples,
    dataset_of,
    example_at,
    first_dataset,
    known_batch_size,
    parts_of,
)

type Running[T] = Generator[None, None, T]
Turn = tuple[dict[str, Any], int]  # a job as JSON, and its seed for this process
Tensors = dict[str, Tensor]

MOST_STEPS_PER_BATCH = 20  # a script may have several optimizers, or several loops in an epoch
HARMLESS_STEPS = 10_000  # of an epoch, which a script may fix whatever the size of its data


class Requests:
    """What the engine can ask of a script that has reached its loop."""

    _model: ModelDescription
    _state: LoopState
    _rows: ScriptRows
    _test: HeldOutData
    _short_steps: ShortSteps
    _means: RepeatedMeans

    def __init__(self, script: Execution, words: frozenset[str]) -> None:
        self._script = script
        self._words = words
        self._examples = 0
        self._batches = 0
        self._private: PrivateTraining | None = None
        self._has_read_length = False
        self._has_wrong_length = False
        self._has_trained = False
        self._has_restored = False
        self._has_ended = False  # whether an earlier start has run the code after the loop

    def serve(self) -> Iterator[Any]:
        script = self._script
        script.answer(("loop", self._describe()))
        while True:
            request, arguments = script.receive()
            result = getattr(self, request)(**arguments)
            script.answer((yield from result) if inspect.isgenerator(result) else result)

    def parts(self, sent: list[str] | None, with_base: bool) -> tuple[list[Any], dict[str, Any]]:
        self._model.library.set_problem_type(self._script.use.problem_type)
        with self._fixed_seed():
            return self._model.of_version(sent, with_base=with_base)

    def lacks_problem_type(self) -> bool:
        with self._fixed_seed():
            return self._model.library.lacks_problem_type(first_dataset(self._script.loop.data))

    def try_loop(self) -> Running[tuple[Any, ...]]:
        """Run the first steps, and return what they show. This start can't train afterwards."""
        script = self._script
        script.files.are_replaced = False
        with self._fixed_seed():
            with script.long_loaders.unchanged():
                trial = LoopTrial(script, self._test.first_batch())
            trial.begin()
            script.course.begin_round(script.numbers[: 1 if script.loop.unit == "epoch" else STEPS])
            yield
        return tuple(trial.result()._replace(problem_type=self._model.library.problem_type))

    def take_use(self, use: tuple[Any, ...]) -> None:
        self._script.use = LoopUse(*use)

    def example(self, row: int) -> Any:
        return example_at(self._script.loop.data, row)

    def hash_rows(self, split: str, key: str, expected: tuple[int, Tensor] | None) -> tuple[int, Tensor]:
        return rows_as_message(self._rows.rows(split, key, None if expected is None else rows_from(expected)))

    def held_out_splits(self) -> list[str]:
        return self._rows.splits()

    def gpu_memory(self) -> tuple[int, ...] | None:
        """Return a `GpuMemory`, or None if the script has used no GPU."""
        return (torch.cuda.max_memory_reserved(), *torch.cuda.mem_get_info()) if torch.cuda.is_initialized() else None

    def summed_columns(self) -> str:
        return str(self._script.values.columns)

    def metric_names(self) -> list[str]:
        with self._fixed_seed(), self._evaluating():
            return [*map(metric_name, self._metrics())]

    def describe_use(self) -> tuple[str, str]:
        """Return the script's `ModelUse` as JSON and the code that builds its model, each "" if it is unknown."""
        script = self._script
        with self._fixed_seed(), script.own_model.paused(), self._evaluating():
            with suppress(Exception), warnings.catch_warnings(action="ignore"):  # a card can do without
                if self._test.has_whole_model and (described := describe_use(script, self._test)):
                    use, code = described
                    return use.model_dump_json(), code
            return "", ""

    def use_pace(self, pace: tuple[Any, ...] | None) -> bool:
        """Return whether the script can follow this pace. If not, it has read another length from its loader."""
        has_same_length = self._script.long_loaders.use_pace(pace_from(pace))
        if self._has_wrong_length:
            return pace is None
        return has_same_length or not (self._has_read_length or self._has_trained)

    def load(self, turn: Turn, restores: bool, state: Any) -> Running[tuple[bool, Totals]]:
        """Finish the last epoch with a new version. Return whether the script has left its loop, and its reports.

        It `restores` if another start has done the site's last training: from `state`, or else from the job's file.
        """
        script = self._script
        job = Job.from_json(turn[0])
        script.shared_weights = _weights_of(job)
        script.tensors.follow(script.shared_weights)
        script.batches.follow(job)
        script.most_steps = self._most_steps(job)
        if self._private and job.secret:
            self._private.renew_generators()
        if restores:
            yield from self._restore(state or Kept(job.own).states[0])
        script.load_shared_weights()
        if self._private:
            self._private.follow_ledger([*map(PrivacyEvent.from_json, job.spent)])

        if script.course.position is Position.AFTER_TRAINING:
            steps = script.progress.steps
            with self._random_numbers(turn, "rest"), self._means.watching() if self._repeats else nullcontext():
                yield
            # A prefetcher ends its loader one batch early, which the model can do without.
            if job.kind != "train" and script.late_steps.trained > max(1, steps // 10):
                raise OperatorError(
                    f"the model lacks {script.late_steps.trained} steps that {script.own_model.last_step} has taken "
                    "after the last round: call murmur.synchronize() after the epoch's last step, and train again",
                    summary="the script trains after its last round: call murmur.synchronize() after the last step",
                )
        # Within an epoch, the sites reach their reports in different rounds, so a sum could be one site's value.
        reported = script.reported if script.loop.evaluate is None and not script.long_epochs.is_open else {}
        if self._repeats:
            reported = self._means.without_wrong_means(reported, has_kept_size=self._state.has_integer(self._examples))
        totals = totals_of(reported, self._examples)
        if script.long_loaders.pace:  # counts that change with the passes would show the sites' sizes
            means = {
                name: total / count for name, (total, count) in totals.items() if count and may_be_of_training(name)
            }
            totals |= totals_of(means, self._examples)
        return script.course.position is Position.AFTER_LOOP, totals

    def measure(self, turn: Turn) -> Totals:
        with self._random_numbers(turn, "test"), self._evaluating(_weights_of(Job.from_json(turn[0]))):
            return totals_of(self._metrics(), self._examples)

    def train(self, turn: Turn, seconds: float | None) -> Running[Trained]:
        """Run a round's epochs, and write the update and the local state."""
        script = self._script
        script.values.fitted.clear()  # to free its data
        job = Job.from_json(turn[0])
        first, numbers = self._epochs_of_round(job)
        continues_epoch = script.long_epochs.is_open and script.course.place == first
        is_out_of_time = partial(self._is_past, None if seconds is None else monotonic() + seconds)

        # A single epoch always begins, also if the rest of a missed one has taken all the time.
        may_omit_epochs = is_out_of_time if len(numbers) > 1 else lambda: False
        script.course.begin_round(() if continues_epoch else numbers, first_place=first, is_out_of_time=may_omit_epochs)
        script.course.trains_after_end = self._holds_in_any_process(script.course.trains_after_end)
        if not continues_epoch:
            script.reported = {}
        training_before = script.progress.training
        planned_batches = self._planned_batches(job)
        script.long_epochs.begin_round(job.place, is_out_of_time, continues_epoch=continues_epoch)
        script.progress.begin_round(expected_steps=len(numbers) * planned_batches)

        script.tensors.require_same_base()
        rule = rule_for(job, script.tensors.parameters(), own_steps=True)
        earlier_batches = script.progress.backward_passes
        with (
            self._random_numbers(turn, "train"),
            self._short_steps.evened_out(job.min_rows, None if "compile" in self._words else script.model),
            applying(rule),
            holding_in_evaluation(script.model, layers_to_freeze(script.model, script.tensors.all(), job)),
            self._watching_calls(),
        ):
            if numbers:
                yield
        script.course.begin_round(())
        script.tensors.require_same_base()
        self._require_filled_round(job)

        if script.course.position is Position.AFTER_LOOP and script.progress.training == training_before:
            script.findings.add(warning(Warn.NOT_TRAINED))
        else:
            script.findings.add(*self._method_warnings(job, rule, len(numbers), planned_batches))

        passes = script.long_epochs.of_round
        script.long_epochs.end_round()
        mean_loss, losses = script.progress.mean_loss()
        with script.tensors.modes.as_sent():  # it compares the weights with the version
            outcome = rule.finish(script.progress.steps)
        self._write_outputs(job, outcome, passes)
        unsent = script.tensors.unsent_buffers(read_layout(job.model).update())
        rows = (script.progress.backward_passes - earlier_batches) * self._short_steps.batch_size
        steps = script.progress.steps
        signals = drift_totals(job, script.progress.first_loss(), mean_loss)
        if steps > 0 and not script.progress.has_had_rate:
            signals[ZERO_RATE] = (1.0, 1.0)
        script.send_settings(known_batch_size(parts_of(script.loop.data)[0]))
        cost = self._private.take_cost() if self._private else None
        noise = cost.to_json() if cost else None
        return Trained(steps, mean_loss, losses, passes, outcome.effective_steps, unsent, rows, signals, noise)

    def state(self) -> dict[str, Any]:
        """Return what a new start needs in order to continue from here."""
        script = self._script
        self._state.collect(script.torchrun.training_ranks)
        is_in_epoch = script.long_epochs.is_open or script.course.position is Position.AFTER_TRAINING
        return storable(self._state.state_dict() | script.long_epochs.state_dict()) | {
            "paused_in": script.course.place if is_in_epoch else None,
            "trains_after_end": script.course.trains_after_end,
            "has_ended": self._has_ended,
            "length": script.long_loaders.length(),
            "accountants": self._private.histories() if self._private else [],
        }

    def end(self, turn: Turn) -> Running[None]:
        """Run the code after the loop."""
        script = self._script
        if self._has_ended or script.command.is_rehearsal:
            return
        script.load_shared_weights()
        script.is_ending = True
        with self._random_numbers(turn, "end"), script.long_loaders.unchanged():
            yield

    def predict(self, weights: Tensors) -> tuple[str, Tensor, Tensor]:
        with self._fixed_seed(), self._evaluating(weights):
            predictions = self._test.predict()
        return predictions.kind, torch.from_numpy(predictions.predicted), torch.from_numpy(predictions.actual)

    def export(self, weights: Tensors, to: str, facts: dict[str, str]) -> dict[str, Any]:
        self._script.tensors.follow(weights)
        self._script.tensors.load(weights)
        exported = export_module(*self._test.for_onnx(), Path(to), facts)
        return {name: value for name, value in asdict(exported).items() if name != "file"}

    def _write_outputs(self, job: Job, outcome: LocalOutcome, passes: float) -> None:
        script = self._script
        count_batches_once(script.tensors.all().items(), job, passes)
        widen_variances(script.model, script.tensors.all(), job)
        state = self.state()  # all processes that train add to it
        if script.ranks.rank == 0:
            with script.tensors.modes.as_sent():
                write_trained(script.tensors.current(), job, outcome, kept_state([state], job.round))

    def _epochs_of_round(self, job: Job) -> tuple[int, Sequence[Any]]:
        """Return the place of a round's first epoch in the script's loop, and the numbers of the round's epochs."""
        script = self._script
        per_round = job.train.epochs
        ended_epochs = job.place.ended_epochs
        if not script.command.max_examples:
            rounds = max(job.timetable.epochs_in(job.rounds), ended_epochs + 1)
            if self._has_restored:
                self._extend_loop(rounds, per_round)
            require_enough_epochs(len(self._state.numbers), script.loop.unit, rounds, per_round)
        first = ended_epochs * per_round
        return first, self._state.numbers[first : first + per_round]

    def _extend_loop(self, rounds: int, per_round: int) -> None:
        """Give a script further epochs if its run has got more rounds, and none of its arguments has raised them."""
        script = self._script
        length = len(self._state.numbers)
        needed = extended_length(length, rounds, per_round)
        if needed == length:
            return
        if script.loop.frame is None or not self._state.extend(needed):
            unit = script.loop.unit
            raise OperatorError(
                f"the further rounds need {needed} {unit}s, and the script plans its learning rate for fewer. Let it "
                f"take its {unit}s from an argument that the sites open, or start a new run from this model"
            ).without_data()
        script.numbers = self._state.numbers
        script.schedule.epochs = needed

    def _require_filled_round(self, job: Job) -> None:
        """Send no round of a run with divided epochs that has too few rows. The run then changes its rounds."""
        script = self._script
        if not job.timetable.needs_full_round(job.round) or script.command.max_examples:
            return
        if self._holds_in_any_process(not script.long_epochs.has_filled_round()):
            why = Why.EPOCH_NOT_DIVISIBLE if job.place.is_divided else Why.SCRIPT_HAS_STOPPED
            raise OperatorError(why()).without_data()

    def _is_past(self, deadline: float | None) -> bool:
        if deadline is None or self._script.loops.uneven_inputs.is_in_join:
            return False
        return self._holds_in_any_process(monotonic() >= deadline)

    def _holds_in_any_process(self, condition: bool) -> bool:
        return bool(self._script.torchrun.training_ranks.sum([condition])[0])

    def _method_warnings(self, job: Job, rule: LocalRule, epochs: int, planned_batches: int) -> Sequence[CheckResult]:
        """Return the warnings of a round in which the script has kept the run's method from its work."""
        script = self._script
        if rule.findings:
            return [*rule.findings]
        if job.method.has_controls and epochs and not rule.was_applied:
            return [warning(Warn.NOT_CORRECTED)]

        cursor = script.long_epochs.cursor
        if cursor and cursor.take_skipped():  # skipped batches explain a short round
            return []
        used_batches = cursor.used if cursor else 0
        is_plain = script.loop.frame is not None and not script.loop.whole_epochs
        is_expected = is_plain and self._is_repeated and not has_opacus() and planned_batches > self._batches
        return (
            [warning(Warn.NOT_REPEATED)]
            if is_expected and used_batches <= self._batches and script.progress.steps > epochs
            else []
        )

    def _most_steps(self, job: Job) -> int:
        """Return the steps after which a round counts as endless. A batch of unknown size may be one example."""
        batches = max(self._script.long_loaders.length(), self._batches if self._batches > 1 else self._examples)
        return job.train.epochs * max(MOST_STEPS_PER_BATCH * batches, HARMLESS_STEPS)

    def _planned_batches(self, job: Job) -> int:
        """Return how many batches each of a round's epochs will probably have in it."""
        script = self._script
        pace = script.long_loaders.pace
        if pace is None or script.loop.unit != "epoch":  # a loop that counts steps has those of pooled training
            return self._batches
        batch_size = batch_size_of(parts_of(script.loop.data)[0])
        loader = Loader(examples=self._examples, batches=self._batches, batch_size=batch_size)
        plan = pace.plan(loader, job.place.part)
        return plan.size if job.place.is_divided else plan.length

    def _describe(self) -> AtLoop:
        script = self._script
        dividing = script.dividing
        plan = dividing.plan_for(script.loop) if dividing else None
        fits_plan = dividing is None or plan == dividing.plan
        measures = script.loop.evaluate is not None or script.loop.test is not None
        may_watch = measures and "compile" not in self._words
        self._rows = ScriptRows(script, self._try_evaluate if may_watch else None)
        if fits_plan:
            self._select_rows()

        loop = script.loop
        with script.long_loaders.unchanged():
            self._examples = count_examples(loop.data)
            self._batches = (count_batches(loop.data) if loop.unit == "epoch" else 0) or 1
        length_places = self._find_training_loaders()
        self._state = LoopState(loop, script.numbers, script.model, script.ranks.rank)
        self._test = HeldOutData(script)
        self._model = ModelDescription(script)
        if has_opacus() and (private := PrivateTraining(script.progress)).is_used:
            self._private = private
        loader = parts_of(loop.data)[0]
        processes = script.torchrun.training_ranks.world
        script.batches.watch(loader, self._examples, processes)
        self._short_steps = ShortSteps(script.progress, known_batch_size(loader), processes)
        script.own_model.watch(script.model, is_trainer=loop.frame is None)
        if loop.frame is not None:  # a trainer says itself when it has trained
            script.loops.watch(loop.data, self._examples, script.torchrun.training_ranks)
            script.schedule.watch(self._state.schedulers(), len(script.numbers))
        script.findings.add(*script.values.warnings(), *self._warnings())

        dataset = first_dataset(loop.data)
        self._means = RepeatedMeans(dataset, script.long_loaders, script.findings)
        return AtLoop(
            length=len(script.numbers),
            unit=loop.unit,
            examples=self._examples,
            test_examples=self._test.count(),
            classes=max(name_lists(dataset, "classes"), key=len, default=()),
            columns=max(name_lists(dataset, "columns"), key=len, default=()),
            measures=loop.evaluate is not None or loop.test is not None,
            has_evaluate=loop.evaluate is not None,
            has_common_test=self._has_common_test(),
            traits=self._traits(),
            is_idle=script.torchrun.is_idle,
            plan=plan.as_tuple() if plan else script.command.plan,
            numberings=self._numberings(),
            length_places=tuple(length_places),
            fits_plan=fits_plan and not (self._has_wrong_length and script.long_loaders.pace),
            values=str(script.values),
            has_other_draws=script.first_weights.has_other_draws,
            arguments=script.arguments.values,
        )

    def has_whole_test(self) -> bool:
        """Return whether the script has a share of its training data, but all of its test data."""
        dividing = self._script.dividing
        test = self._script.loop.test
        if dividing is None or test is None:
            return False
        return not any(dividing.has_divided(dataset_of(part)) for part in parts_of(test))

    def _has_common_test(self) -> bool | None:
        loop = self._script.loop
        if any(isinstance(kept, nn.Module) for kept in loop.keep):
            return False
        has_own_function = loop.evaluate is not None and loop.frame is not None
        return None if has_own_function else self.has_whole_test()

    def _numberings(self) -> tuple[str, ...]:
        """Return those that the sites compare, as JSON. A module that stays at the site may have its own."""
        script = self._script
        if any(isinstance(kept, nn.Module) for kept in script.loop.keep):
            return ()
        numberings = script.numberings.to_compare(script.model, script.values.own_codes)
        return tuple(numbering.model_dump_json() for numbering in numberings)

    def _select_rows(self) -> None:
        """Leave the script its site's share, without the rows that the site leaves out."""
        script = self._script
        with script.long_loaders.unchanged(), self._fixed_seed():
            if script.dividing:
                is_divided = script.dividing.divide_rest(script.loop)
                if not is_divided and script.command.share:
                    script.dividing.require_random()
                    script.findings.add(NOT_DIVIDED)
                self._rows.leave_out_rest_of_training(is_divided=is_divided)
            self._rows.leave_out_held_out()

    def _try_evaluate(self) -> None:
        reported = self._script.reported
        with self._fixed_seed(), self._script.own_model.paused(), self._evaluating():
            self._metrics()
        self._script.reported = reported

    def _find_training_loaders(self) -> LengthPlaces:
        """Return where the script has read their lengths. All its processes decide together whether it starts again."""
        script = self._script
        if script.loop.frame is None:  # a trainer has named its own
            self._has_read_length = True
            return LengthPlaces()
        if script.command.max_examples:
            return script.command.length_places

        found = script.long_loaders.name_at_loop(script.loop.data, self._examples)
        places_by_rank, are_wrong = zip(*gather(found, script.torchrun.training_ranks), strict=True)
        places = sorted({place for places in places_by_rank for place in places})
        self._has_read_length = bool(places)
        self._has_wrong_length = any(are_wrong)
        return LengthPlaces(tuple(places), are_common=all(each == places_by_rank[0] for each in places_by_rank))

    @property
    def _is_repeated(self) -> bool:
        """Whether a plain loop has one training loader, or may yet create one."""
        named = self._script.long_loaders.named
        return named is not None and (named.loader is not None or "DataLoader" in self._words)

    @property
    def _repeats(self) -> bool:
        """Whether the sites repeat a plain loop's data. The largest may not, but it must treat its reports alike."""
        loaders = self._script.long_loaders
        has_other_sites = loaders.pace is not None and loaders.pace.pooled_examples != self._examples
        return self._script.loop.frame is not None and loaders.is_used and self._is_repeated and has_other_sites

    def _traits(self) -> dict[str, Any]:
        loop = self._script.loop
        is_repeated = loop.frame is None or self._is_repeated
        can_pause = is_repeated and self._state.has_optimizer()  # only its steps show where a round may end
        return {
            "whole_epochs": loop.whole_epochs or not can_pause or has_opacus(),
            "is_repeated": is_repeated,
            "place": "" if loop.frame is None or is_repeated else _place_of(loop.frame),
            "has_opacus": has_opacus(),
            "has_only_sgd": self._state.has_only_sgd(),
            "examples_per_step": loop.examples_per_step,
            "is_trainer": loop.frame is None,
            "best": loop.best and loop.best.model_dump(),
        }

    def _warnings(self) -> Iterator[CheckResult]:
        if self._state.trains_other_parameters():
            yield warning(Warn.UNSHARED_PARAMETERS, self._script.loop_place)
        numbers = self._script.numbers
        if isinstance(numbers, range) and numbers.start > 1 and numbers.step == 1:
            problem = f"the script's loop starts at {self._script.loop.unit} {numbers.start}"
            yield warning(Warn.RESUMED, self._script.loop_place, said=problem)

    def _restore(self, state: Mapping[str, Any]) -> Running[None]:
        """Continue another start. If that paused within an epoch, the only way there is to begin the epoch again."""
        script = self._script
        self._has_restored = True
        self._has_ended = state.get("has_ended", False)
        script.course.trains_after_end = state.get("trains_after_end", False)
        self._state.load_numbers(state)

        if (place := state.get("paused_in")) is not None:
            yield from self._return_to_epoch(place, state)
        length = script.long_loaders.length()
        if script.loop.frame is not None and length and state.get("length", length) != length:
            script.schedule.is_behind = True
            script.findings.add(warning(Warn.SCHEDULE_OF_OTHER_DATA, script.loop_place))
        script.files.are_replaced = not (self._has_ended or script.command.is_rehearsal)
        self._state.load_state_dict(fill_state(state, self._state.state_dict()))
        if self._private:
            self._private.load_histories(state.get("accountants", ()))
            self._private.forget_steps()

    def _return_to_epoch(self, place: int, state: Mapping[str, Any]) -> Running[None]:
        """Run the script up to its pause, and discard that training. With `auto`, one step may be enough."""
        script = self._script
        script.long_epochs.return_to(state, is_trainer=script.loop.frame is None)
        script.load_shared_weights()
        script.files.are_replaced = False
        script.course.begin_round([self._state.numbers[place]], first_place=place)
        yield

        script.reported = {}
        if script.long_loaders.pace:  # it may have ended between two steps
            script.model.zero_grad(set_to_none=False)
        script.long_epochs.load_state_dict(state)
        script.long_epochs.end_round()

    def _metrics(self) -> Mapping[Any, Any]:
        """Return the metrics of the script's `evaluate`, or else those of its test data."""
        script = self._script
        if script.loop.evaluate is None:
            return self._test.metrics()

        script.reported = {}
        result = script.loop.evaluate()
        if isinstance(result, Mapping):
            return {**script.reported, **result}
        if not script.reported and not script.torchrun.is_distributed:  # of several, the first may report alone
            raise OperatorError(
                f"the script's evaluate has returned a {type(result).__name__}, which has no name: write "
                'evaluate=lambda: {"accuracy": test(model)}, or call murmur.report(accuracy=...) in it'
            ).without_data()
        return script.reported

    @contextmanager
    def _evaluating(self, weights: Mapping[str, Tensor] | None = None) -> Generator[None]:
        """Give the block the model in evaluation mode with these weights, and restore it afterwards."""
        script = self._script
        if weights:
            script.tensors.follow(weights)
        with (
            script.tensors.replaced_by(weights or {}),
            script.tensors.modes.evaluating(),
            script.long_loaders.unchanged(),
            torch.no_grad(),
        ):
            yield

    @contextmanager
    def _random_numbers(self, turn: Turn, purpose: str) -> Generator[None]:
        job, seed = turn
        # The same noise on more or fewer examples could be subtracted.
        secret_numbers = own_randomness(
            self._script,
            Job.from_json(job),
            f"{purpose} with {self._examples} examples",
            has_own_generators=self._private is not None,
        )
        with seeded(seed, self._script.ranks.device), secret_numbers:
            yield

    def _watching_calls(self) -> AbstractContextManager[object]:
        """Look for a validation in the first round of a plain loop without a loader. A hook would compile it again."""
        script = self._script
        is_first_round = not self._has_trained
        self._has_trained = True
        lacks_loader = script.loop.frame is not None and not any(map(has_batches, parts_of(script.loop.data)))
        is_watched = is_first_round and lacks_loader and "compile" not in self._words
        return script.own_model.watching_calls() if is_watched else nullcontext()

    def _fixed_seed(self) -> AbstractContextManager[None]:
        return seeded(0, self._script.ranks.device)


def _place_of(frame: FrameType) -> str:
    file = re.sub(r"[^\w .-]", "_", Path(frame.f_code.co_filename).name)[-100:]
    return f"{file}, line {frame.f_lineno}"


def _weights_of(job: Job) -> TensorFile:
    """Return the job's version, which the engine has compared with the script's model."""
    return TensorFile(job.model, read_layout(job.model))
