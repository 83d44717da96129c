"""A model's predictions for each test example of a site, for metrics with intervals."""

import math
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional as F

from murmur.protocol.errors import OperatorError
from murmur.protocol.evaluation.predictions import Predictions

from ..checks.checklist import run_checks
from ..compute.devices import move
from ..compute.precision import resolve_precision
from ..compute.undo import untraced
from ..data.sources import batches_in_order, example_count
from ..loss.criterion import KnownLoss, criterion_of, recognize_torch_loss
from ..session import Session
from ..task.job import Job
from ..task.kind import is_script
from ..task.task import Task, member, optional
from .final_data import final_test
from .progress_watch import Watch

_REGRESSIONS = (F.mse_loss, F.l1_loss, F.smooth_l1_loss, F.huber_loss)
_CLASSIFIERS = ("binary", "findings", "classes")
_LOSSES_OF_LOGITS = (F.binary_cross_entropy_with_logits, F.cross_entropy)


def predict(session: Session, job: Job, watch: Watch | None = None, split: str = "test") -> Predictions:
    """Return what the session's model, with its current weights, predicts for each example of a split.

    Every rank computes all of it. The task's `predictions(output, target)` says what an output means; without that
    method, the loss and the shapes decide.

    Raises:
        OperatorError: The split is empty, the meaning of the outputs is unclear, or the task's `predictions` returns
            probabilities instead of logits.
    """
    task = session.task
    if is_script(task):
        return task.predict(session.module)

    job, dataset = final_test(session, job) if split == "test" else (job, session.data(split))
    device = session.ranks.device
    if dataset is None or not example_count(dataset):
        raise OperatorError(f'the task\'s data("{split}") is empty: evaluate without this site').without_data()

    task_predictions = optional(task, "predictions")
    groups = optional(task, "groups")
    loss = _loss_of(task)
    precision = resolve_precision(job.train.precision, device)
    parts = list[Predictions]()
    # The range of what the task calls logits, to recognize probabilities.
    lowest = math.inf
    highest = -math.inf
    watch = watch or Watch(session.ranks, 0)
    watch.steps += sum(1 for _ in batches_in_order(dataset, job.train.micro_batch_size))

    run_checks(session, job, measured=dataset)
    with torch.no_grad(), untraced(session.state(evaluation=True)):
        session.eval()
        for batches in session.loaded.batches(
            dataset, batches_in_order(dataset, job.train.micro_batch_size), ragged=True
        ):
            watch.before_batch()
            outputs = session.model.outputs([inputs for inputs, _ in batches], precision) or ()
            targets = (move(target, device) for _, target in batches)
            for output, target in zip(outputs, targets, strict=True):
                kind, *values = (
                    task_predictions(output, target) if task_predictions else infer_predictions(output, target, loss)
                )
                # For a language model, `logits` and `truth` below are each example's summed loss and token count.
                if kind == "tokens":
                    values = _token_losses(*values)
                logits, truth = map(to_numpy, values)
                parts.append(Predictions.of(kind, logits, truth))

                if task_predictions and _needs_logits(kind, logits, truth):
                    lowest = min(lowest, np.min(logits))
                    highest = max(highest, np.max(logits))
            # Only count the batch for the progress; there is no loss to report.
            watch.after_batch(torch.zeros(()), count=0, examples=0)

    loss_takes_logits = loss and loss.function in _LOSSES_OF_LOGITS
    if 0 <= lowest < highest <= 1 and not loss_takes_logits:
        raise OperatorError(
            "the task's predictions() returns only values between 0 and 1, which look like probabilities: return "
            "logits, such as output.logit() after a sigmoid or output.log() after a softmax"
        ).without_data()
    person_of_each_example = groups(split) if groups else None
    return Predictions.joined(parts, person_of_each_example)


def _needs_logits(kind: str, logits: Any, truth: Any) -> bool:
    """Return whether probabilities would be misread: for a classifier, or a segmentation with a mask per channel."""
    return kind in _CLASSIFIERS or (kind == "segmentation" and np.size(logits) == np.size(truth))


def _loss_of(task: Task) -> KnownLoss | None:
    return recognize_torch_loss(criterion_of(task) or member(task, "loss"))


def infer_predictions(output: Any, target: Any, loss: KnownLoss | None) -> tuple[str, Tensor, Tensor]:
    """Return the kind, logits and targets of a batch for a task without `predictions`.

    The kind follows from the torch loss that the task uses, or else from the shapes. Probabilities are converted to
    logits. Raises OperatorError if neither shows what the model predicts.
    """
    if isinstance(output, Mapping):
        output = output.get("logits")

    if isinstance(output, Tensor) and isinstance(target, Tensor):
        function = loss.function if loss else None
        has_images = output.ndim > 3
        if loss and not has_images:
            output, target = loss.arguments(output, target)  # reshaped as the task's criterion does

        if has_images and function not in _REGRESSIONS:
            if function is F.cross_entropy and target.shape == output.shape:
                target = target.argmax(1)
            are_logits = function is F.binary_cross_entropy_with_logits or output.min() < 0 or output.max() > 1
            if not are_logits:
                output = output - 0.5  # moves the threshold of probabilities to that of logits, 0
            return "segmentation", output, target

        if function in _REGRESSIONS and not has_images:
            return "regression", output, target
        if function is F.binary_cross_entropy_with_logits:
            return "binary", output, target
        if function is F.binary_cross_entropy:
            return "binary", output.double().logit(), target

        has_class_numbers = target.shape[1:] in ((), (1,)) and not target.is_floating_point()
        if output.ndim == 2 and output.shape[1] > 1 and has_class_numbers:
            are_probabilities = output.min() >= 0 and (output.float().sum(1) - 1).abs().max() < 1e-4
            if are_probabilities:
                output = output.double().log()
            return "classes", output, target.flatten()

    raise OperatorError(
        "the task's loss and shapes don't show what the model predicts: give the task a method predictions(output, "
        "target), as in docs/evaluation.md"
    ).without_data()


def _token_losses(logits_NTV: Tensor, target_NT: Tensor) -> tuple[Tensor, Tensor]:
    """Return the sum of each example's token losses, and their number. Negative targets don't count.

    N = examples, T = tokens, V = size of the vocabulary.
    """
    if logits_NTV.ndim != 3 or logits_NTV.shape[:2] != target_NT.shape or target_NT.is_floating_point():
        raise OperatorError("tokens need logits (N, T, V) and the next tokens (N, T)").without_data()
    losses = [
        F.cross_entropy(logits_TV[target_T >= 0].float(), target_T[target_T >= 0].long(), reduction="sum")
        for logits_TV, target_T in zip(logits_NTV, target_NT, strict=True)
    ]
    return torch.stack(losses), (target_NT >= 0).sum(1)


def to_numpy(value: Any) -> Any:
    if not isinstance(value, Tensor):
        return value
    if value.dtype == torch.bfloat16:  # numpy has no such type
        value = value.float()
    return value.detach().cpu().numpy()
