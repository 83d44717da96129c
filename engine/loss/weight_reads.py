"""Notices a loss that reads the model's weights through a reference of its own, as a penalty or an ArcFace head does.

Such a loss is only right for the very module that its task built: not for a copy, its shards, or another task's.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from ..compute.trees import leaves_of, tensors_of

WEIGHTS_ARE_SPLIT = (
    "the task's loss or metrics read the model's weights, which parallel.shard, tensor and pipeline divide among "
    "processes: compute that part in the model's forward(), or leave these settings at 1"
)


class WeightReads(TorchFunctionMode):
    """Inside this context, notes whether a function computes from a trained parameter of the model.

    Attributes:
        found: Whether one did. Asking for a parameter's shape or device does not count.
    """

    def __init__(self, weights: Iterable[nn.Parameter], output: Any) -> None:
        """Watch these weights, except those that the model has handed over in its `output`."""
        super().__init__()
        self.found = False
        modules = [leaf for leaf in leaves_of(output) if isinstance(leaf, nn.Module)]
        handed_over = [*tensors_of(output), *(parameter for module in modules for parameter in module.parameters())]
        self._weight_ids = {*map(id, weights)} - {*map(id, handed_over)}

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        found_before = self.found
        self.found = found_before or any(map(self._is_weight, tensors_of((args, kwargs))))  # also if the call fails
        result = func(*args, **(kwargs or {}))
        if not tensors_of(result):
            self.found = found_before
        return result

    def _is_weight(self, tensor: Tensor) -> bool:
        # A task whose model was split may hold the weights without values from which its parts were built.
        return id(tensor) in self._weight_ids or (isinstance(tensor, nn.Parameter) and tensor.is_meta)


def parameters_behind(loss: Tensor) -> Iterator[nn.Parameter]:
    """Yield the parameters for which a backward pass from the loss would compute gradients."""
    pending: list[Any] = [loss.grad_fn]
    visited: set[Any] = set()
    while pending:
        node = pending.pop()
        if node is None or node in visited:
            continue

        visited.add(node)
        pending.extend(next_node for next_node, _ in node.next_functions)
        leaf = getattr(node, "variable", None)  # only the nodes that accumulate a gradient have one
        if isinstance(leaf, nn.Parameter):
            yield leaf
