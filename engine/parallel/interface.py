"""The engine's interface of a model, which each rank has completely (`whole_model`) or in part (`split_model`)."""

from collections.abc import Mapping
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any, Protocol

from torch import Tensor, nn

from murmur.protocol.errors import OperatorError

from ..compute.precision import Precision
from ..task.job import Job

if TYPE_CHECKING:  # these take a second to import, and are only needed for parallel plans
    from .pipeline import Pipeline
    from .placement import Placement


class Model(Protocol):
    """A task's model on this rank. If it is split, methods are collectives: all ranks must call them.

    Attributes:
        module: The whole model, or the first module on this rank.
        held: This rank's tensors by name.
        parameters: The trained parameters. Raises OperatorError if there are none.
        shared: The same by name, without those that stay at the site.
        local: The tensors that stay at the site for its next round.
        statistics: Floating-point buffers that change in training, such as BatchNorm's, and therefore differ between
            ranks.
    """

    @property
    def module(self) -> nn.Module: ...
    @property
    def held(self) -> nn.Module | Placement: ...
    @property
    def parameters(self) -> list[nn.Parameter]: ...
    @property
    def shared(self) -> dict[str, nn.Parameter]: ...
    @property
    def local(self) -> dict[str, Tensor]: ...
    @property
    def statistics(self) -> list[Tensor]: ...
    @property
    def placement(self) -> Placement | None: ...
    @property
    def pipeline(self) -> Pipeline | None: ...

    def load(self, job: Job) -> None:
        """Load the round's version and the site's local parts.

        Raises:
            BadUpdate: The version is not a canonical model file.
            OperatorError: The version or the local parts belong to another model.
        """
        ...

    def train(self, mode: bool = True) -> None:
        """Set training or evaluation mode; frozen modules keep their buffers."""
        ...

    def outputs(self, inputs: list[Any], precision: Precision) -> list[Any] | None:
        """Return the model's output for each input, or None on a rank without the last layers."""
        ...

    def exchange(self, wrapped: nn.Module, now: bool) -> AbstractContextManager[None]:
        """Return the context for a forward and backward pass. With `now`, the last of a step, gradients are summed."""
        ...

    def trained(self, job: Job) -> Mapping[str, Tensor]:
        """Return the model's tensors. Read each once, in the order of the job's update.

        Those of a split model are sent to rank 0 when they are read.
        """
        ...


def require_parameters(parameters: list[nn.Parameter]) -> list[nn.Parameter]:
    """Return the parameters; raises OperatorError if there are none."""
    if not parameters:
        raise OperatorError("no parameter of the task's model has requires_grad: there is nothing to train")
    return parameters
