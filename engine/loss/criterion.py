"""Converts a script's criterion, the mean of a batch, to a sum and a denominator.

The criterion is called once with placeholders for output and target. If it only reshapes them and calls one of torch's
losses, torch's own sum and denominator are used, and batches can be divided. Any other criterion needs the whole batch.
"""

import inspect
from collections.abc import Callable
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from murmur.protocol.errors import OperatorError
from murmur.protocol.system.callables import signature_of

from ..compute.devices import CPU, move, pinned
from ..compute.snapshot import is_torch_or_python
from ..task.task import member, optional

Criterion = Callable[[Any, Any], Any]
View = tuple[str, tuple[Any, ...], dict[str, Any]]  # a tensor method and its arguments

# Methods that do not mix values of different examples.
_RESHAPES = "squeeze", "unsqueeze", "flatten", "view", "reshape", "permute", "transpose"
_VIEWS = frozenset(("float", "double", "long", "to", "type", "contiguous", "sigmoid", *_RESHAPES))
_BY_CLASS = {F.cross_entropy, F.nll_loss}
_BY_ELEMENT = {
    F.mse_loss,
    F.l1_loss,
    F.smooth_l1_loss,
    F.huber_loss,
    F.binary_cross_entropy,
    F.binary_cross_entropy_with_logits,
    F.soft_margin_loss,
    F.poisson_nll_loss,
}
_DEFAULT_OPTIONS = {"weight": None, "ignore_index": -100, "label_smoothing": 0.0}  # options of cross_entropy


class _StandIn:
    """A placeholder for an output or a target that records how it is reshaped; anything else raises an exception."""

    def __init__(self, name: str, views: tuple[View, ...] = ()) -> None:
        self.name = name
        self.views = views

    def _record_view(self, method: str, *args: Any, **options: Any) -> _StandIn:
        """Return a placeholder that has also recorded this call of a tensor method."""
        if any(isinstance(value, _StandIn) for value in (*args, *options.values())):
            raise TypeError("one stand-in depends on the other")
        return _StandIn(self.name, (*self.views, (method, args, options)))

    def __getattr__(self, name: str) -> Any:
        if name not in _VIEWS:
            raise AttributeError(name)
        return partial(self._record_view, name)

    def __getitem__(self, index: Any) -> _StandIn:
        if not isinstance(index, tuple) or index[0] != slice(None):
            raise TypeError("this may choose between examples")
        return self._record_view("__getitem__", index)

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Intercept a torch function that is called with a placeholder, and return a `KnownLoss` if it is a loss."""
        if func is torch.sigmoid:
            return args[0].sigmoid()
        if func not in _BY_CLASS | _BY_ELEMENT:
            return NotImplemented

        call = _signature(func).bind(*args, **(kwargs or {}))
        call.apply_defaults()
        (_, output), (_, target), *options = call.arguments.items()
        if not (isinstance(output, cls) and isinstance(target, cls) and (output.name, target.name) == _NAMES):
            return NotImplemented
        return KnownLoss(func, output.views, target.views, dict(options))


_NAMES = "output", "target"
_signature = cache(signature_of)  # a simulation asks for each of its clients


class KnownLoss:
    """One of torch's losses with its options, applied to reshaped outputs and targets."""

    def __init__(
        self, function: Any, output: tuple[View, ...], target: tuple[View, ...], options: dict[str, Any]
    ) -> None:
        self.function = function
        self._output_views = output
        self._target_views = target
        self.reduction = options.pop("reduction")
        self.options = {name: value for name, value in options.items() if name not in ("size_average", "reduce")}
        self._weight_copy: tuple[int, Tensor] | None = None  # for class weights on a GPU: their version and a CPU copy

    @property
    def is_cross_entropy(self) -> bool:
        """Whether it is cross entropy without options, on unmodified output and target."""
        return (
            self.function is F.cross_entropy
            and self.options == _DEFAULT_OPTIONS
            and not (self._output_views or self._target_views)
        )

    def arguments(self, output: Any, target: Any) -> tuple[Tensor, Tensor]:
        """Return output and target as torch's loss gets them, after the criterion's reshaping."""
        return _apply_views(output, self._output_views), _apply_views(target, self._target_views)

    def total(self, output: Any, target: Any) -> Tensor:
        """Return the sum of the loss over the batch."""
        output, target = self.arguments(output, target)
        options = self.options
        if output.is_cuda:  # from pinned memory, the copy does not wait for the device
            options = pinned(options)
        return self.function(output, target, **move(options, output.device), reduction="sum")

    def count(self, target: Any) -> float:
        """Return the denominator of torch's mean: elements, labels that are not ignored, or their class weights."""
        target = _apply_views(target, self._target_views)
        if self.function in _BY_ELEMENT:
            return target.numel()
        if target.is_floating_point():  # probabilities for each class, (N, C, …)
            return target.numel() / target.shape[min(1, target.ndim - 1)]

        target = move(target, CPU).long()  # torch also takes bytes
        is_counted = target != self.options["ignore_index"]
        if self.options["weight"] is None:
            return int(is_counted.sum())

        weight = self._cpu_weight().double()
        # An extra weight of zero at the end stands for ignored labels.
        weights = torch.cat([weight, weight.new_zeros(1)])
        return float(weights[target.where(is_counted, -1)].sum())

    def _cpu_weight(self) -> Tensor:
        """Return the class weights on the CPU. Those on a GPU are copied again only after the task has changed them."""
        weight: Tensor = self.options["weight"].detach()
        if weight.is_cpu:
            return weight

        version = weight._version  # pyright: ignore[reportPrivateUsage]: it has no public name
        if self._weight_copy is None or self._weight_copy[0] != version:
            self._weight_copy = version, weight.to(CPU)
        return self._weight_copy[1]

    def same_options(self, other: KnownLoss) -> bool:
        """Return whether both are the same loss with the same class weights and other options."""
        return self.function is other.function and all(
            _are_equal(value, other.options[name]) for name, value in self.options.items()
        )


def _apply_views(value: Any, views: tuple[View, ...]) -> Any:
    for name, args, options in views:
        value = getattr(value, name)(*args, **options)
    return value


def _are_equal(first: Any, second: Any) -> bool:
    if isinstance(first, Tensor) and isinstance(second, Tensor):
        return torch.equal(first.cpu(), second.cpu())
    if isinstance(first, Tensor) or isinstance(second, Tensor):
        return False
    return first is second or first == second


def recognize_torch_loss(criterion: Criterion) -> KnownLoss | None:
    """Return the single torch loss that a criterion calls, or None for any other criterion."""
    try:
        loss = criterion(_StandIn("output"), _StandIn("target"))
    except Exception:  # the criterion used the placeholders in another way
        return None

    if not isinstance(loss, KnownLoss):
        return None
    if loss.function in _BY_ELEMENT and loss.options.get("weight") is not None:
        return None  # the weight's shape may depend on the batch
    return loss


def criterion_of(task: Any) -> Criterion | None:
    """Return the task's criterion, or None if it has none, or has a `loss`, which takes precedence.

    Raises:
        OperatorError: The criterion can't be the mean of a batch, or has parameters that train.
    """
    if optional(task, "loss") is not None:
        return None
    criterion: Any = _read_criterion(task)
    if criterion is None:
        return None

    if not callable(criterion):
        raise OperatorError(f"the task's criterion is a {type(criterion).__name__}: give a function or a loss module")
    if isinstance(criterion, nn.Module) and any(parameter.requires_grad for parameter in criterion.parameters()):
        raise OperatorError(
            "the task's criterion has parameters that train. If they are constant, as in a perceptual loss, call "
            "requires_grad_(False) on the criterion. If they should train, create it in model() and compute it in "
            "forward(), so that they are sent as well"
        )
    reduction = getattr(criterion, "reduction", "mean")
    # A subclass of torch's loss may take the mean itself, as a focal loss does. Its result is checked instead.
    may_reduce_itself = reduction == "none" and not is_torch_or_python(getattr(criterion, "forward", criterion))
    if reduction not in ("mean", "batchmean") and not may_reduce_itself:
        raise OperatorError(f'the task\'s criterion has reduction="{reduction}": it must give the mean of a batch')
    return criterion


def _read_criterion(task: Any) -> Any:
    """Return `task.criterion`. A function of (output, target) in the class is not treated as a method."""
    criterion = member(task, "criterion")
    if not inspect.ismethod(criterion):
        return criterion

    function: Any = criterion.__func__
    required = [
        parameter for parameter in signature_of(function).parameters.values() if parameter.default is parameter.empty
    ]
    return function if len(required) == 2 else criterion
