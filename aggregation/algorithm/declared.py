"""Converts between an algorithm's declared tensors and the values of an update."""

from __future__ import annotations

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


def declared(algorithm: Algorithm, version: Version, **about: Any) -> CustomAlgorithm:
    """What sites send with this version, as both sides of a run know it. Raises OperatorError for anything but tensors.

    about: the other fields of `CustomAlgorithm`. Buffers are sent with the model's change if `sends` keeps them.
    """
    who = type(algorithm).__name__
    changes = list[str]()
    sends = list[SentTensor]()
    model = version.model
    for key, value in algorithm.sends(model).items():
        if key in version.buffers:
            raise OperatorError(f"{who}.sends declares {key!r}, the name of a buffer of the model: choose another name")
        if isinstance(value, Sent):
            sends.append(SentTensor(name=key, shape=tuple(value.shape), most=value.most, wide=value.wide))
        elif isinstance(value, Tensor) and key in model and value.shape == model[key].shape:  # pyright: ignore[reportUnnecessaryIsInstance]: users write it
            changes.append(key)
        else:
            raise OperatorError(
                f"{who}.sends declares {key!r}, which is not a tensor of the model: describe it as Sent(shape, "
                "most=...)"
            )
    if changes and version.buffers:  # `sends` sees buffers only here, so that nothing else is declared for them
        zeros = {name: torch.zeros(buffer.shape) for name, buffer in version.buffers.items()}
        changes += version.buffers.keys() & algorithm.sends(Tensors({**model, **zeros})).keys()
    return CustomAlgorithm(
        options=options_of(algorithm),
        model=None if changes and {*changes} == {*model, *version.buffers} else tuple(sorted(changes)),
        sends=tuple(sorted(sends, key=lambda t: t.name)),
        **about,
    )


def options_of(algorithm: Algorithm) -> dict[str, bool | int | float | str]:
    """The algorithm's options that a recipe can contain."""
    found = {f.name: getattr(algorithm, f.name) for f in fields(algorithm)} if is_dataclass(algorithm) else {}
    return {name: value for name, value in found.items() if isinstance(value, bool | int | float | str)}


def to_update(custom: CustomAlgorithm, given: Mapping[str, Tensor], version: Version, who: str) -> Tensors:
    """Check what `work` returned against the declaration, and convert it to the tensors of an update.

    version: that the site received; the algorithm does not send its buffers.
    Raises OperatorError for a name or shape that was not declared, and for a value that is not finite or larger than
    declared. The message never contains a value, because errors leave the site.
    """
    left = dict(given)
    found = Tensors()
    start = version.model
    names = start.keys() if custom.model is None else start.keys() & {*custom.model}
    shapes = {name: start[name].shape for name in sorted(names)}
    sends = {t.name: t for t in custom.sends}
    for name, shape in {**shapes, **{t.name: torch.Size(t.shape) for t in custom.sends}}.items():
        if name not in left:
            raise OperatorError(f"{who}.work gave no {name!r}, which sends() declares")
        value = _numbers(left.pop(name), f"{who}.work gave {name!r}")
        if value.shape != shape:
            raise OperatorError(
                f"{who}.work gave {name!r} with the shape {[*value.shape]}, sends() declares {[*shape]}"
            )
        if not value.isfinite().all():
            raise OperatorError(Why.ALGORITHM_DIVERGED(algorithm=who, name=name))
        if name in sends:
            if value.numel() and float(value.double().abs().max()) > sends[name].most:
                raise OperatorError(
                    f"{who}.work gave {name!r} with a value above {sends[name].most:g}, the `most` that sends() "
                    "declares: nothing was sent. Declare a larger one, or scale the data"
                )
            scaled = value.double() / custom.unit(sends[name])
            found[name] = scaled.round().long() if sends[name].wide else scaled.float()
        else:
            found[name] = value.to(wire_dtype(start[name]))
    if left:
        raise OperatorError(f"{who}.work gave {', '.join(map(repr, left))}, which sends() does not declare")
    return found


def _numbers(value: Any, what: str) -> Tensor:
    """A number, an array or a mask is as good as a tensor."""
    try:
        tensor = torch.as_tensor(value).detach().cpu()
    except (TypeError, ValueError, RuntimeError):
        raise OperatorError(f"{what} as a {type(value).__name__}, which is not a tensor") from None
    if tensor.is_complex():
        raise OperatorError(f"{what} as complex numbers: send torch.view_as_real(...), which can be summed")
    return tensor


def wire_dtype(t: Tensor) -> torch.dtype:
    """The dtype in which a tensor's change is sent."""
    if not t.is_floating_point():
        return torch.int64
    return torch.float64 if t.dtype == torch.float64 else torch.float32


def from_sums(
    custom: CustomAlgorithm | None,
    means: Mapping[str, Array],
    totals: Mapping[str, Array],
    weight: float,
    *,
    as_sums: bool,
) -> Tensors:
    """The argument of `step`. means, totals, weight: of the updates, as in `rounds.steps.Mean`.

    A model's change is float32 (float64 if the model is), values computed by a site are float64.
    """
    sends = {t.name: t for t in custom.sends} if custom else {}
    found = Tensors()
    for name, array in means.items():
        if name in sends and custom and sends[name].wide:
            whole = torch.from_numpy(np.asarray(totals[name], np.float64)) * custom.unit(sends[name])
            found[name] = whole if as_sums else whole / weight
            continue
        value = torch.from_numpy(np.asarray(array))
        if name in sends and custom:
            value = value.double() * custom.unit(sends[name])
        found[name] = value * weight if as_sums else value
    return found
