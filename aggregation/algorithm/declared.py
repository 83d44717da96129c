"""The conversion between an algorithm's declared tensors and the values of an update."""

from collections.abc import Mapping
from dataclasses import fields, is_dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from murmur.protocol.algorithms import CustomAlgorithm, SentTensor
from murmur.protocol.errors import OperatorError
from murmur.protocol.reasons import Why

from .base import Algorithm, Sent
from .files import Version
from .tensors import Tensors

Array = np.ndarray[Any, Any]


def declaration_of(algorithm: Algorithm, version: Version, **other_fields: Any) -> CustomAlgorithm:
    """Call the algorithm's `sends`, and return its declaration in the form that both sides of a run use.

    Args:
        algorithm: The run's algorithm.
        version: The version that sites receive. The changes of its buffers are sent along with those of the parameters
            if `sends` keeps them.
        **other_fields: The remaining fields of `CustomAlgorithm`.

    Raises:
        OperatorError: `sends` returns the name of a buffer, or a value that is neither a model's tensor nor a `Sent`.
    """
    class_name = type(algorithm).__name__
    model = version.model
    changed_names = list[str]()
    sends = list[SentTensor]()
    for key, value in algorithm.sends(model).items():
        if key in version.buffers:
            raise OperatorError(
                f"{class_name}.sends declares {key!r}, the name of a buffer of the model: choose another name"
            )
        if isinstance(value, Sent):
            sends.append(SentTensor(name=key, shape=tuple(value.shape), most=value.most, wide=value.wide))
        elif isinstance(value, Tensor) and key in model and value.shape == model[key].shape:  # pyright: ignore[reportUnnecessaryIsInstance]: users write it
            changed_names.append(key)
        else:
            raise OperatorError(
                f"{class_name}.sends declares {key!r}, which is not a tensor of the model: describe it as Sent(shape, "
                "most=...)"
            )

    # Call `sends` again to learn which buffers it keeps. It sees them only here, so nothing else is declared for them.
    if changed_names and version.buffers:
        zeros = {name: torch.zeros(buffer.shape) for name, buffer in version.buffers.items()}
        changed_names += version.buffers.keys() & algorithm.sends(Tensors({**model, **zeros})).keys()

    sends_whole_model = changed_names and {*changed_names} == {*model, *version.buffers}
    return CustomAlgorithm(
        options=options_of(algorithm),
        model=None if sends_whole_model else tuple(sorted(changed_names)),
        sends=tuple(sorted(sends, key=lambda spec: spec.name)),
        **other_fields,
    )


def options_of(algorithm: Algorithm) -> dict[str, bool | int | float | str]:
    """Return those of the algorithm's options that a recipe can contain."""
    if not is_dataclass(algorithm):
        return {}
    options = {field.name: getattr(algorithm, field.name) for field in fields(algorithm)}
    return {name: value for name, value in options.items() if isinstance(value, bool | int | float | str)}


def to_update(custom: CustomAlgorithm, returned: Mapping[str, Tensor], version: Version, class_name: str) -> Tensors:
    """Check what `work` returned against the declaration, and convert it to the tensors of an update.

    Changes of the model only get their wire dtype. Other tensors are divided by their scale, `custom.unit`. They are
    then rounded to int64 if they are declared `wide` (64 bits per value), and otherwise become float32.

    Args:
        custom: The declaration. Its `model` names the tensors whose change is sent; None means all.
        returned: The result of `work`.
        version: The version that the site received. The algorithm does not send its buffers.
        class_name: The algorithm's name for messages.

    Raises:
        OperatorError: A name is missing or undeclared, a shape differs, or a value is not finite or is larger than
            declared. The message never contains a value, because errors leave the site.
    """
    remaining = dict(returned)
    model = version.model
    model_names = model.keys() if custom.model is None else model.keys() & {*custom.model}
    sends = {spec.name: spec for spec in custom.sends}
    shapes = {name: model[name].shape for name in sorted(model_names)}
    shapes |= {spec.name: torch.Size(spec.shape) for spec in custom.sends}

    update = Tensors()
    for name, shape in shapes.items():
        if name not in remaining:
            raise OperatorError(f"{class_name}.work gave no {name!r}, which sends() declares")
        value = _as_real_tensor(remaining.pop(name), f"{class_name}.work gave {name!r}")
        if value.shape != shape:
            raise OperatorError(
                f"{class_name}.work gave {name!r} with the shape {[*value.shape]}, sends() declares {[*shape]}"
            )
        if not value.isfinite().all():
            raise OperatorError(Why.ALGORITHM_DIVERGED(algorithm=class_name, name=name))

        if name in sends:
            spec = sends[name]
            if value.numel() and float(value.double().abs().max()) > spec.most:
                raise OperatorError(
                    f"{class_name}.work gave {name!r} with a value above {spec.most:g}, the `most` that sends() "
                    "declares: nothing was sent. Declare a larger one, or scale the data"
                )
            scaled = value.double() / custom.unit(spec)
            update[name] = scaled.round().long() if spec.wide else scaled.float()
        else:
            update[name] = value.to(wire_dtype(model[name]))

    if remaining:
        undeclared = ", ".join(map(repr, remaining))
        raise OperatorError(f"{class_name}.work gave {undeclared}, which sends() does not declare")
    return update


def _as_real_tensor(value: Any, error_prefix: str) -> Tensor:
    """Convert a tensor, number, array or mask to a CPU tensor; raise OperatorError for anything else, or if complex."""
    try:
        tensor = torch.as_tensor(value).detach().cpu()
    except TypeError, ValueError, RuntimeError:
        raise OperatorError(f"{error_prefix} as a {type(value).__name__}, which is not a tensor") from None
    if tensor.is_complex():
        raise OperatorError(f"{error_prefix} as complex numbers: send torch.view_as_real(...), which can be summed")
    return tensor


def wire_dtype(tensor: Tensor) -> torch.dtype:
    """Return the dtype in which a tensor's change is sent."""
    if not tensor.is_floating_point():
        return torch.int64
    return torch.float64 if tensor.dtype == torch.float64 else torch.float32


def from_sums(
    custom: CustomAlgorithm | None,
    means: Mapping[str, Array],
    totals: Mapping[str, Array],
    weight: float,
    *,
    as_sums: bool,
) -> Tensors:
    """Convert the aggregated updates to the argument of an algorithm's `step`, undoing the scaling of `to_update`.

    Args:
        custom: The declaration of what sites send; None if they train as usual.
        means: The weighted mean of each tensor of the updates.
        totals: The exact weighted sums of the integer tensors. Wide tensors, which are sent as scaled int64, are taken
            from here, because their means are rounded to integers.
        weight: The sum of the weights.
        as_sums: Whether to return weighted sums instead of means.

    Returns:
        The tensors by name. A model's change is float32 (float64 if the model is); values computed by a site are
        float64.
    """
    sends = {spec.name: spec for spec in custom.sends} if custom else {}
    tensors = Tensors()
    for name, array in means.items():
        if custom and name in sends and sends[name].wide:
            total = torch.from_numpy(np.asarray(totals[name], np.float64)) * custom.unit(sends[name])
            tensors[name] = total if as_sums else total / weight
            continue

        mean = torch.from_numpy(np.asarray(array))
        if custom and name in sends:
            mean = mean.double() * custom.unit(sends[name])
        tensors[name] = mean * weight if as_sums else mean
    return tensors
