"""Lets Lightning's Trainer pause between its steps. It fits once, so its optimizer and its schedule continue."""

# pyright: reportPrivateUsage=false, reportAttributeAccessIssue=false
# `patches.py` lists the private members. Lightning's types lack some public ones, such as `Trainer.callbacks`.

import math
from collections.abc import Callable, Iterator, Sized
from contextlib import ExitStack
from copy import copy
from functools import partial
from importlib import import_module
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Any

from murmur.protocol.errors import OperatorError
from murmur.protocol.recipes.auto import wanted_rounds_per_epoch
from murmur.protocol.script_warnings import Warn

from ...task.check_result import warning
from ..host import Host, Loop
from .own_loaders import has_batches
from .patches import LIGHTNING_MEMBERS, Patch, has_changed, missing_member
from .trainer_schedule import KeptSteps, TrainerSchedule
from .training_data import batch_size_of, parts_of

if TYPE_CHECKING:  # its second package, `pytorch_lightning`, has the same classes
    from lightning.pytorch import LightningModule, Trainer
    from lightning.pytorch.loops.progress import _ReadyCompletedTracker

OWN_SCHEDULE = "compute its steps from self.trainer.estimated_stepping_batches"


def join_trainer(trainer: Trainer, host: Host) -> None:
    if member := missing_member(trainer, LIGHTNING_MEMBERS):
        raise OperatorError(has_changed("lightning", f"Trainer.{member}")).without_data()
    host.require_processes(trainer.num_devices * trainer.num_nodes)
    _extend(trainer, host)
    rounds = type("MurmurRounds", (_Rounds, _package_of(trainer).Callback), {})(host)
    trainer.callbacks.insert(0, rounds)  # the others see the shared model when an epoch starts

    def run_until_run_ends(run_loop: Callable[[], None]) -> None:
        try:
            run_loop()
        except _RunHasEnded:
            trainer.fit_loop.on_run_end()
        host.leave()  # another callback may have changed the model at the end

    rounds.patches.enter_context(Patch.LIGHTNING_FIT.replaced_by(run_until_run_ends, trainer.fit_loop))
    rounds.patches.enter_context(
        Patch.LIGHTNING_LOADER.replaced_by(partial(rounds.long_loader, trainer), trainer.strategy)
    )


def _extend(trainer: Trainer, host: Host) -> None:
    """Give the trainer the epochs or steps of a run that has got more rounds."""
    if trainer.max_epochs is not None and trainer.max_epochs > 0:
        trainer.fit_loop.max_epochs = host.needed_length(trainer.max_epochs)
    elif trainer.max_steps > 0:
        trainer.fit_loop.epoch_loop.max_steps = host.needed_length(trainer.max_steps)


class _RunHasEnded(Exception):
    """Leaves a trainer's loop before its last epoch. `should_stop` would first train another batch."""


class _Rounds:
    """The callback that pauses a trainer before each epoch, or before each step if `max_steps` ends its training."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._numbers: Iterator[int] | None = None
        self._counts_steps = False
        self._schedule = TrainerSchedule(())
        self._has_new_loader = False
        self._own_loader: object = None
        self._min_epochs = 0
        self.patches = ExitStack()

    def long_loader(self, trainer: Trainer, process: Callable[[Any], Any], loader: Any) -> Any:
        """Give the first training loader its true length. By default, Lightning repeats shorter ones beside it."""
        loader = process(loader)
        is_first = trainer.training and not self._has_new_loader
        if not is_first or _counts_steps(trainer) or not has_batches(loader) or not isinstance(loader, Sized):
            return loader

        self._has_new_loader = True
        self._own_loader = loader  # only this one shows which data to divide, and a DataModule doesn't keep it
        loader = copy(loader)  # the script may validate on the same one
        epochs = trainer.max_epochs or 0
        most_rounds = wanted_rounds_per_epoch(epochs) if epochs > 0 and not _has_limit(trainer) else 1
        self._host.lengthen(loader, data=loader, accumulated=trainer.accumulate_grad_batches, most_rounds=most_rounds)
        return loader

    def setup(self, trainer: Trainer, *_: object, **__: object) -> None:
        kinds = _package_of(trainer).callbacks
        averaging = (kinds.StochasticWeightAveraging, getattr(kinds, "WeightAveraging", ()))
        if any(isinstance(callback, averaging) for callback in trainer.callbacks):
            self._host.findings.add(warning(Warn.NO_AVERAGING))
            trainer.callbacks = [callback for callback in trainer.callbacks if not isinstance(callback, averaging)]

    def on_train_epoch_start(self, trainer: Trainer, module: LightningModule) -> None:
        self._has_new_loader = False
        if self._numbers is None:
            self._min_epochs = trainer.min_epochs or 0
            if self._host.long_loaders.is_used:
                self._follow_schedule(trainer, module)
            self._validate_after_short_pass(trainer)
            self._use_own_log(trainer)
            self._numbers = self._host.enter(self._describe(trainer, module))
        if self._counts_steps:
            return

        epoch = _next_number(self._numbers)
        if self._host.long_loaders.is_used:
            missed_steps = (epoch - trainer.current_epoch) * _steps_per_epoch(trainer)
            counted_steps = _step_counter(trainer).completed // _optimizers(trainer)  # a restart has restored these
            self._skip_steps(trainer, min(missed_steps, epoch * _steps_per_epoch(trainer) - counted_steps))
            trainer.fit_loop.min_epochs = max(self._min_epochs, epoch + 1)  # the epoch's further rounds need this site
        _go_to_epoch(trainer, epoch)

    def on_train_batch_start(self, trainer: Trainer, _module: LightningModule, _batch: object, index: int) -> None:
        if self._numbers is not None and self._counts_steps and index % trainer.accumulate_grad_batches == 0:
            step = _next_number(self._numbers)
            _step_counter(trainer).completed = step

        cursor = self._host.long_epochs.cursor
        if cursor and (skipped := cursor.take_skipped()):  # because of a restart, a missed round or a time limit
            _skip_batches(trainer, skipped)
            accumulated = trainer.accumulate_grad_batches
            self._skip_steps(trainer, (index + skipped) // accumulated - index // accumulated)

    def on_train_batch_end(self, trainer: Trainer, *_: object) -> None:
        batches = trainer.fit_loop.epoch_loop.batch_progress.current.ready
        ends_epoch = trainer.is_last_batch or batches >= trainer.num_training_batches
        ends_step = ends_epoch or batches % trainer.accumulate_grad_batches == 0
        if ends_step and self._host.end_step():
            raise _RunHasEnded
        if ends_epoch or (ends_step and self._counts_steps):
            self._host.synchronize()

    def on_train_end(self, *_: object) -> None:
        self._host.leave()
        self._numbers = None  # another `fit` is a second loop

    def _validate_after_short_pass(self, trainer: Trainer) -> None:
        """A check ends each pass early. Callbacks such as `EarlyStopping` still need a validation after it."""
        if max_examples := self._host.command.max_examples:
            batch_size = batch_size_of(parts_of(trainer.train_dataloader)[0])
            trainer.val_check_batch = min(trainer.val_check_batch or math.inf, math.ceil(max_examples / batch_size))

    def _use_own_log(self, trainer: Trainer) -> None:
        """Simulated clients share a logger's folder, and a `CSVLogger` fails on columns that it has not written."""
        command = self._host.command
        for logger in trainer.loggers if command.shared_start else ():
            if command.share and isinstance(logger, _package_of(trainer).loggers.CSVLogger):
                file = Path(logger.experiment.metrics_file_path)
                if command.share.place:
                    file = file.with_stem(f"{file.stem}-{command.share.place}")
                file.unlink(missing_ok=True)  # of the client's earlier start
                logger.experiment.metrics_file_path = str(file)

    def _follow_schedule(self, trainer: Trainer, module: LightningModule) -> None:
        """Take the schedulers that move with each step. With manual optimization, only the script knows which do."""
        is_automatic = module.automatic_optimization
        configs = trainer.lr_scheduler_configs
        by_step = (
            config for config in configs if not is_automatic or (config.interval, config.frequency) == ("step", 1)
        )
        self._schedule = TrainerSchedule(config.scheduler for config in by_step)

        epochs = trainer.max_epochs or 0
        is_whole_training = epochs > 0 and not _has_limit(trainer) and not trainer.global_step
        steps = epochs * _steps_per_epoch(trainer) if is_whole_training else 0
        own_steps = epochs * math.ceil(self._host.long_loaders.own_length() / trainer.accumulate_grad_batches)
        self._schedule.fit(steps, own_steps, epochs, self._host.findings, OWN_SCHEDULE, is_sure=is_automatic)

    def _skip_steps(self, trainer: Trainer, steps: int) -> None:
        if steps > 0:
            _step_counter(trainer).completed += steps * _optimizers(trainer)
            self._schedule.skip(steps)

    def _describe(self, trainer: Trainer, module: LightningModule) -> Loop:
        max_epochs = -1 if trainer.max_epochs is None else trainer.max_epochs
        has_epochs = max_epochs >= 0
        self._counts_steps = _counts_steps(trainer)
        if self._counts_steps:
            numbers = range(trainer.global_step, trainer.max_steps)
        else:
            numbers = range(trainer.current_epoch, max_epochs) if has_epochs else count(trainer.current_epoch)

        schedulers = [config.scheduler for config in trainer.lr_scheduler_configs]
        long_loaders = self._host.long_loaders
        has_one_loader = long_loaders.named is not None and len(parts_of(trainer.train_dataloader)) == 1
        has_true_length = _has_limit(trainer) or trainer.num_training_batches == long_loaders.length()
        if long_loaders.pace and not has_true_length:
            self._host.findings.add(warning(Warn.NOT_REPEATED))

        steps = _Steps(_step_counter(trainer), self._schedule, long_loaders.length())
        batch_size = batch_size_of(parts_of(trainer.train_dataloader)[0])
        examples_per_step = batch_size * trainer.accumulate_grad_batches * trainer.world_size
        return Loop(
            numbers=numbers,
            model=module,
            data=trainer.train_dataloader,
            keep=(*trainer.optimizers, *schedulers, trainer.precision_plugin, steps),
            evaluate=(lambda: _validate(trainer)) if trainer.enable_validation else None,
            test=_validation_loader(trainer) if trainer.enable_validation else None,
            unit="step" if self._counts_steps else "epoch",
            whole_epochs=_has_limit(trainer) or not has_one_loader,
            examples_per_step=examples_per_step if self._counts_steps else 0,
            sums_losses=trainer.accumulate_grad_batches > 1,
        )


def _counts_steps(trainer: Trainer) -> bool:
    has_epochs = trainer.max_epochs is not None and trainer.max_epochs >= 0
    return trainer.max_steps > 0 and not has_epochs and trainer.lightning_module.automatic_optimization


def _has_limit(trainer: Trainer) -> bool:
    return trainer.max_steps > 0 or trainer.limit_train_batches != 1


def _steps_per_epoch(trainer: Trainer) -> int:
    return math.ceil(trainer.num_training_batches / trainer.accumulate_grad_batches)


def _optimizers(trainer: Trainer) -> int:
    """Return how many steps the trainer counts for each of the module's."""
    return 1 if trainer.lightning_module.automatic_optimization else max(1, len(trainer.optimizers))


def _skip_batches(trainer: Trainer, batches: int) -> None:
    """Let a trainer that has just got a batch count so many more before it."""
    progress = trainer.fit_loop.epoch_loop.batch_progress
    for tracker in (progress.total, progress.current):
        tracker.ready += batches
        tracker.started += batches
        tracker.processed += batches
        tracker.completed += batches
    fetcher: Any = trainer.fit_loop._data_fetcher
    fetcher.fetched += batches


def _next_number(numbers: Iterator[int]) -> int:
    number = next(numbers, None)
    if number is None:
        raise _RunHasEnded
    return number


def _validation_loader(trainer: Trainer) -> object:
    """Return the first one. Without a sanity check, the trainer may not have created them yet."""
    trainer.validating = True
    trainer.fit_loop.epoch_loop.val_loop.setup_data()
    trainer.training = True
    return parts_of(trainer.val_dataloaders)[0]


def _validate(trainer: Trainer) -> dict[str, object]:
    """Run a paused trainer's validation, and return what it logs. Checkpoints and early stopping don't see it."""
    kinds = _package_of(trainer).callbacks
    hidden = (kinds.Checkpoint, kinds.EarlyStopping, kinds.ProgressBar)
    connector = trainer._logger_connector
    callbacks = trainer.callbacks
    metrics = dict(trainer.callback_metrics)
    is_first_batch = getattr(connector, "_first_loop_iter", None)  # the trainer may have paused within an epoch

    trainer.callbacks = [callback for callback in callbacks if not isinstance(callback, hidden)]
    trainer.validating = True
    try:
        connector.reset_metrics()
        trainer.fit_loop.epoch_loop.val_loop.run()
        logged = trainer.callback_metrics  # with on_step, it has each value twice
        repeated = {f"{name}_epoch" for name in logged}
        return {name: value for name, value in logged.items() if name not in repeated}
    finally:
        trainer.training = True
        trainer.callbacks = callbacks
        connector.reset_metrics()
        connector._callback_metrics.update(metrics)
        connector._first_loop_iter = is_first_batch


def _package_of(trainer: Trainer) -> Any:
    """Return which of Lightning's two packages a trainer is from. Each only accepts its own callbacks."""
    is_standalone = any(base.__module__.startswith("pytorch_lightning.") for base in type(trainer).__mro__)
    return import_module("pytorch_lightning" if is_standalone else "lightning.pytorch")


class _Steps(KeptSteps):
    """A trainer's `global_step`, on which a module's warm-up may depend."""

    attribute = "completed"


def _step_counter(trainer: Trainer) -> _ReadyCompletedTracker:
    epoch_loop = trainer.fit_loop.epoch_loop
    if trainer.lightning_module.automatic_optimization:
        return epoch_loop.automatic_optimization.optim_progress.optimizer.step.total
    return epoch_loop.manual_optimization.optim_step_progress.total


def _go_to_epoch(trainer: Trainer, epoch: int) -> None:
    """Let a trainer that is starting an epoch take it for this one, as after a restart or a missed round."""
    if epoch == trainer.current_epoch:
        return

    progress = trainer.fit_loop.epoch_progress
    for tracker in (progress.total, progress.current):
        tracker.ready = epoch + 1
        tracker.started = tracker.processed = tracker.completed = epoch
    combined_loader = trainer.fit_loop._combined_loader
    for loader in combined_loader.flattened if combined_loader is not None else ():
        for sampler in (getattr(loader, "sampler", None), getattr(loader, "batch_sampler", None)):
            if callable(set_epoch := getattr(sampler, "set_epoch", None)):
                set_epoch(epoch)
