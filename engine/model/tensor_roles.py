"""Divides a model's tensors: those that are sent, the frozen base, and those that stay at the site."""

import hashlib
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, replace
from fnmatch import fnmatchcase
from typing import Any

import torch
from torch import Tensor, nn

from murmur.protocol.data_names import NAME_KINDS, NameKind
from murmur.protocol.encoding import canonical_json
from murmur.protocol.errors import OperatorError
from murmur.protocol.tensors import Layout

from ..compute.raw_bytes import raw_bytes
from ..task.task import Task

CHUNK = 1 << 20  # elements hashed at a time
EXTRA = "_extra_state"  # torch's name for the result of a module's get_extra_state()


@dataclass(frozen=True, kw_only=True, slots=True)
class TensorRoles:
    """Names from a model's state dict; each tensor has one role, tied ones under their first name.

    Attributes:
        travels: What is sent: trained parameters, persistent buffers of modules that train, and extra state.
        buffers: The buffers and extra state among those.
        frozen: All others that are not local. The task creates them, the same at every site.
        local: The names in `task.local`, without local parameters that are not trained, which are not needed.
        base: The SHA-256 of the frozen tensors, or "" if there are none.
        resting: The parameters that a script has frozen, and that are sent nevertheless.
        library: As in `Layout`.
        complex: The same.
    """

    travels: tuple[str, ...]
    buffers: frozenset[str]
    frozen: tuple[str, ...] = ()
    local: tuple[str, ...] = ()
    base: str = ""
    resting: tuple[str, ...] = ()
    library: str = ""
    complex: tuple[str, ...] = ()

    @classmethod
    def from_json(cls, fields: Mapping[str, Any]) -> TensorRoles:
        names = {key: tuple(fields[key]) for key in ("travels", "frozen", "local", "resting", "complex")}
        return cls(**names, buffers=frozenset(fields["buffers"]), base=fields["base"], library=fields["library"])

    def to_json(self) -> dict[str, Any]:
        return asdict(self) | {"buffers": sorted(self.buffers)}

    def fitting(self, version: Layout) -> TensorRoles:
        """Return these roles adapted to a version's file, which an earlier release may have written.

        Release 0.1.0 included frozen tensors and no digest. Earlier releases also list extra state as a parameter.
        """
        buffers = frozenset(name for name in self.buffers if not is_extra(name) or name in version.buffers)
        roles = replace(self, buffers=buffers)
        if not self.frozen or version.base:
            return roles

        names_in_file = {spec.name for spec in version.tensors}
        if not names_in_file.issuperset(self.frozen):
            return roles
        return replace(roles, travels=self.travels + self.frozen, frozen=(), base="")


class KnownRoles(nn.Module):
    """A module that may bring its `roles`, because another process has its frozen base."""

    roles: TensorRoles | None = None


def local_of(task: Task) -> tuple[str, ...]:
    """Return the name patterns of tensors that the task keeps at its site; none by default."""
    patterns: object = getattr(task, "local", ())
    if not isinstance(patterns, (tuple, list)) or not all(isinstance(pattern, str) for pattern in patterns):
        raise OperatorError(f'the task\'s local is {patterns!r}: write a tuple of name patterns, as ("head.*",)')
    return tuple(patterns)


def assign_roles(module: nn.Module, tensors: Mapping[str, Tensor], local: Iterable[str] = ()) -> TensorRoles:
    """Assign the model's tensors to roles. This reads all frozen ones once for their digest.

    A buffer is frozen if the nearest module around it that has parameters trains none of them.

    Args:
        tensors: The model's tensors, from `named_tensors`.
        local: Shell-style name patterns of the tensors that stay at the site.

    Raises:
        OperatorError: A pattern matches nothing, or only one of two tied tensors stays at the site.
    """
    patterns = tuple(local)
    parameters = dict(module.named_parameters(remove_duplicate=False))
    buffer_owners = {name: _owner(module, name) for name, _ in module.named_buffers(remove_duplicate=False)}
    _check_local(module, patterns)

    travels: list[str] = []
    frozen: list[str] = []
    stays: list[str] = []
    for name in tensors:
        trains = parameters[name].requires_grad if name in parameters else True
        if _matches(name, patterns):
            if trains:
                stays.append(name)
        elif trains and (name not in buffer_owners or _trains(buffer_owners[name])):
            travels.append(name)
        else:
            frozen.append(name)

    base = digest({name: tensors[name] for name in frozen}) if frozen else ""
    buffers = frozenset(name for name in travels if name in buffer_owners or is_extra(name))
    return TensorRoles(travels=tuple(travels), buffers=buffers, frozen=tuple(frozen), local=tuple(stays), base=base)


def is_extra(name: str) -> bool:
    """Return whether a name in a state dict is that of a module's extra state."""
    return name.rpartition(".")[2] == EXTRA


def extra_state(module: nn.Module) -> dict[str, Tensor]:
    """Return the tensors of `get_extra_state` by name. They may be copies, so write them with `set_extra_state`."""
    values = {
        f"{path}.{EXTRA}".lstrip("."): part.get_extra_state()
        for path, part in module.named_modules()
        if type(part).get_extra_state is not nn.Module.get_extra_state
    }
    return {name: value.detach() for name, value in values.items() if isinstance(value, Tensor)}


def set_extra_state(module: nn.Module, tensors: Mapping[str, Tensor]) -> None:
    """Give copies of those tensors that are extra state to their modules."""
    for name in filter(is_extra, tensors):
        part = module.get_submodule(name.rpartition(".")[0])
        if type(part).set_extra_state is not nn.Module.set_extra_state:
            part.set_extra_state(tensors[name].to(part.get_extra_state().device, copy=True))


def modules_with_frozen_buffers(module: nn.Module, parts: TensorRoles) -> list[nn.Module]:
    """Return the modules with frozen buffers, such as BatchNorm in a frozen part, whose statistics must not change."""
    frozen = set(parts.frozen)
    owners = dict.fromkeys(name.rpartition(".")[0] for name, _ in module.named_buffers() if name in frozen)
    return [module.get_submodule(name) for name in owners]


def digest(tensors: Mapping[str, Tensor]) -> str:
    """Return the SHA-256 of the tensors' names, dtypes, shapes and bytes, in the order of names."""
    sha256 = hashlib.sha256()
    for name in sorted(tensors):
        tensor = tensors[name].detach()
        if tensor.is_meta:
            raise OperatorError(f"the frozen tensor {name!r} of the model has no values: model() must load them")

        sha256.update(canonical_json([name, str(tensor.dtype), list(tensor.shape)]))
        if tensor.numel():
            for chunk in tensor.reshape(-1).split(CHUNK):
                sha256.update(raw_bytes(chunk.cpu()).numpy().data)
    return sha256.hexdigest()


def _owner(module: nn.Module, buffer: str) -> nn.Module:
    """Return the nearest parent of a buffer that has parameters, else the model. BatchNorm may have none itself."""
    path = buffer.rpartition(".")[0]
    while path and next(module.get_submodule(path).parameters(), None) is None:
        path = path.rpartition(".")[0]
    return module.get_submodule(path)


def _trains(module: nn.Module) -> bool:
    parameters = list(module.parameters())
    return not parameters or any(parameter.requires_grad for parameter in parameters)


def _matches(name: str, patterns: tuple[str, ...]) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in patterns)


def _check_local(module: nn.Module, patterns: tuple[str, ...]) -> None:
    """Raise OperatorError if a pattern of the task's `local` matches nothing, or only one of two tied tensors."""
    if not patterns:
        return

    state = module.state_dict(keep_vars=True)
    unmatched = [pattern for pattern in patterns if not any(fnmatchcase(name, pattern) for name in state)]
    if unmatched:
        raise OperatorError(f"the task's local names {unmatched[0]!r}, which matches no tensor of the model")

    first_names: dict[tuple[int, torch.Size], str] = {}  # by address and shape, which tied tensors share
    for name, tensor in state.items():
        if not tensor.numel():
            continue
        first_name = first_names.setdefault((tensor.data_ptr(), tensor.shape), name)
        is_local = _matches(name, patterns)
        if is_local != _matches(first_name, patterns):
            local_name, sent_name = (name, first_name) if is_local else (first_name, name)
            raise OperatorError(
                f"{local_name!r} of the model stays at the site, and {sent_name!r}, which is tied to it, does not: "
                "name both in the task's local, or untie them"
            )


def shared_kinds(task: Task, module: nn.Module) -> tuple[NameKind, ...]:
    """Return what must mean the same at all sites. With a local first or last layer, columns or classes may differ."""
    patterns = local_of(task)
    if not patterns:
        return NAME_KINDS

    weights = [name for name, tensor in module.named_parameters() if nn.parameter.is_lazy(tensor) or tensor.ndim > 1]
    layer_weights: dict[NameKind, list[str]] = {"columns": weights[:1], "classes": weights[-1:]}
    return tuple(
        kind
        for kind, names in layer_weights.items()
        if not any(fnmatchcase(name, pattern) for name in names for pattern in patterns)
    )
