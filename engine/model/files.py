"""Reads and writes models and updates (trained minus incoming) as files."""

import inspect
import logging
import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

import torch
from torch import Tensor, nn

from murmur.aggregation.algorithm.files import DTYPE_NAMES, TORCH_DTYPES
from murmur.aggregation.control_variates import with_extras
from murmur.protocol.controls import sent_layout
from murmur.protocol.errors import BadUpdate, OperatorError
from murmur.protocol.methods import METHODS, Method
from murmur.protocol.reasons import Why
from murmur.protocol.site_errors import MODEL_DOES_NOT_FIT, OTHER_FROZEN_BASE
from murmur.protocol.system.callables import signature_of
from murmur.protocol.system.files import whole_file
from murmur.protocol.tensors import FLOATS, Layout, TensorSpec, check_file, read_layout, write_chunks

from ..compute.devices import CPU, current_device, move
from ..compute.randomness import derive_seed, seeded
from ..compute.raw_bytes import raw_bytes
from ..data.examples import TARGETS, is_graph, is_text
from ..shared.tasks import values_of
from ..task.kind import TaskKind, kind_of
from ..task.task import Task, optional, task_imports
from .tensor_file import TensorFile
from .tensor_roles import KnownRoles, TensorRoles, assign_roles, is_extra, local_of, set_extra_state

log = logging.getLogger(__name__)

CHUNK = 1 << 18  # elements converted at a time: 1 MiB of F32, to avoid a second copy of a large embedding


def named_tensors(module: nn.Module) -> dict[str, Tensor]:
    """Return the tensors of `module.state_dict()`, detached but not copied, and tied ones only under their first name.

    Complex tensors are viewed as real ones with a last dimension of 2.

    Raises:
        OperatorError: The state has something that a model's file can't hold: extra state that is not a tensor, lazy,
            sparse or partly overlapping tensors, other dtypes, or a name with a comma.
    """
    tensors: dict[str, Tensor] = {}
    for name, value in module.state_dict().items():
        if not isinstance(value, Tensor):
            raise OperatorError(f"{name!r} of the model's state is a {type(value).__name__}; only tensors can travel")
        if nn.parameter.is_lazy(value):
            raise OperatorError(f"{name!r} of the model has no shape yet: call the model once in model(), with zeros")
        if value.layout != torch.strided:
            raise OperatorError(f"{name!r} of the model is sparse: make it dense, or a buffer with persistent=False")
        if value.is_complex():
            value = torch.view_as_real(value)
        if value.dtype not in DTYPE_NAMES:
            raise OperatorError(
                f"{name!r} of the model is {value.dtype}; these travel: {', '.join(map(str, DTYPE_NAMES))}"
            )
        if "," in name:
            raise OperatorError(f"the name {name!r} has a comma, which separates names in a model's file")
        tensors[name] = value

    aliases = _aliases(tensors)
    return {name: tensor for name, tensor in tensors.items() if name not in aliases}


def tied_names(module: nn.Module) -> dict[str, str]:
    """Map the names of tied tensors that a model's file omits to the name under which it contains them."""
    named_tensors(module)  # refuses what has no memory to compare
    aliases = _aliases({name: value for name, value in module.state_dict().items() if isinstance(value, Tensor)})

    # If three or more tensors are tied, follow the chain to its first name.
    for name, original in aliases.items():
        while original in aliases:
            original = aliases[original]
        aliases[name] = original
    return aliases


class _Span(NamedTuple):
    """The addresses [start, end) that a tensor occupies."""

    start: int
    end: int


def _aliases(tensors: Mapping[str, Tensor]) -> dict[str, str]:
    """Map the name of each tensor that is the same as an earlier one to that earlier name.

    Raises OperatorError for tensors that overlap in memory without being the same.
    """
    spans = {name: _span(tensor) for name, tensor in tensors.items() if tensor.numel()}
    names_by_address = sorted(spans, key=lambda name: spans[name])
    names_in_order = list(tensors)

    aliases: dict[str, str] = {}
    for name, next_name in pairwise(names_by_address):
        if spans[next_name].start >= spans[name].end:
            continue

        tensor = tensors[name]
        neighbor = tensors[next_name]
        same_view = (tensor.shape, tensor.stride(), tensor.dtype) == (neighbor.shape, neighbor.stride(), neighbor.dtype)
        if spans[name] != spans[next_name] or not same_view:
            raise OperatorError(
                f"{name!r} and {next_name!r} of the model share some of their memory: tie whole tensors"
            )

        earlier, later = sorted((name, next_name), key=names_in_order.index)
        aliases[later] = earlier
    return aliases


def _span(tensor: Tensor) -> _Span:
    elements = sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True)) + 1
    start = tensor.data_ptr()
    if tensor.is_meta:  # meta tensors all have address 0, so use separate addresses
        storage_id = tensor.untyped_storage()._cdata  # pyright: ignore[reportPrivateUsage]: its identity has no public name
        start = (storage_id << 48) + tensor.storage_offset() * tensor.element_size()
    return _Span(start, start + elements * tensor.element_size())


def roles_of(module: nn.Module, local: Iterable[str] = ()) -> TensorRoles:
    """Return which tensors are sent, frozen, or stay at the site. This hashes the frozen ones, so keep the result.

    Args:
        local: Name patterns of the tensors that stay at the site, as for `Task.local`.

    Raises:
        OperatorError: A model's file can't hold the module's state, or the patterns do not fit the module.
    """
    if isinstance(module, KnownRoles) and module.roles:
        return module.roles
    return assign_roles(module, named_tensors(module), local)


def layout_of(module: nn.Module, parts: TensorRoles | None = None) -> Layout:
    """Return the layout of this model's file, with the tensors that are sent and the names of its buffers."""
    tensors = named_tensors(module)
    parts = parts or roles_of(module)
    layout = _layout_of({name: tensors[name] for name in parts.travels}, parts.buffers, parts.base)
    return replace(layout, frozen=frozenset(parts.resting), library=parts.library, complex=frozenset(parts.complex))


def _layout_of(tensors: Mapping[str, Tensor], buffers: frozenset[str], base: str = "") -> Layout:
    if unsupported := next((name for name, tensor in tensors.items() if tensor.dtype not in DTYPE_NAMES), None):
        raise OperatorError(
            f"{unsupported!r} of the model is {tensors[unsupported].dtype}; "
            f"these travel: {', '.join(map(str, DTYPE_NAMES))}"
        )
    specs = (TensorSpec(name, DTYPE_NAMES[tensor.dtype], tuple(tensor.shape)) for name, tensor in tensors.items())
    return Layout(tuple(specs), buffers & tensors.keys(), base)


def write_model(module: nn.Module, path: Path, parts: TensorRoles | None = None, shared: str = "") -> Layout:
    """Write the tensors of a model that are sent as a canonical safetensors file, and return its layout."""
    return _write_file(replace(layout_of(module, parts), shared=shared), named_tensors(module), path)


def _write_file(layout: Layout, tensors: Mapping[str, Tensor], path: Path, *, durable: bool = True) -> Layout:
    with whole_file(path, durable=durable) as file:
        chunks = (chunk for spec in layout.tensors for chunk in tensor_bytes(tensors[spec.name]))
        write_chunks(file, layout, chunks)
    return layout


def read_model(module: nn.Module, path: Path, parts: TensorRoles | None = None) -> Layout:
    """Copy a file's tensors to the model, and return the model's layout. Control variates in the file are ignored.

    Raises:
        BadUpdate: The file is not a canonical model file.
        OperatorError: It belongs to another model or base. Names, shapes, dtypes and the digest of frozen tensors
            must match exactly; nothing is filled in.
    """
    layout, tensors = map_model(module, path, parts)
    assign(module, tensors)
    return layout


def map_model(module: nn.Module, path: Path, parts: TensorRoles | None = None) -> tuple[Layout, dict[str, Tensor]]:
    """Return the model's layout, and a file's values for it, memory-mapped. Raises as `read_model` does."""
    file_layout = read_layout(path)
    parts = (parts or roles_of(module)).fitting(file_layout)
    layout = layout_of(module, parts)
    incoming = map_tensors(path, check_model(layout, path))
    return layout, {spec.name: incoming[spec.name] for spec in layout.tensors}


@torch.no_grad()
def assign(module: nn.Module, values: Mapping[str, Tensor]) -> None:
    """Copy values to the model's tensors. Raises OperatorError if its state dict has a copy that can't be written."""
    tensors = named_tensors(module)
    for name, value in values.items():
        tensors[name].copy_(value)
    set_extra_state(module, values)

    # If the state dict returns copies, the values above went to temporary tensors. Read it again to find out.
    for name, tensor in named_tensors(module).items():
        if name not in values or tensor.data_ptr() == tensors[name].data_ptr() or tensor.equal(tensors[name]):
            continue

        # Extra state, from a module's `get_extra_state`, may be a copy if that module has a setter for it.
        owner_class = type(module.get_submodule(name.rpartition(".")[0])) if is_extra(name) else nn.Module
        has_setter = owner_class.set_extra_state is not nn.Module.set_extra_state
        if not has_setter:  # a setter may round the value
            raise OperatorError(f"{name!r} of the model's state dict is a copy and can't be loaded: make it a buffer")


def check_model(layout: Layout, path: Path) -> Layout:
    """Check that a file has a model of this layout, and return the file's layout, with an algorithm's extra tensors.

    Raises:
        BadUpdate: The file is not a canonical model file.
        OperatorError: It belongs to another model, or to the same model with another frozen base.
    """
    stored = read_layout(path)
    # Extras are tensors that an algorithm adds to a version, such as SCAFFOLD's control variates. A layout's `base` is
    # the SHA-256 of the frozen tensors, which are not in the file.
    expected = replace(
        with_extras(layout, stored),
        shared=stored.shared,
        frozen=stored.frozen,
        library=stored.library,
        complex=stored.complex,
    )
    only_base_differs = stored.base != layout.base and replace(stored, base=layout.base) == expected
    if only_base_differs:
        raise OperatorError(
            f"the run's frozen base has the SHA-256 {stored.base or '(none)'}, this site's {layout.base or '(none)'}: "
            "every site needs the same. Compare the file that the task builds it from, the task's options, and what "
            "the task freezes",
            summary=OTHER_FROZEN_BASE,
        )

    try:
        check_file(path, expected)
    except BadUpdate as error:
        raise OperatorError(
            f"the run's model does not fit the task's: {error.detail}. "
            "Check the names, dtypes and shapes in its file, and that this site has the run's version of the task",
            summary=MODEL_DOES_NOT_FIT,
        ) from None
    return expected


def initial_model(task: Task, seed: int, path: Path, *, look: Callable[[nn.Module], object] | None = None) -> Layout:
    """Write a run's initial model, reproducibly from the seed, and return the file's layout.

    A task with `first()` supplies the tensors itself. A task without a model gets a file without tensors.

    Sites draw a random frozen part from the fixed seed of `build_model`. Such a model gets all its weights from that
    seed, because the others may have been copied or computed from the frozen ones.

    Args:
        task: The task whose model is created.
        seed: The seed for its random weights.
        path: The file to write.
        look: Called with the module, if there is one, before it is written.

    Raises:
        OperatorError: Nothing of the model would be sent, or its frozen part differs in spite of the same seed, so
            that sites would have different ones.
    """
    layout = draw_model(task, seed, path, look=look)
    if not layout.base:  # the SHA-256 of the frozen tensors
        return layout

    module = build_model(task)
    roles = roles_of(module, local_of(task))
    if roles.base == layout.base:
        return layout

    log.info("the run's seed does not change the first model", extra={"why": "its frozen part is random"})
    layout = write_model(module, path, roles, layout.shared)
    del module  # before another one is built
    if roles_of(build_model(task), local_of(task)).base != layout.base:
        path.unlink()
        raise OperatorError(
            "model() builds a different frozen part each time, although Murmur seeds torch, NumPy and Python: load it "
            "from a file (murmur.load_base), or give its own random generator a fixed seed"
        )
    return layout


def seeded_for_first_model(seed: int) -> AbstractContextManager[Any]:
    """Give the block the random numbers from which a run with this seed draws its initial model."""
    return seeded(derive_seed("initial", seed), current_device())


def draw_model(task: Task, seed: int, path: Path, *, look: Callable[[nn.Module], object] | None = None) -> Layout:
    """Write the model that the task builds from this seed, as `initial_model` does, whatever its frozen part is."""
    with task_imports(task), seeded_for_first_model(seed):
        if (first_tensors := optional(task, "first")) is not None:
            tensors, buffers = first_tensors()
            return write_tensors(tensors, path, buffers)
        if kind_of(task) is TaskKind.DATA_ONLY:
            return write_tensors({}, path)
        module = remove_compile_wrappers(task.model())
    if look is not None:
        look(module)

    roles = roles_of(module, local_of(task))
    if not roles.travels:
        raise OperatorError("nothing of the task's model would travel: all of it is frozen, or stays at the site")
    return write_model(module, path, roles, values_of(task))


def build_model(task: Task, device: torch.device | None = None, seed: str = "model") -> nn.Module:
    """Build the task's model from a fixed seed, because tensors outside of its file must be the same at every site.

    If forward() takes several arguments, a hook lets it be called with one input: a dict or a tuple of them.
    """
    with task_imports(task), seeded(derive_seed(seed), device or current_device()):
        module: Any = task.model()
    if not isinstance(module, nn.Module):
        raise OperatorError(f"the task's model() gave a {type(module).__name__}, not a torch.nn.Module").without_data()

    module = remove_compile_wrappers(module)
    names, required_count = _forward_parameters(module)
    if len(names) > 1:
        module.register_forward_pre_hook(partial(_unpack_input, names, required_count), with_kwargs=True)
    return module


def remove_compile_wrappers(module: nn.Module) -> nn.Module:
    """Undo `torch.compile` wrappers, also of parts, so that tensors have the same names at every site.

    The modules stay compiled, in place, as with `nn.Module.compile`.
    """
    for part in [*module.modules()]:
        for name, child in part.named_children():
            if (inner := _unwrap_compiled(child)) is not child:
                setattr(part, name, inner)
    return _unwrap_compiled(module)


def _unwrap_compiled(module: nn.Module) -> nn.Module:
    """Return the module inside a `torch.compile` wrapper, compiled in place; any other module as it is."""
    if type(module).__name__ != "OptimizedModule":  # importing the class takes a second
        return module
    wrapper: Any = module
    inner = wrapper._orig_mod
    inner._compiled_call_impl = wrapper.dynamo_ctx(inner._call_impl)
    return inner


def _forward_parameters(module: nn.Module) -> tuple[tuple[str, ...], int]:
    """Return the names of the parameters of forward(), and how many have no default."""
    try:
        parameters = signature_of(module.forward).parameters.values()
    except TypeError, ValueError:
        return (), 0

    variadic = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)
    named = [parameter for parameter in parameters if parameter.kind not in variadic]
    required_count = sum(parameter.default is parameter.empty for parameter in named)
    return tuple(parameter.name for parameter in named), required_count


def _unpack_input(
    names: tuple[str, ...], required_count: int, module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Expand one input, a dict, a tuple or a graph, to separate arguments; the target only if forward() asks for it.

    This is a forward pre-hook. `names` are the parameters of forward(), of which `required_count` have no default.
    """
    if len(args) != 1 or kwargs:
        return args, kwargs

    inputs = args[0]
    if isinstance(inputs, Mapping) and (required_count > 1 or names[0] in inputs):
        # Another key may be a misspelt argument, unless it is a text, or no argument is left for it.
        has_all = inputs.keys() >= set(names)
        further_keys = {key for key in inputs if key not in names and (has_all or is_text(inputs[key]))}
        if further_keys - {*TARGETS} and _takes_any_keyword(module):
            further_keys.clear()
        further_keys.update(TARGETS)
        return (), {key: value for key, value in inputs.items() if key in names or key not in further_keys}
    if required_count > 1 and is_graph(inputs):
        return (), {name: getattr(inputs, name) for name in names if getattr(inputs, name, None) is not None}
    if required_count > 1 and isinstance(inputs, (tuple, list)):
        return tuple(inputs), kwargs
    return args, kwargs


def _takes_any_keyword(module: nn.Module) -> bool:
    parameters = signature_of(module.forward).parameters.values()
    return any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters)


def map_tensors(path: Path, layout: Layout, is_wanted: Callable[[str], bool] = lambda name: True) -> dict[str, Tensor]:
    """Memory-map the tensors of a checked file: pages are read on access, and writing changes a private copy."""
    offsets = layout.offsets()
    file_bytes = torch.from_file(str(path), shared=False, size=layout.file_bytes, dtype=torch.uint8)
    return {
        spec.name: file_bytes.narrow(0, offsets[spec.name], spec.nbytes).view(TORCH_DTYPES[spec.dtype]).view(spec.shape)
        for spec in layout.tensors
        if is_wanted(spec.name)
    }


def write_tensors(
    tensors: Mapping[str, Tensor],
    path: Path,
    buffers: frozenset[str] = frozenset(),
    shared: str = "",
    *,
    durable: bool = True,
) -> Layout:
    """Write tensors as a canonical safetensors file. `buffers` names those that are not parameters."""
    return _write_file(replace(_layout_of(tensors, buffers), shared=shared), tensors, path, durable=durable)


def write_update(
    trained: Mapping[str, Tensor], model: Path, path: Path, *, scale: float = 1.0, method: Method = METHODS["plain"]
) -> Layout:
    """Write trained minus incoming, and return its layout, `Layout.update()`: F32 (F64 stays), I64, without BOOL.

    Args:
        trained: The model's tensors by name, from `named_tensors`.
        model: The file that training started from. It is read in chunks.
        path: The file to write. An agent that needs it after a power loss syncs it.
        scale: A factor for the parameters' difference.
        method: It decides which control variates are sent. Those that the model's file lacks are sent whole.

    Raises:
        OperatorError: A value is not finite. Nothing is written, because such an update could not be used.
    """
    version = read_layout(model)
    sent = sent_layout(method, version)
    layout = sent.update()
    differences = deltas(trained, TensorFile(model, version), layout, scale=scale, unscaled=sent.buffers)
    with whole_file(path, durable=False) as file:
        write_chunks(file, layout, (chunk for _, _, delta_D in differences for chunk in tensor_bytes(delta_D)))
    return layout


def deltas(
    trained: Mapping[str, Tensor],
    incoming: Mapping[str, Tensor],
    wire: Layout,
    *,
    scale: float = 1.0,
    unscaled: frozenset[str] = frozenset(),
    chunk: int = CHUNK,
) -> Iterator[tuple[str, slice, Tensor]]:
    """Compute trained minus incoming, in chunks of at most `chunk` elements.

    The arithmetic is on the trained tensor's device, unless the host gets fewer bytes from a narrower tensor itself.
    A value that is not finite and has not changed, as in a mask of -inf, has a difference of 0.

    Args:
        incoming: The tensors before training. One that is missing counts as zeros.
        wire: The layout of the update, which gives the tensors' order and dtypes.
        scale: A factor for all floating-point tensors except those named in `unscaled`.

    Yields:
        A tensor's name, the chunk's position in the flattened tensor, and its differences on the CPU.

    Raises:
        OperatorError: A difference is not finite, or training changed a tensor's shape.
    """
    for spec in wire.tensors:
        dtype = TORCH_DTYPES[spec.dtype]
        is_scaled = scale != 1 and spec.dtype in FLOATS and spec.name not in unscaled
        after = trained[spec.name]  # read once: a split model gathers it from all ranks
        if after.shape != spec.shape:
            raise OperatorError(
                f"training changed the shape of {spec.name!r} to {[*after.shape]}: give it this shape in "
                "model(), for example by calling the model once"
            )

        start = 0
        device = after.device if after.dtype == dtype else CPU
        chunk_pairs = zip(_flat_chunks(after, chunk), _incoming_chunks(incoming, spec, chunk), strict=True)
        for chunk_pair in chunk_pairs:
            after_D, before_D = move(chunk_pair, device)
            delta_D = after_D.to(dtype) - before_D.to(dtype)
            if is_scaled:
                delta_D *= scale

            if not is_finite(delta_D):
                _zero_constant_infinities(spec.name, delta_D, before_D, after_D)

            yield spec.name, slice(start, start + len(delta_D)), delta_D.to(CPU)
            start += len(delta_D)


def _incoming_chunks(incoming: Mapping[str, Tensor], spec: TensorSpec, chunk: int) -> Iterable[Tensor]:
    if spec.name not in incoming:
        return _flat_chunks(torch.zeros((), device=CPU).expand(spec.numel), chunk)
    if isinstance(incoming, TensorFile):
        return incoming.chunks(spec.name, chunk)
    return _flat_chunks(incoming[spec.name], chunk)


def is_finite(tensor: Tensor) -> bool:
    # The sum is not finite if any element is not; on a CPU, this check is 20 times as fast.
    return math.isfinite(tensor.detach().sum()) or bool(tensor.isfinite().all())


def _zero_constant_infinities(name: str, delta_D: Tensor, before_D: Tensor, after_D: Tensor) -> None:
    """Set the difference to 0, in place, where a value was not finite and has not changed, as in a mask of -inf.

    Raises OperatorError if any other difference is not finite.
    """
    constant_D = ~before_D.isfinite() & after_D.isclose(before_D, equal_nan=True)
    if (~before_D.isfinite() & ~constant_D).any():
        raise OperatorError(
            f"{name!r} is infinite at first and changes in training, so it can't be averaged: name it in "
            "the task's `local`, or give it finite values in model(), for example by calling the model once"
        )

    delta_D.masked_fill_(constant_D, 0)
    if not delta_D.isfinite().all():
        refuse_diverged(name)


def refuse_diverged(name: str) -> NoReturn:
    """Raise OperatorError for an update with this tensor not finite."""
    raise OperatorError(Why.DIVERGED(name=name))


def _flat_chunks(tensor: Tensor, chunk: int = CHUNK) -> tuple[Tensor, ...]:
    """Flatten a tensor and split it into chunks. An empty tensor has none."""
    flat = tensor.detach().reshape(-1)
    if 0 < tensor.numel() <= chunk:
        return (flat,)
    return flat.split(chunk) if tensor.numel() else ()


def tensor_bytes(tensor: Tensor) -> Iterator[memoryview]:
    """Yield a tensor's bytes in file format, in chunks."""
    for chunk_D in _flat_chunks(tensor):
        yield raw_bytes(chunk_D.cpu()).numpy().data
