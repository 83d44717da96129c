"""Divides a model's tensors: those that are sent, the frozen base, and those that stay at the site."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase

import torch
from torch import Tensor, nn

from murmur.protocol.encoding import canonical_json
from murmur.protocol.errors import OperatorError
from murmur.protocol.tensors import Layout

from ...task import Task

CHUNK = 1 << 20  # elements hashed at a time
EXTRA = "_extra_state"  # torch's name for the result of a module's get_extra_state()


@dataclass(frozen=True, kw_only=True, slots=True)
class TensorRoles:
    """Names from a model's state dict; each tensor has one role, tied ones under their first name.

    travels: trained parameters, persistent buffers of modules that train, and extra state; `buffers`: the last two.
    frozen: all others that are not local. The task creates them, the same at every site: `base` is their SHA-256, "" if
    there are none.
    local: the names in `task.local`, without local parameters that are not trained, which nobody needs.
    """

    travels: tuple[str, ...]
    buffers: frozenset[str]
    frozen: tuple[str, ...] = ()
    local: tuple[str, ...] = ()
    base: str = ""

    def fitting(self, version: Layout) -> TensorRoles:
        """These roles adapted to a version's file: release 0.1.0 included frozen tensors and no digest.

        Files of earlier releases also list extra state as a parameter.
        """
        roles = replace(self, buffers=frozenset(n for n in self.buffers if not is_extra(n) or n in version.buffers))
        if not self.frozen or version.base or not {t.name for t in version.tensors}.issuperset(self.frozen):
            return roles
        return replace(roles, travels=self.travels + self.frozen, frozen=(), base="")


def local_of(task: Task) -> tuple[str, ...]:
    """The name patterns of tensors that the task keeps at its site; empty by default."""
    patterns: object = getattr(task, "local", ())
    if not isinstance(patterns, (tuple, list)) or not all(isinstance(p, str) for p in patterns):
        raise OperatorError(f'the task\'s local is {patterns!r}: write a tuple of name patterns, as ("head.*",)')
    return tuple(patterns)


def divide(module: nn.Module, tensors: Mapping[str, Tensor], local: Iterable[str] = ()) -> TensorRoles:
    """Assign the model's tensors to roles; reads all frozen ones once for their digest.

    tensors: from `named_tensors`. local: shell-style patterns. Raises OperatorError for a pattern that matches nothing,
    and for a tensor that is tied to one that stays at the site.
    """
    patterns = tuple(local)
    parameters = dict(module.named_parameters(remove_duplicate=False))
    owners = {name: _owner(module, name) for name, _ in module.named_buffers(remove_duplicate=False)}
    _check_local(module, patterns)
    travels: list[str] = []
    frozen: list[str] = []
    kept: list[str] = []
    for name in tensors:
        trains = parameters[name].requires_grad if name in parameters else True
        if _fits(name, patterns):
            kept += [name] if trains else []
        elif trains and (name not in owners or _trains(owners[name])):
            travels.append(name)
        else:
            frozen.append(name)
    base = digest({name: tensors[name] for name in frozen}) if frozen else ""
    buffers = frozenset(name for name in travels if name in owners or is_extra(name))
    return TensorRoles(travels=tuple(travels), buffers=buffers, frozen=tuple(frozen), local=tuple(kept), base=base)


def is_extra(name: str) -> bool:
    return name.rpartition(".")[2] == EXTRA


def extra_state(module: nn.Module) -> dict[str, Tensor]:
    """The tensors that `get_extra_state` returns. They may be copies, so write them with `set_extra_state`."""
    parts = ((p, m) for p, m in module.named_modules() if type(m).get_extra_state is not nn.Module.get_extra_state)
    values = {f"{path}.{EXTRA}".lstrip("."): part.get_extra_state() for path, part in parts}
    return {name: value.detach() for name, value in values.items() if isinstance(value, Tensor)}


def set_extra_state(module: nn.Module, tensors: Mapping[str, Tensor]) -> None:
    """Give copies of those tensors that are extra state to their modules."""
    for name in filter(is_extra, tensors):
        part = module.get_submodule(name.rpartition(".")[0])
        if type(part).set_extra_state is not nn.Module.set_extra_state:
            part.set_extra_state(tensors[name].to(part.get_extra_state().device, copy=True))


def still(module: nn.Module, parts: TensorRoles) -> list[nn.Module]:
    """Modules with frozen buffers, such as BatchNorm in a frozen part: their statistics must not change."""
    frozen = set(parts.frozen)
    owners = dict.fromkeys(name.rpartition(".")[0] for name, _ in module.named_buffers() if name in frozen)
    return [module.get_submodule(name) for name in owners]


def digest(tensors: Mapping[str, Tensor]) -> str:
    """SHA-256 of names, dtypes, shapes and bytes, in the order of names."""
    found = hashlib.sha256()
    for name in sorted(tensors):
        tensor = tensors[name].detach()
        if tensor.is_meta:
            raise OperatorError(f"the frozen tensor {name!r} of the model has no values: model() must load them")
        found.update(canonical_json([name, str(tensor.dtype), list(tensor.shape)]))
        for chunk in tensor.reshape(-1).split(CHUNK) if tensor.numel() else ():
            found.update(chunk.cpu().contiguous().view(torch.uint8).numpy().data)
    return found.hexdigest()


def _owner(module: nn.Module, buffer: str) -> nn.Module:
    """The nearest parent of a buffer with parameters, else the model, because BatchNorm may have no parameters."""
    where = buffer.rpartition(".")[0]
    while where and next(module.get_submodule(where).parameters(), None) is None:
        where = where.rpartition(".")[0]
    return module.get_submodule(where)


def _trains(module: nn.Module) -> bool:
    parameters = list(module.parameters())
    return not parameters or any(p.requires_grad for p in parameters)


def _fits(name: str, patterns: tuple[str, ...]) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in patterns)


def _check_local(module: nn.Module, patterns: tuple[str, ...]) -> None:
    if not patterns:
        return
    state = module.state_dict(keep_vars=True)
    if idle := [p for p in patterns if not any(fnmatchcase(name, p) for name in state)]:
        raise OperatorError(f"the task's local names {idle[0]!r}, which matches no tensor of the model")
    first: dict[tuple[int, torch.Size], str] = {}
    for name, tensor in state.items():
        if tensor.numel():
            other = first.setdefault((tensor.data_ptr(), tensor.shape), name)
            if _fits(name, patterns) != _fits(other, patterns):
                stays, goes = (name, other) if _fits(name, patterns) else (other, name)
                raise OperatorError(
                    f"{stays!r} of the model stays at the site, and {goes!r}, which is tied to it, does not: name both "
                    "in the task's local, or untie them"
                )
