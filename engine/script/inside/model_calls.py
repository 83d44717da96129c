"""How Murmur calls a script's model with a batch, and whether the script's loop has done the same."""

from collections.abc import Collection, Mapping
from inspect import Parameter, Signature
from typing import Any, NamedTuple

from torch import Tensor, nn

from murmur.protocol.errors import OperatorError
from murmur.protocol.system.callables import signature_of

from ...compute.trees import tensors_of
from ...data.examples import TARGETS
from .output_meaning import have_same_values

_WITHOUT_EFFECT = {"num_items_in_batch", "return_dict", "use_cache"}  # on the logits of a model of transformers


class Arguments(NamedTuple):
    positional: tuple[Any, ...]
    named: dict[str, Any]

    @staticmethod
    def of(inputs: Any) -> Arguments:
        """Return the arguments for one tensor, tuple or dict."""
        if isinstance(inputs, Mapping):
            return Arguments((), dict(inputs))
        return Arguments(inputs if isinstance(inputs, tuple) else (inputs,), {})


class OneArgument(nn.Module):
    """A model whose arguments are one tensor, tuple or dict."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.model = model

    def forward(self, inputs: Any) -> Any:
        positional, named = Arguments.of(inputs)
        return self.model(*positional, **named)


def split_batch(batch: Any, network: nn.Module, keywords: Collection[str]) -> tuple[Any, Any]:
    """Return the inputs and the target. Of a dict, the inputs are the `keywords` and what `forward` names."""
    if isinstance(batch, Mapping) and (target := next((key for key in TARGETS if key in batch), None)):
        tensors = {key: value for key, value in batch.items() if key != target and isinstance(value, Tensor)}
        names = {*keywords, *signature_of(network.forward).parameters}
        named = {key: value for key, value in tensors.items() if key in names}
        return named or tuple(tensors.values()), batch[target]
    if isinstance(batch, list | tuple) and len(batch) > 1:
        return batch[0] if len(batch) == 2 else tuple(batch[:-1]), batch[-1]
    raise OperatorError("a batch of the script has no inputs and target: give murmur.epochs such data as `test`")


def is_same_call(network: nn.Module, of_loop: Arguments, inputs: Any, target: Tensor) -> bool:
    """Return whether the loop has passed these inputs. It may add the target, for a model that computes its loss."""
    signature = signature_of(network.forward)
    try:
        own = _by_name(signature, Arguments.of(inputs))
        given = _by_name(signature, of_loop)
    except TypeError:
        return False

    for name in given.keys() - own.keys() - _WITHOUT_EFFECT:
        value = given[name]
        if isinstance(value, Tensor):
            has_effect = not have_same_values(value, target)
        else:
            default = signature.parameters[name].default if name in signature.parameters else None
            has_effect = not isinstance(value, int | float | str | None) or value != default
        if has_effect:
            return False
    return all(name in given and _are_same(given[name], value) for name, value in own.items())


def _by_name(signature: Signature, arguments: Arguments) -> dict[str, Any]:
    bound = dict(signature.bind(*arguments.positional, **arguments.named).arguments)
    for name, parameter in signature.parameters.items():
        if parameter.kind is Parameter.VAR_KEYWORD:
            bound |= bound.pop(name, {})
    return bound


def _are_same(first: Any, second: Any) -> bool:
    firsts = tensors_of(first)
    seconds = tensors_of(second)
    return 0 < len(firsts) == len(seconds) and all(map(_is_same_tensor, firsts, seconds, strict=True))


def _is_same_tensor(first: Tensor, second: Tensor) -> bool:
    has_same_form = first.shape == second.shape and first.is_floating_point() == second.is_floating_point()
    return has_same_form and have_same_values(first, second)
