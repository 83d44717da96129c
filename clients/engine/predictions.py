"""A model's predictions for each test example of a site, for metrics with intervals."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional as F

from murmur.protocol.errors import OperatorError
from murmur.protocol.evaluation.predictions import Predictions

from ..job import Job
from ..task import Task, member, optional
from .data.batches import move
from .data.sources import in_turn, sizes
from .loss.criterion import KnownLoss, criterion_of, known
from .progress_watch import Watch
from .session import Session
from .training.optimizer_step import resolve_precision

_REGRESSIONS = (F.mse_loss, F.l1_loss, F.smooth_l1_loss, F.huber_loss)
_CLASSIFIERS = ("binary", "classes")
_OF_LOGITS = (F.binary_cross_entropy_with_logits, F.cross_entropy)


def predict(session: Session, job: Job, watch: Watch | None = None, split: str = "test") -> Predictions:
    """What the session's model, with its current weights, predicts for a split. Every rank computes all of it.

    Raises OperatorError if there is no such data, or the task is not of a usual kind and has no `predictions`.
    """
    task = session.task
    dataset = session.data(split)
    device = session.ranks.device
    if dataset is None or not sum(sizes(dataset)):
        raise OperatorError(f'the task\'s data("{split}") is empty: evaluate without this site').without_data()
    hook = optional(task, "predictions")
    groups = optional(task, "groups")
    loss = _loss_of(task)
    precision = resolve_precision(job.train.precision, device)
    parts = list[Predictions]()
    lowest, highest = math.inf, -math.inf  # of what the task calls logits
    watch = watch or Watch(session.ranks, 0)
    watch.steps += sum(1 for _ in in_turn(dataset, job.train.piece))
    with torch.no_grad(), session.evaluating():
        session.model.train(False)
        for batches in session.loaded.batches(dataset, in_turn(dataset, job.train.piece), ragged=True):
            watch.before_batch()
            outputs = session.model.outputs([inputs for inputs, _ in batches], precision) or ()
            for output, target in zip(outputs, (move(target, device) for _, target in batches), strict=True):
                kind, *values = hook(output, target) if hook else _usual(output, target, loss)
                logits, truth = map(_array, _token_losses(*values) if kind == "tokens" else values)
                parts.append(Predictions.of(kind, logits, truth))
                if hook and (kind in _CLASSIFIERS or (kind == "segmentation" and np.size(logits) == np.size(truth))):
                    lowest = min(lowest, np.min(logits))
                    highest = max(highest, np.max(logits))
            watch.after_batch(torch.zeros(()), 0, 0)
    if 0 <= lowest < highest <= 1 and not (loss and loss.function in _OF_LOGITS):
        raise OperatorError(
            "the task's predictions() returns only values between 0 and 1, which look like probabilities: return "
            "logits, such as output.logit() after a sigmoid or output.log() after a softmax"
        ).without_data()
    return Predictions.joined(parts, groups(split) if groups else None)


def _loss_of(task: Task) -> KnownLoss | None:
    return known(criterion_of(task) or member(task, "loss"))


def _usual(output: Any, target: Any, loss: KnownLoss | None) -> tuple[str, Tensor, Tensor]:
    """The kind, logits and targets of a task without `predictions`: from its loss, or else from the shapes."""
    output = output.get("logits") if isinstance(output, Mapping) else output
    if isinstance(output, Tensor) and isinstance(target, Tensor):
        function = loss.function if loss else None
        images = output.ndim > 3
        if loss and not images:
            output, target = loss.arguments(output, target)
        if images and function not in _REGRESSIONS:
            if function is F.cross_entropy and target.shape == output.shape:
                target = target.argmax(1)
            logits = function is F.binary_cross_entropy_with_logits or output.min() < 0 or output.max() > 1
            return "segmentation", output if logits else output - 0.5, target
        if function in _REGRESSIONS and not images:
            return "regression", output, target
        if function is F.binary_cross_entropy_with_logits:
            return "binary", output, target
        if function is F.binary_cross_entropy:
            return "binary", output.double().logit(), target
        numbered = target.ndim == 1 and not target.is_floating_point()
        if output.ndim == 2 and output.shape[1] > 1 and numbered:
            probabilities = output.min() >= 0 and (output.float().sum(1) - 1).abs().max() < 1e-4
            return "classes", output.double().log() if probabilities else output, target
    raise OperatorError(
        "the task's loss and shapes don't show what the model predicts: give the task a method predictions(output, "
        "target), as in docs/evaluation.md"
    ).without_data()


def _token_losses(logits_NTV: Tensor, target_NT: Tensor) -> tuple[Tensor, Tensor]:
    """The sum of each example's losses, and their number. Negative targets don't count."""
    if logits_NTV.ndim != 3 or logits_NTV.shape[:2] != target_NT.shape or target_NT.is_floating_point():
        raise OperatorError("tokens need logits (N, T, V) and the next tokens (N, T)").without_data()
    losses = [
        F.cross_entropy(logits_TV[target_T >= 0].float(), target_T[target_T >= 0].long(), reduction="sum")
        for logits_TV, target_T in zip(logits_NTV, target_NT, strict=True)
    ]
    return torch.stack(losses), (target_NT >= 0).sum(1)


def _array(value: Any) -> Any:
    if not isinstance(value, Tensor):
        return value
    return (value.float() if value.dtype == torch.bfloat16 else value).detach().cpu().numpy()
