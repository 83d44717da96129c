"""Converts the source of a Flower app's initial model to tensors. Imports flwr."""

from collections.abc import Callable, Mapping
from typing import Any

import torch
from flwr.app import ArrayRecord
from flwr.serverapp import ServerApp

from murmur.protocol.errors import OperatorError
from murmur.protocol.tensors import STATISTICS


def first_tensors(
    model: Any, source: str, arrays_of_server_app: Callable[[], ArrayRecord], *, as_list: bool
) -> tuple[dict[str, torch.Tensor], frozenset[str]]:
    """Return a model's tensors by name, and which of them are buffers.

    Args:
        model: A ServerApp, a torch module, a state dict, an ArrayRecord, a list of arrays, or a function that returns
            one of these.
        source: The reference that names it, for messages.
        arrays_of_server_app: A function that returns the model that the ServerApp sends.
        as_list: Whether the app's clients expect a list, as those with a client_fn do.

    Raises:
        OperatorError: The source fails, or gives no model that can be averaged.
    """
    if callable(model) and not isinstance(model, (ServerApp, torch.nn.Module)):
        try:
            model = model()
        except Exception as error:
            raise OperatorError(f"calling {source!r} failed: {type(error).__name__}: {error}") from error
    if isinstance(model, ServerApp):
        model = arrays_of_server_app()

    arrays, buffers = _arrays_by_name(model, source, as_list=as_list)
    tensors = {str(name): torch.as_tensor(array).detach().cpu().clone() for name, array in arrays.items()}

    is_xgboost_model = [(name, tensor.dtype) for name, tensor in tensors.items()] == [("0", torch.uint8)]
    if not is_xgboost_model and not any(tensor.is_floating_point() for tensor in tensors.values()):
        raise OperatorError(f"{source!r} gives a model without floating-point numbers, which has no mean")

    # A model that comes as arrays does not say which of them train, so BatchNorm's buffers are found by name.
    buffers |= {name for name in tensors if name.rpartition(".")[2] in STATISTICS}
    return tensors, frozenset(buffers & tensors.keys())


def _arrays_by_name(model: Any, source: str, *, as_list: bool) -> tuple[Mapping[Any, Any], set[str]]:
    """Return a model's arrays by name, and its buffers if it is a torch module.

    Each step converts one form of a model to a simpler one, until it is a mapping. The arrays of a list get the names
    "0", "1", and so on.
    """
    buffers = set[str]()
    if isinstance(model, torch.nn.Module):
        buffers = {name for name, _ in model.named_buffers(remove_duplicate=False)}
        model = model.state_dict()
        if as_list:
            buffers = {str(number) for number, name in enumerate(model) if name in buffers}
            model = [*model.values()]
    if isinstance(model, ArrayRecord):
        model = {name: array.numpy() for name, array in model.items()}
    if isinstance(model, list | tuple):
        model = {str(number): array for number, array in enumerate(model)}

    if not isinstance(model, Mapping) or not model:
        raise OperatorError(
            f"{source!r} gave a {type(model).__name__}: a ServerApp, a torch module, a state dict, an "
            "ArrayRecord or a list of arrays is needed"
        )
    return model, buffers
