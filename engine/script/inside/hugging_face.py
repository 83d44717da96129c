"""Lets Hugging Face's Trainer pause between its steps. It trains once, so its optimizer and its schedule continue."""

import math
from collections.abc import Callable, Iterator, Mapping, Sized
from contextlib import ExitStack
from copy import copy
from importlib import import_module
from numbers import Real
from typing import TYPE_CHECKING, Any

from torch.utils.data import DataLoader

from murmur.protocol.errors import OperatorError
from murmur.protocol.recipes.auto import wanted_rounds_per_epoch
from murmur.protocol.recipes.profile import OwnBest

from ...data.sources import is_map_style
from ..host import Host, Loop
from .long_epochs import Cursor
from .patches import Patch
from .trainer_best import METRIC_PREFIX, hand_over_best
from .trainer_schedule import KeptSteps, TrainerSchedule

if TYPE_CHECKING:
    from transformers import Trainer, TrainerControl, TrainerState, TrainingArguments

TIMINGS = ("_runtime", "_per_second", "_time", "_num_tokens")  # endings of results that are no metrics
OWN_SCHEDULE = "let the Trainer create it, or take its steps from trainer.get_train_dataloader() after murmur.join"
STARTED_AGAIN = (
    "auto_find_batch_size has started the training again, which a round can't follow: remove it, and set a "
    "per_device_train_batch_size that fits"
)
RESUMED = (
    "the Trainer has resumed from a checkpoint within an epoch, and auto plans whole ones: load that checkpoint's "
    "weights with from_pretrained, and train without resume_from_checkpoint"
)


def join_trainer(trainer: Trainer, host: Host) -> None:
    if trainer.lr_scheduler is None:  # the script's own schedule would end too early
        _extend(trainer.args, host)
    callback_class = import_module("transformers").TrainerCallback
    rounds = type("MurmurRounds", (_Rounds, callback_class), {})(trainer, host)
    trainer.add_callback(rounds)
    position = type("MurmurPosition", (_Position, callback_class), {})(rounds)
    trainer.callback_handler.callbacks.insert(0, position)
    rounds.patches.enter_context(Patch.TRAINER_LOADER.replaced_by(rounds.long_loader, trainer))


def _extend(arguments: TrainingArguments, host: Host) -> None:
    """Give the trainer the epochs or steps of a run that has got more rounds."""
    epochs = math.ceil(arguments.num_train_epochs)
    if arguments.max_steps > 0:
        arguments.max_steps = host.needed_length(arguments.max_steps)
    elif host.needed_length(epochs) > epochs:
        arguments.num_train_epochs = host.needed_length(epochs)


class _Position:
    """The first callback, so that the script's own see the step and the epoch that the run has reached."""

    def __init__(self, rounds: _Rounds) -> None:
        self._rounds = rounds

    def on_step_begin(self, _args: object, state: TrainerState, *_: object, **__: object) -> None:
        self._rounds.catch_up(state)

    def on_step_end(self, _args: object, state: TrainerState, *_: object, **__: object) -> None:
        self._rounds.update_epoch(state)


class _Rounds:
    """The callback that pauses a trainer before each epoch, or before each step if `max_steps` ends its training."""

    def __init__(self, trainer: Trainer, host: Host) -> None:
        self.patches = ExitStack()
        self._trainer = trainer
        self._host = host
        self._numbers: Iterator[int] | None = None
        self._epoch = 0  # the trainer's own count starts anew after a restart
        self._schedule = TrainerSchedule(())
        self._has_own_scheduler = False
        self._best: OwnBest | None = None
        self._has_begun = False
        self._run_has_ended = False
        self._stops_after_epoch = False

    @property
    def _counts_steps(self) -> bool:
        return self._trainer.args.max_steps > 0

    @property
    def _cursor(self) -> Cursor | None:
        """Where the trainer is in its long loader, while it reads that."""
        epochs = self._host.long_epochs
        return epochs.cursor if epochs.is_open and not self._run_has_ended else None

    def long_loader(self, create: Callable[[], Any]) -> Any:
        loader = create()
        arguments = self._trainer.args
        if self._has_begun or self._counts_steps or not isinstance(self._trainer.train_dataset, Sized):
            return loader

        epochs = arguments.num_train_epochs
        self._host.lengthen(
            loader,
            data=self._training_data(loader),
            accumulated=arguments.gradient_accumulation_steps,
            most_rounds=wanted_rounds_per_epoch(int(epochs)) if epochs and float(epochs).is_integer() else 1,
        )
        self._has_own_scheduler = self._trainer.lr_scheduler is not None
        if self._host.long_loaders.is_used:
            arguments.ignore_data_skip = True  # the run says where a resumed trainer is
        return loader

    def catch_up(self, state: TrainerState) -> None:
        """Count the steps that the trainer has skipped, because of a restart, a missed round or a time limit."""
        cursor = self._cursor
        if cursor is None:
            return
        cursor.take_skipped()
        steps_per_epoch = math.ceil(cursor.plan.length / cursor.accumulated)
        step = self._epoch * steps_per_epoch + (cursor.position - 1) // cursor.accumulated
        if step < state.global_step and not self._host.long_epochs.is_returning:
            raise OperatorError(RESUMED).without_data()
        self._schedule.skip(step - state.global_step)
        state.global_step = step

    def update_epoch(self, state: TrainerState) -> None:
        if cursor := self._cursor:
            state.epoch = self._epoch + cursor.position / cursor.plan.length

    def on_train_begin(self, *_: object, **__: object) -> None:
        if self._numbers is not None:
            raise OperatorError(STARTED_AGAIN).without_data()
        self._has_begun = True

    def on_epoch_begin(self, *_: object, train_dataloader: Any, **__: object) -> None:
        if self._numbers is None:
            self._best = hand_over_best(self._trainer)
            if self._host.long_loaders.is_used:
                self._follow_schedule()
            self._numbers = self._host.enter(self._describe(train_dataloader))
        if not self._counts_steps:
            self._epoch = self._next_number(self._numbers)
            _fix_epoch(train_dataloader, self._epoch)

    def on_step_begin(self, _args: object, state: TrainerState, *_: object, **__: object) -> None:
        if self._numbers is not None and self._counts_steps:
            state.global_step = self._next_number(self._numbers)

    def on_step_end(self, _args: object, state: TrainerState, control: TrainerControl, **__: object) -> None:
        cursor = self._cursor
        if cursor:
            self._run_has_ended = self._host.end_step()

        ends_epoch = cursor.is_at_end if cursor else float(state.epoch or 0).is_integer()
        if self._run_has_ended:  # a trainer only stops after a step, which `leave` undoes
            control.should_training_stop = True
            self._host.leave()
        elif self._counts_steps or ends_epoch or state.global_step >= state.max_steps:
            self._host.synchronize()
        self._postpone_stop(control)

    def on_evaluate(self, _args: object, _state: object, control: TrainerControl, **__: object) -> None:
        self._postpone_stop(control)

    def on_train_end(self, *_: object, **__: object) -> None:
        self._host.leave()
        self._numbers = None  # another `train` is a second loop

    def _follow_schedule(self) -> None:
        trainer = self._trainer
        self._schedule = TrainerSchedule([trainer.lr_scheduler])
        if self._has_own_scheduler and not trainer.state.global_step:
            epochs = trainer.args.num_train_epochs
            steps_of_pass = math.ceil(self._host.long_loaders.own_length() / trainer.args.gradient_accumulation_steps)
            sizes = (trainer.state.max_steps, math.ceil(epochs * steps_of_pass), math.ceil(epochs))
            self._schedule.fit(*sizes, self._host.findings, OWN_SCHEDULE, is_sure=True)

    def _postpone_stop(self, control: TrainerControl) -> None:
        """Let early stopping wait for the end of the epoch, whose further rounds need this site."""
        cursor = self._cursor
        if cursor and cursor.pause_at:
            self._stops_after_epoch |= control.should_training_stop
            control.should_training_stop = False
        elif self._stops_after_epoch and cursor is None:
            control.should_training_stop = True

    def _next_number(self, numbers: Iterator[int]) -> int:
        number = next(numbers, None)
        self._run_has_ended = number is None
        return self._trainer.state.global_step if number is None else number

    def _training_data(self, loader: Any) -> Any:
        """Return the loader within Accelerate's, or for a stream, the number of examples that a site reads of it."""
        trainer = self._trainer
        loader = getattr(loader, "base_dataloader", loader)
        if is_map_style(loader.dataset):
            return loader
        if isinstance(trainer.train_dataset, Sized) and not self._counts_steps:
            return len(trainer.train_dataset)
        return trainer.state.max_steps * trainer.args.train_batch_size

    def _test_loader(self) -> DataLoader[object] | None:
        """Return a loader of all validation data. The trainer's own has only the part of this process."""
        dataset = self._trainer.eval_dataset
        if isinstance(dataset, Mapping) or not is_map_style(dataset):
            return None
        loader = self._trainer.get_eval_dataloader()
        return DataLoader(loader.dataset, self._trainer.args.eval_batch_size, collate_fn=loader.collate_fn)

    def _describe(self, loader: Any) -> Loop:
        trainer = self._trainer
        state = trainer.state
        if self._counts_steps:
            numbers = range(state.global_step, state.max_steps)
        else:
            numbers = range(int(state.epoch or 0), state.num_train_epochs)

        steps = _Steps(state, self._schedule, self._host.long_loaders.length())
        arguments = trainer.args
        has_partial_epoch = not float(arguments.num_train_epochs).is_integer()
        examples_per_step = arguments.train_batch_size * arguments.gradient_accumulation_steps * arguments.world_size
        return Loop(
            numbers=numbers,
            model=trainer.model,
            data=self._training_data(loader),
            keep=(trainer.optimizer, trainer.lr_scheduler, trainer.accelerator.scaler, steps),
            evaluate=self._evaluate if trainer.eval_dataset is not None else None,
            test=self._test_loader(),
            unit="step" if self._counts_steps else "epoch",
            whole_epochs=has_partial_epoch,
            examples_per_step=examples_per_step if self._counts_steps else 0,
            sums_losses=True,
            processor=getattr(trainer, "processing_class", None) or getattr(trainer.data_collator, "tokenizer", None),
            best=self._best,
        )

    def _evaluate(self) -> dict[str, object]:
        """Run the trainer's evaluation without its callbacks, such as early stopping."""
        trainer = self._trainer
        handler = trainer.callback_handler
        callbacks = handler.callbacks
        control = trainer.control
        handler.callbacks = []
        trainer.control = copy(control)
        try:
            results = trainer.evaluate()
        finally:
            handler.callbacks = callbacks
            trainer.control = control

        return {
            name.removeprefix(METRIC_PREFIX): value
            for name, value in results.items()
            if name.startswith(METRIC_PREFIX) and not name.endswith(TIMINGS) and isinstance(value, Real)
        }


class _Steps(KeptSteps):
    """A trainer's `global_step`, which ends its training."""

    attribute = "global_step"


def _fix_epoch(loader: Any, epoch: int) -> None:
    """Let a loader shuffle as in this epoch. The trainer tells it its own count next, which a restart has reset."""
    if set_epoch := getattr(type(loader), "set_epoch", None):
        vars(loader)["set_epoch"] = lambda _: set_epoch(loader, epoch)
