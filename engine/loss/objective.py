"""The objective of a training: the sum of a loss over a batch, divided by its denominator."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from murmur.protocol.errors import OperatorError

from ..compute.devices import CPU, current_device, move
from ..compute.lending import current_loan, lend
from ..compute.randomness import draws_random_numbers, seeded
from ..compute.snapshot import Snapshot
from ..compute.trees import tensors_of
from ..compute.undo import untraced
from ..task.task import Task, member, optional
from .criterion import KnownLoss, criterion_of, recognize_torch_loss
from .state import BATCH_MEMBERS, is_stateless, loss_parts, set_evaluation_mode
from .task_attributes import observe_state


@dataclass(frozen=True, kw_only=True, slots=True)
class LossTraits:
    """What the checks have found out about a loss that matters for training.

    Attributes:
        adds_up: Whether the loss of a batch is the sum of those of its parts, as far as is known.
        reads_weights: Whether it reads weights that are not part of the model's output.
        needs_criterion: Whether torch's own sum gives another step than the criterion, and so can't replace it.
        observed_state: The task's attributes that it changes, although its code does not name them.
    """

    adds_up: bool = True
    reads_weights: bool = False
    needs_criterion: bool = False
    observed_state: frozenset[str] = frozenset()


class Objective:
    """A task's `criterion`, or its `loss` and `count`, as a sum that can be computed from parts of a batch.

    Attributes:
        has_counted_mean: Whether the task has a criterion and a `count`. Only a trial shows if their product adds up.
        is_stateless: Whether the loss is one of torch's own, and the task has no code that could keep state.
        traits: The results of the checks, which its session sets.
    """

    def __init__(self, task: Task) -> None:
        """Analyze the task's loss. Raises OperatorError for a criterion that can't be the mean of a batch."""
        self.task = task
        self.criterion = criterion_of(task)
        self.traits = LossTraits()
        self.is_stateless = is_stateless(task)
        self._count = optional(task, "count")
        self.has_counted_mean = self.criterion is not None and self._count is not None
        self._recognized = self._recognize() if self._count is None else None

    @property
    def known_loss(self) -> KnownLoss | None:
        """The torch loss that the criterion uses, if its sum and denominator replace the criterion."""
        return None if self.traits.needs_criterion else self._recognized

    @property
    def needs_whole_batch(self) -> bool:
        """Whether the loss depends on all examples of a batch together, and so on the outputs of all micro-batches."""
        if self.has_counted_mean:
            return not self.traits.adds_up
        return self.criterion is not None and self.known_loss is None

    def _recognize(self) -> KnownLoss | None:
        """Return the torch loss whose mean the criterion returns, if it does the same in every call."""
        if self.criterion is None:
            return None

        recognize = partial(recognize_torch_loss, self.criterion)
        if self.is_stateless:
            return _if_mean(recognize())

        parts = self.mutable_parts()
        before = Snapshot(parts)
        torch_loss: KnownLoss | None = None

        def recognize_if_unchanged() -> None:
            nonlocal torch_loss
            with untraced(before), seeded(0, current_device()):
                recognized = _if_mean(recognize())
                torch_loss = None if before.changed() else recognized

        if observe_state(self.task, recognize_if_unchanged) or torch_loss is None:
            return None
        with untraced(before):
            if draws_random_numbers(recognize, current_device()):
                return None
        with untraced(before), seeded(0, current_device()):
            set_evaluation_mode(parts)
            in_evaluation = recognize()
        return torch_loss if in_evaluation is not None and in_evaluation.same_options(torch_loss) else None

    def mutable_parts(self, members: Sequence[str] = BATCH_MEMBERS) -> list[Any]:
        """Return what the loss and `collate`, or these of the task's members, can change, for a `Snapshot`."""
        if self.is_stateless:
            return []
        return loss_parts(self.task, members, also=self.criterion, observed=self.traits.observed_state)

    @property
    def total(self) -> Any:
        """The function of (output, target) that returns the sum, without checks."""
        if self.criterion is None:
            return member(self.task, "loss")
        if self.known_loss is None:
            return self._mean_times_count
        return partial(F.cross_entropy, reduction="sum") if self.known_loss.is_cross_entropy else self.known_loss.total

    def loss(self, output: Any, target: Any, denominator: float | None = None) -> Tensor:
        """Return the sum over the batch, a scalar. Errors from two common mistakes get a note with the remedy.

        Args:
            denominator: The result of `count` for this target, if the caller has it. That saves a wait for the device.

        Raises:
            OperatorError: The task returns anything but a scalar tensor.
        """
        try:
            # A criterion may treat several outputs in another way than the single one with which it was recognized.
            is_known = self.known_loss is not None and isinstance(output, Tensor)
            if self.criterion is not None and not is_known:
                loss: Any = self._mean_times_count(output, target, denominator)
            else:
                loss = _call_on_device(self.total, output, target)
        except (AttributeError, TypeError) as error:
            if isinstance(output, list) and not torch.is_grad_enabled():
                error.add_note(
                    "in evaluation, the model returned a list. If it returns losses only in training, as detection "
                    "models do, write train(context) and evaluate(context): see docs/custom-loops.md"
                )
            raise
        except IndexError as error:
            if str(error).startswith("Target "):  # torch's words for a class without an output
                error.add_note(
                    "cross entropy needs one output for each class, and classes count from 0. For a model with one "
                    "output, use nn.BCEWithLogitsLoss() as the criterion, with float targets of the output's shape"
                )
            raise

        if not isinstance(loss, Tensor) or loss.ndim:
            raise OperatorError(
                f"the task's loss gave {_describe_value(loss)}; it must be the sum over the batch, a scalar"
            )
        return loss

    def mean(self, output: Any, target: Any) -> Any:
        """Call the task's criterion."""
        return _call_on_device(self.criterion, output, target)

    def _mean_times_count(self, output: Any, target: Any, count: float | None = None) -> Tensor:
        """Return the sum over the batch for a criterion that only gives the mean."""
        if count is None:
            count = self.count(target, examples_of(target))
        if not count:  # the mean over zero examples would be 0 / 0, and so would its gradient
            return torch.stack([tensor.sum() * 0 for tensor in tensors_of(output) if tensor.is_floating_point()]).sum()

        mean = self.mean(output, target)
        if not isinstance(mean, Tensor) or mean.ndim:
            raise OperatorError(
                f"the task's criterion gave {_describe_value(mean)}; it must be the mean of the batch, a scalar"
            )
        if mean.dtype == torch.float16:  # the sum over many pixels would overflow
            mean = mean.float()
        return mean * count

    def count(self, target: Any, examples: int) -> float:
        """Return the denominator for these targets: the task's count, torch's, or the number of rows or examples.

        It is counted on the CPU, so targets that are on a GPU make this wait for it.
        """
        if self._count is not None:
            return float(self._count(move(target, CPU)))
        if self.known_loss is not None:
            return self.known_loss.count(target)
        return examples if self.criterion is None else examples_of(target)  # an example may have several rows

    def counts_examples(self, target: Tensor | None = None) -> bool:
        """Return whether the denominator is certain to be the number of examples in each batch.

        Args:
            target: The targets of the whole data set, if batches are rows of this tensor.
        """
        if self._count is not None:
            return False
        if self.known_loss is None:
            return self.criterion is None or target is not None
        if not self.known_loss.is_cross_entropy or target is None:
            return False
        # Cross entropy counts class numbers, except for negative ones, which it may ignore.
        return target.ndim == 1 and not target.is_floating_point() and not bool((target < 0).any())

    def same_options(self, other: Objective) -> bool:
        """Return whether class weights and other options are the same; True unless both use losses of torch."""
        mine = self.torch_loss()
        theirs = other.torch_loss()
        return mine is None or theirs is None or mine.same_options(theirs)

    def torch_loss(self) -> KnownLoss | None:
        """Return the torch loss that the task's `criterion` or `loss` calls, if it is known."""
        if self.known_loss is not None:
            return self.known_loss
        return recognize_torch_loss(self.total) if self.criterion is None else None


def _if_mean(torch_loss: KnownLoss | None) -> KnownLoss | None:
    return torch_loss if torch_loss is not None and torch_loss.reduction == "mean" else None


def _call_on_device(function: Any, output: Any, target: Any) -> Any:
    """Call the criterion or the loss. A module, which may have class weights, goes to the device of the output."""
    if isinstance(function, nn.Module) and (tensors := tensors_of((output, target))):
        lend(function, tensors[0].device, current_loan())
    return function(output, target)


def examples_of(target: Any) -> int:
    """Return the number of examples in a batch, derived from its target; 1 if that is impossible."""
    for tensor in tensors_of(target):
        if tensor.ndim:
            return len(tensor) or 1
    return 1


def _describe_value(value: object) -> str:
    return f"a tensor of shape {list(value.shape)}" if isinstance(value, Tensor) else f"a {type(value).__name__}"
