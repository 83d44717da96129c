"""Hands a Trainer's choice of its best model and its early stopping to the run, which knows all sites' metrics."""

from importlib import import_module
from typing import TYPE_CHECKING

from murmur.protocol.recipes.patience import Patience
from murmur.protocol.recipes.profile import OwnBest

from ..metrics import metric_name

if TYPE_CHECKING:
    from transformers import Trainer, TrainingArguments

METRIC_PREFIX = "eval_"


def hand_over_best(trainer: Trainer) -> OwnBest | None:
    """Turn both off at this site, and return them as the run takes them; None if the trainer has neither."""
    arguments = trainer.args
    is_kept = bool(arguments.load_best_model_at_end)
    arguments.load_best_model_at_end = False

    stopper_class = import_module("transformers").EarlyStoppingCallback
    callbacks = trainer.callback_handler.callbacks
    stopper = next((callback for callback in callbacks if isinstance(callback, stopper_class)), None)
    if stopper is None and not is_kept:
        return None

    patience = None
    if stopper is not None:
        trainer.callback_handler.callbacks = [callback for callback in callbacks if callback is not stopper]
        patience = _patience(arguments, max(1, stopper.early_stopping_patience))

    metric = metric_name((arguments.metric_for_best_model or "loss").removeprefix(METRIC_PREFIX))
    direction = "max" if arguments.greater_is_better else "min"
    return OwnBest(metric=metric, direction=direction, is_kept=is_kept, patience=patience)


def _patience(arguments: TrainingArguments, evaluations: int) -> Patience:
    counts_steps = arguments.max_steps > 0
    if arguments.eval_strategy != "steps":
        return Patience(evaluations=evaluations, length=0 if counts_steps else evaluations)

    interval = arguments.eval_steps or 1
    if interval < 1:  # a share of the training
        length = arguments.max_steps if counts_steps else arguments.num_train_epochs
        return Patience(evaluations=evaluations, length=evaluations * interval * length)
    if counts_steps:
        return Patience(evaluations=evaluations, length=evaluations * interval)
    examples_per_step = arguments.train_batch_size * arguments.gradient_accumulation_steps * arguments.world_size
    return Patience(evaluations=evaluations, examples=int(evaluations * interval * examples_per_step))
