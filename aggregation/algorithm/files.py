"""Read and write versions and server states as tensors, for an algorithm's functions."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor

from murmur.protocol.algorithms import SENT
from murmur.protocol.errors import OperatorError
from murmur.protocol.tensors import Layout, TensorSpec, map_file, read_layout, write_file

from .tensors import Tensors

NAMES = {  # dtype names in files
    torch.float64: "F64",
    torch.float32: "F32",
    torch.bfloat16: "BF16",
    torch.float16: "F16",
    torch.int64: "I64",
    torch.int32: "I32",
    torch.int16: "I16",
    torch.int8: "I8",
    torch.uint8: "U8",
    torch.bool: "BOOL",
}
TYPES = {name: dtype for dtype, name in NAMES.items()}
_MOMENT = "optimizer/"  # prefix for the state of the recipe's own optimizer


@dataclass(kw_only=True)
class ServerState:
    """What a server stores between rounds.

    values: `server.state`. moments: of the recipe's own optimizer. reports: each client's newest metrics. asked: who
    took part in the last round.
    """

    values: dict[str, Any] = field(default_factory=dict[str, Any])
    moments: dict[str, Tensor] = field(default_factory=dict[str, Tensor])
    reports: dict[str, dict[str, float]] = field(default_factory=dict[str, dict[str, float]])
    asked: tuple[str, ...] = ()


@dataclass(kw_only=True)
class Version:
    """A version's tensors: parameters, buffers such as BatchNorm's running means, and those the server adds."""

    model: Tensors = field(default_factory=Tensors)
    buffers: Tensors = field(default_factory=Tensors)
    sent: dict[str, Tensors] = field(default_factory=dict[str, Tensors])


def pack(values: Mapping[str, Any], who: str, **more: Any) -> dict[str, Tensor]:
    """A state as named tensors; one of them contains all other values as JSON.

    more: other JSON values. Raises OperatorError, naming `who`, for a value that can't be stored.
    """
    found = dict[str, Tensor]()
    plain = dict[str, Any]()
    for name, value in values.items():
        if isinstance(value, Tensor):
            found[f"one/{name}"] = value
        elif isinstance(value, Mapping) and all(
            isinstance(t, Tensor) for t in cast("Mapping[str, Any]", value).values()
        ):
            many = cast("Mapping[str, Tensor]", value)
            plain[name] = {"tensors": [*many]}
            found |= {f"many/{len(plain)}/{key}": t for key, t in many.items()}
        else:
            plain[name] = {"value": _plain(value, f"{who} keeps {name!r} in its state, a {type(value).__name__}")}
    text = json.dumps({"state": plain, **more}).encode()
    return found | {"values": torch.frombuffer(bytearray(text), dtype=torch.uint8)}


def _plain(value: Any, where: str) -> Any:
    try:
        again = json.loads(json.dumps(value, allow_nan=False))
    except (TypeError, ValueError) as error:
        raise OperatorError(f"{where}, which can't be saved ({error}): keep tensors, numbers and text") from None
    if again != value and not isinstance(value, tuple):
        raise OperatorError(f"{where}, which would be read back as {str(again)[:80]}: keys must be text")
    return again


def unpack(tensors: Mapping[str, Tensor]) -> tuple[dict[str, Any], dict[str, Any]]:
    """The opposite of `pack`: the state, and the other values."""
    if "values" not in tensors:
        return {}, {}
    more: dict[str, Any] = json.loads(tensors["values"].numpy().tobytes())
    found: dict[str, Any] = {name.removeprefix("one/"): t for name, t in tensors.items() if name.startswith("one/")}
    for number, (name, about) in enumerate(more.pop("state").items(), 1):
        if "value" in about:
            found[name] = about["value"]
        else:
            found[name] = Tensors({key: tensors[f"many/{number}/{key}"] for key in about["tensors"]})
    return found, more


def write_state(path: Path, state: ServerState, who: str) -> None:
    """Write a server's state; raises the same errors as `pack`."""
    tensors = pack(state.values, who, reports=state.reports, asked=state.asked)
    write_tensors(path, tensors | {_MOMENT + name: t for name, t in state.moments.items()})


def read_state(path: Path | None) -> ServerState:
    """Read a server's state; empty if there is no file."""
    if path is None:
        return ServerState()
    tensors = read_tensors(path)
    values, more = unpack(tensors)
    moments = {name.removeprefix(_MOMENT): t for name, t in tensors.items() if name.startswith(_MOMENT)}
    return ServerState(values=values, moments=moments, reports=more["reports"], asked=tuple(more["asked"]))


def read_version(path: Path) -> Version:
    """A version's tensors, copied."""
    found = Version()
    buffers = read_layout(path).buffers
    for name, tensor in read_tensors(path).items():
        if name.startswith(SENT):
            of, _, inner = name.removeprefix(SENT).partition("/")
            found.sent.setdefault(of, Tensors())[inner] = tensor
        else:
            (found.buffers if name in buffers else found.model)[name] = tensor
    return found


def write_version(path: Path, version: Version, like: Layout) -> None:
    """Write a version. like: layout of the previous one, whose dtypes are used."""
    dtypes = {t.name: TYPES[t.dtype] for t in like.tensors}
    beside = {f"{SENT}{of}/{name}": t for of, tensors in version.sent.items() for name, t in tensors.items()}
    named = {**version.model, **version.buffers, **beside}
    named = {name: t.to(dtypes.get(name, t.dtype)) for name, t in named.items()}
    write_tensors(path, named, frozenset({*version.buffers, *beside}), like.base)


def read_tensors(path: Path) -> dict[str, Tensor]:
    """Copies of a file's tensors."""
    layout = read_layout(path)
    arrays = map_file(path, layout)
    return {t.name: as_tensor(arrays[t.name], t.dtype) for t in layout.tensors}


def as_tensor(array: np.ndarray[Any, Any], dtype: str) -> Tensor:
    """A copy of a file's array."""
    if dtype == "BF16":
        return torch.from_numpy(array.view(np.int16).copy()).view(torch.bfloat16)
    return torch.from_numpy(np.array(array))


def write_tensors(
    path: Path, tensors: Mapping[str, Tensor], buffers: frozenset[str] = frozenset(), base: str = ""
) -> None:
    """Write a file; raises OperatorError for an unsupported dtype."""
    if odd := next((name for name, t in tensors.items() if t.dtype not in NAMES), None):
        raise OperatorError(f"{odd!r} is {tensors[odd].dtype}; these can be kept: {', '.join(map(str, NAMES))}")
    flat = {name: t.detach().cpu().contiguous() for name, t in tensors.items()}
    arrays = {
        name: t.view(torch.int16).numpy().view(np.uint16) if t.dtype == torch.bfloat16 else t.numpy()
        for name, t in flat.items()
    }
    specs = (TensorSpec(name, NAMES[t.dtype], tuple(t.shape)) for name, t in flat.items())
    write_file(path, arrays, Layout(tuple(specs), buffers, base))
