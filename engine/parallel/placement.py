"""Distributes a model over ranks: creates, loads, trains and gathers it.

The order is that of torchtitan: model without memory -> pipeline stages -> tensor parallel -> activation checkpointing
-> sharding. `parameters` are plain tensors with this rank's parts, so that the optimizer, the proximal term,
checkpoints and all elementwise operations work without changes.
"""

import itertools
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp import CPUOffloadPolicy, FSDPModule, OffloadPolicy, fully_shard
from torch.distributed.tensor import DTensor, Shard
from torch.distributed.tensor.parallel import parallelize_module

from murmur.protocol.errors import OperatorError
from murmur.protocol.recipes.training import Parallel
from murmur.protocol.tensors import Layout

from ..compute.host_memory import return_large_blocks
from ..model.files import TORCH_DTYPES, build_model, check_model, layout_of, map_tensors, named_tensors, roles_of
from ..model.layer_modes import mode_warnings
from ..model.meta_model import build_without_weights
from ..model.saved_layers import SavedLayer
from ..model.tensor_roles import local_of, modules_with_frozen_buffers
from ..task.task import Task, optional
from .batch_norm import batch_norms
from .in_place import copy_output_views, wrapping
from .mesh import Mesh
from .pipeline import Stage
from .recomputing import checkpoint_activations
from .splitting import blocks, shares_parameters, stages, tensor_plan
from .withheld_weights import withhold_weights

_Allocated = dict[nn.Parameter, nn.Parameter]  # for each parameter on the meta device, the one with memory


@dataclass(frozen=True, kw_only=True, slots=True)
class TensorPart:
    """Which ranks have which part of one of the model's tensors.

    Attributes:
        positions: The positions on the axis `pipeline`. A weight that several stages use has a copy at each.
        cut: The dimension that is divided along the axis `tensor`, if any.
        sharded: Whether each part's first dimension is also divided along the axis `shard`.
    """

    positions: tuple[int, ...]
    cut: int | None
    sharded: bool


class _Slot(NamedTuple):
    """A place where a module holds a parameter or buffer. A tied tensor has several."""

    module: nn.Module
    attribute: str
    name: str | None  # the tensor's first name in the model's state; None if it is not part of the state


class _TrainedParameter(NamedTuple):
    """A trained parameter in its two forms, which are the same object if the parameter is not divided."""

    name: str
    placed: nn.Parameter  # what the module uses; a DTensor if it is divided
    local: nn.Parameter  # what the optimizer uses: this rank's part as a plain tensor with the same memory


class Placement:
    """This rank's part of a task's model. All ranks of the mesh create, load and gather it together.

    Attributes:
        modules: This rank's modules by stage number. Without a pipeline, there is a single one.
        parameters: This rank's parts of the trained parameters, as plain tensors that share the modules' memory.
        trained: The same parts by name.
        parts: How each tensor of the whole model is divided, by name.
        size: The number of elements in the whole model's parameters.
        frozen_buffer_modules: The modules with frozen buffers, which must stay in evaluation mode.
        mode_warnings: Where the modes of layers may differ from those in a script.
        normalizes_batch: Whether the whole model has a BatchNorm.
        stages: The number of stages over all ranks.
        cuts: For a chain of layers, the index of each stage's first layer, followed by the number of layers. Empty
            without a pipeline, or if the task defines its stages.
    """

    def __init__(
        self, task: Task, plan: Parallel, mesh: Mesh, inputs: Callable[[], Any], cuts: Sequence[int] = ()
    ) -> None:
        """Divide the task's model and allocate this rank's part. Only frozen tensors have values until `load`.

        Args:
            task: The task whose model is divided.
            plan: The recipe's `parallel` settings.
            mesh: The ranks, arranged according to the plan.
            inputs: A function that returns the inputs of a few examples, for measuring layers.
            cuts: Where to cut a chain of layers. If empty, the cuts are estimated.

        Raises:
            OperatorError: The model can't be divided according to the plan.
        """
        # From now on, the process returns large freed blocks to the system, because they would fragment its memory.
        return_large_blocks()
        self.mesh = mesh
        self._plan = plan
        model = build_without_weights(task)  # its parameters are on the meta device and take no memory
        self._check_supported(model, task)
        self.size = sum(parameter.numel() for parameter in model.parameters())
        self.normalizes_batch = bool(batch_norms(model))

        # Frozen tensors are not in a version's file, so their values must come from the task's real model.
        has_frozen = any(not parameter.requires_grad for parameter in model.parameters())
        source_model = build_model(task) if has_frozen else model
        # The roles say which tensors are sent and which are frozen. The layout below lists only those that are sent.
        roles = roles_of(source_model)
        frozen_values = named_tensors(source_model)
        frozen_values = {name: frozen_values[name] for name in roles.frozen}

        self._model = model
        self._layout = layout_of(model, roles)
        self.frozen_buffer_modules = modules_with_frozen_buffers(model, roles)
        self.mode_warnings = mode_warnings(model, self.frozen_buffer_modules)
        self._specs = {tensor.name: tensor for tensor in self._layout.tensors}

        # Record each tensor's name and places first, because dividing the model replaces the tensors.
        state = model.state_dict(keep_vars=True)
        name_by_id = {id(state[name]): name for name in named_tensors(model)}
        slots = _find_slots(model, name_by_id)

        # Divide the model into pipeline stages, and its layers along `tensor`.
        all_stages = self._split_into_stages(task, inputs, cuts)
        self.stages = len(all_stages)
        self.cuts = self._chain_cuts(task, all_stages)
        positions = self._pipeline_positions(all_stages, name_by_id)
        untied_blocks = [block for block in blocks(task, model) if not shares_parameters(block, model)]
        if mesh.size("tensor") > 1:
            self._cut_layers(task)
        self.parts = self._describe_parts(slots, positions)

        # Allocate and shard this rank's stages. Stages are assigned to the pipeline's positions in turn.
        position = mesh.position("pipeline")
        self._allocated: _Allocated = {}
        stages_here = {number: all_stages[number] for number in range(position, len(all_stages), mesh.size("pipeline"))}
        modules_here = {module for stage in stages_here.values() for module in stage.modules()}
        self.modules = {
            number: self._allocate_stage(number, stage, untied_blocks) for number, stage in stages_here.items()
        }

        self._index_tensors(slots, modules_here)
        self.trained = {parameter.name: parameter.local for parameter in self._trained_parameters}
        trained_names = {name_by_id[id(tensor)] for tensor in state.values() if _is_trained(tensor)}
        self._tied_names = sorted(name for name in trained_names if len(self.parts[name].positions) > 1)

        # A rank with nothing to train still needs an optimizer, which adjusts fp16's loss scale like the others.
        self._placeholder = nn.Parameter(torch.zeros(1, device=mesh.ranks.device))
        self.parameters = [*self.trained.values()]
        if trained_names and not self.parameters:
            self.parameters = [self._placeholder]
        self._fill(frozen_values)
        self.withhold_weights(task)

    def withhold_weights(self, task: Task) -> None:
        """Make the task's own reference to its model, if it keeps one, raise OperatorError when weights are read."""
        withhold_weights(task, self._model)

    # Construction

    def _check_supported(self, model: nn.Module, task: Task) -> None:
        """Raise OperatorError for a task or model that can't be divided along the mesh's axes."""
        if local_of(task):
            raise OperatorError(
                "parallel.shard, tensor and pipeline don't support tasks with `local` tensors: use only parallel.data"
            )
        scalar = next((name for name, parameter in model.named_parameters() if not parameter.ndim), None)
        # Replicas are the ranks along `data` and `shard`. With several, the model goes through `fully_shard`.
        if self.mesh.replicas > 1 and scalar is not None:
            raise OperatorError(
                f"the parameter {scalar!r} is a single number, which cannot be sharded: give it shape (1,)"
            )

    def _split_into_stages(self, task: Task, inputs: Callable[[], Any], cuts: Sequence[int]) -> list[nn.Module]:
        """Return the stages of all ranks. Without a pipeline, the whole model is the only stage."""
        count = self.mesh.size("pipeline")
        if count == 1:
            return [self._model]
        two_per_rank = self._plan.schedule in ("interleaved", "zero-bubble")
        return stages(task, self._model, 2 * count if two_per_rank else count, inputs, cuts)

    def _chain_cuts(self, task: Task, all_stages: list[nn.Module]) -> list[int]:
        """Return where a chain of layers was cut; empty without a pipeline, or if the task defines its stages."""
        is_chain = self.mesh.size("pipeline") > 1 and optional(task, "stages") is None
        if not is_chain:
            return []
        lengths = [len(stage) for stage in all_stages if isinstance(stage, nn.Sequential)]
        return [*itertools.accumulate(lengths, initial=0)]

    def _pipeline_positions(self, all_stages: list[nn.Module], name_by_id: Mapping[int, str]) -> dict[str, list[int]]:
        """Return the positions on the axis `pipeline` that hold each tensor, by name.

        Raises:
            OperatorError: A tensor is in no stage, or in stages that can't share it.
        """
        positions: dict[str, list[int]] = {}
        for number, stage in enumerate(all_stages):
            position = number % self.mesh.size("pipeline")
            for tensor in (*stage.parameters(), *stage.buffers()):
                name = name_by_id.get(id(tensor))
                if name is None:
                    continue

                holders = positions.setdefault(name, [])
                is_parameter = isinstance(tensor, nn.Parameter)
                if position in holders:
                    can_share = not is_parameter or self.mesh.replicas == 1  # only one stage can shard it
                else:
                    can_share = is_parameter or not holders  # the copies of a buffer would drift apart
                    holders.append(position)
                if not can_share:
                    raise OperatorError(
                        f"{name!r} of the model is needed in two stages of the pipeline, which can't share it: use it "
                        "in one stage, or use parallel.shard without a pipeline"
                    )

        if missing := [name for name in name_by_id.values() if name not in positions]:
            raise OperatorError(f"the task's stages(model, n) leave out {', '.join(missing)}")
        return positions

    def _cut_layers(self, task: Task) -> None:
        """Divide the model's layers along the axis `tensor`, in place."""
        # Attention's fast path reads weights directly, without the layers' hooks.
        torch.backends.mha.set_fastpath_enabled(False)
        devices = self.mesh.devices["tensor"]
        for layer, style in tensor_plan(task, self._model, self.mesh.size("tensor")).items():
            parallelize_module(layer, devices, style, src_data_rank=None)
            copy_output_views(layer)

    def _describe_parts(
        self, slots: Mapping[tuple[str, str], _Slot], positions: Mapping[str, list[int]]
    ) -> dict[str, TensorPart]:
        """Return how each tensor of the model's state is divided. Buffers are never sharded."""
        sharded = self.mesh.size("shard") > 1
        buffer_names = {name for name, _ in self._model.named_buffers(remove_duplicate=False)}
        return {
            name: TensorPart(
                positions=tuple(positions[name]),
                cut=_cut_dimension(getattr(module, attribute)),
                sharded=sharded and name not in buffer_names,
            )
            for module, attribute, name in slots.values()
            if name is not None
        }

    def _allocate_stage(self, number: int, stage: nn.Module, untied_blocks: list[nn.Module]) -> nn.Module:
        """Allocate a stage's memory block by block, so that at most one block exceeds what stays on this rank."""
        stage_modules = set(stage.modules())
        root = Stage(stage, is_last=number == self.stages - 1) if self.mesh.size("pipeline") > 1 else stage
        for block in untied_blocks:
            if block in stage_modules and block is not root:
                is_wrapped = self.mesh.replicas > 1 or self._plan.activation_checkpoint
                with wrapping(block) if is_wrapped else nullcontext():
                    self._allocate_and_shard(block)
                    if self._plan.activation_checkpoint:
                        checkpoint_activations(block)
        self._allocate_and_shard(root)
        return root

    def _allocate_and_shard(self, module: nn.Module) -> None:
        _materialize(module, self.mesh.ranks.device, self._allocated)
        if self.mesh.replicas > 1:
            self._allocated.clear()  # sharding frees the whole tensors
            axes = ("data", "shard") if self.mesh.size("data") > 1 else "shard"
            policy = CPUOffloadPolicy() if self._plan.offload else OffloadPolicy()
            copy_output_views(module)
            fully_shard(module, mesh=self.mesh.devices[axes], reshard_after_forward=True, offload_policy=policy)

    def _index_tensors(self, slots: dict[tuple[str, str], _Slot], modules_here: set[nn.Module]) -> None:
        """Index this rank's buffers and parameters by name, once its modules have their final tensors."""
        # Buffers are looked up on each use, because a module may replace them.
        self._buffers: dict[str, tuple[nn.Module, str]] = {}
        placed: dict[str, nn.Parameter] = {}
        for (path, _), (module, attribute, name) in reversed(slots.items()):  # so a tied tensor's first slot wins
            if module not in modules_here:
                continue
            if attribute in module._buffers:  # pyright: ignore[reportPrivateUsage]: both places of a tied one
                self._buffers[name or f"{path}.{attribute}"] = module, attribute
            elif name is not None:
                placed[name] = getattr(module, attribute)
        self._placed = {name: placed[name] for name in self.parts if name in placed}  # in the model's order

        # No file restores the buffers outside the model's state, so `load` resets them to these values.
        self._initial_layers = [SavedLayer(module) for module in modules_here]

        self._local = {name: _local_part(parameter) for name, parameter in self._placed.items()}
        self._trained_parameters: list[_TrainedParameter] = []
        for name, parameter in self._placed.items():
            if parameter.requires_grad:
                is_divided = self._local[name] is not parameter
                local = nn.Parameter(self._local[name]) if is_divided else parameter
                self._trained_parameters.append(_TrainedParameter(name, parameter, local))

    # Loading and gathering

    def load(self, path: Path) -> None:
        """Copy this rank's parts of a version's tensors, reading only these, and reset buffers outside the state.

        Raises the same errors as `read_model` if the file does not match the model.
        """
        check_model(self._layout, path)
        for module in self._sharded_modules():
            module.reshard()
        self._fill(map_tensors(path, self._layout))

        for layer in self._initial_layers:
            if layer.changed():
                layer.restore()

    @torch.no_grad()
    def _fill(self, tensors: Mapping[str, Tensor]) -> None:
        """Copy this rank's parts of whole tensors into its parameters and buffers."""
        shard_index = self.mesh.position("shard")
        tensor_index = self.mesh.position("tensor")
        for name, destination in (*self._local.items(), *self.named_buffers()):
            if name in tensors:
                destination.copy_(self._piece(name, tensors[name], shard_index, tensor_index))

    def gathered(self, order: Layout) -> Mapping[str, Tensor]:
        """Return the whole model by name on rank 0. The other ranks send their parts and get an empty mapping.

        Each tensor is gathered on access, so rank 0 must read each exactly once, in the given order.
        """
        if self.mesh.ranks.rank == 0:
            return _Gathered(self)
        for tensor in order.tensors:
            self.gather_tensor(tensor.name)
        return {}

    def gather_tensor(self, name: str) -> Tensor:
        """Assemble a tensor from its parts on the CPU of rank 0, and return it.

        All ranks call this together. The others get a placeholder without meaningful content.
        """
        part = self.parts[name]
        spec = self._specs[name]
        rank = self.mesh.ranks.rank
        whole = torch.empty(spec.shape if rank == 0 else (), dtype=TORCH_DTYPES[spec.dtype])

        shard_count = self.mesh.size("shard") if part.sharded else 1
        tensor_count = self.mesh.size("tensor") if part.cut is not None else 1
        for shard_index, tensor_index in itertools.product(range(shard_count), range(tensor_count)):
            # Ranks along `data` have equal parts, so the first one sends. Empty parts are not sent.
            holder = self.mesh.rank_at(part.positions[0], data=0, shard=shard_index, tensor=tensor_index)
            if rank == holder:
                local_piece = self._local_tensor(name).detach().cpu().contiguous()
                if rank == 0:
                    self._piece(name, whole, shard_index, tensor_index).copy_(local_piece)
                elif local_piece.numel():
                    dist.send(local_piece, dst=0)
            elif rank == 0:
                destination = self._piece(name, whole, shard_index, tensor_index)
                if destination.numel():
                    received = torch.empty(destination.shape, dtype=destination.dtype)
                    dist.recv(received, src=holder)
                    destination.copy_(received)
        return whole

    def _piece(self, name: str, whole: Tensor, shard_index: int, tensor_index: int) -> Tensor:
        """Return the view of a whole tensor that belongs to a position on the axes `shard` and `tensor`."""
        part = self.parts[name]
        cut = None if part.cut is None else (part.cut, tensor_index, self.mesh.size("tensor"))
        shard = (shard_index, self.mesh.size("shard")) if part.sharded else None
        return piece(whole, cut, shard)

    def _local_tensor(self, name: str) -> Tensor:
        """Return this rank's part of a parameter or buffer."""
        if name in self._local:
            return self._local[name]
        module, attribute = self._buffers[name]
        return getattr(module, attribute)

    # Training

    def exchange(self, now: bool) -> None:
        """Set whether the next backward pass is the last of its step; gradients are then summed over replicas."""
        for module in self.modules.values():
            if isinstance(module, FSDPModule):
                module.set_requires_gradient_sync(now)

    def collect(self) -> None:
        """Move a step's gradients from the modules to `parameters`."""
        for _, placed, local in self._trained_parameters:
            if placed is not local:
                grad = placed.grad
                placed.grad = None
                if isinstance(grad, DTensor) and isinstance(placed, DTensor):
                    grad = grad.redistribute(placements=placed.placements).to_local()
                local.grad = grad

        self._placeholder.grad = torch.zeros_like(self._placeholder)
        for name in self._tied_names:
            self._add_gradients_of_copies(name)

    def _add_gradients_of_copies(self, name: str) -> None:
        """Give each copy of a weight that several stages use the sum of their gradients. All ranks call this."""
        spec = self._specs[name]
        whole = torch.empty(spec.shape, dtype=TORCH_DTYPES[spec.dtype], device="meta")
        part = self._piece(name, whole, self.mesh.position("shard"), self.mesh.position("tensor"))
        total = torch.zeros(part.shape, dtype=part.dtype, device=self.mesh.ranks.device)

        local = self.trained.get(name)
        if local is not None and local.grad is not None:
            total += local.grad.to(total.device)
        self.mesh.sum_along(total, "pipeline")
        if local is not None:
            local.grad = total.to(local.device)

    def spread_overflow(self) -> None:
        """Make an infinite gradient of one rank infinite on all, so that all skip the step."""
        finite = [parameter.grad.isfinite().all() for parameter in self.parameters if parameter.grad is not None]
        finite_here = not finite or bool(torch.stack(finite).all())
        finite_everywhere = self.mesh.ranks.minimum(float(finite_here))
        if not finite_everywhere:
            for parameter in self.parameters:
                if parameter.grad is not None:
                    parameter.grad.fill_(math.inf)

    def clip(self, limit: float) -> None:
        """Scale the gradients to a norm of at most `limit`, over all parts of all parameters, each counted once."""
        grads_and_copies = [
            (local.grad, self._count_copies(name))
            for name, _, local in self._trained_parameters
            if local.grad is not None
        ]
        # A part that several ranks hold is summed that many times, so its square is divided by their number.
        squares = [
            torch.linalg.vector_norm(grad, dtype=torch.float64).square() / copies for grad, copies in grads_and_copies
        ]
        squares_here = float(torch.stack(squares).sum()) if squares else 0.0
        (squared_norm,) = self.mesh.ranks.sum([squares_here])

        factor = min(1.0, limit / (math.sqrt(squared_norm) + 1e-6))
        for grad, _ in grads_and_copies:
            grad.mul_(factor)

    def _count_copies(self, name: str) -> int:
        """Return the number of ranks that hold the same part of a tensor."""
        part = self.parts[name]
        copies = self.mesh.size("data") * len(part.positions)
        if not part.sharded:
            copies *= self.mesh.size("shard")
        if part.cut is None:
            copies *= self.mesh.size("tensor")
        return copies

    def zero_grad(self) -> None:
        for module in self.modules.values():
            module.zero_grad()
        for parameter in self.parameters:
            parameter.grad = None

    # For checkpoints and statistics: this rank's parts of sent tensors by name; no collectives

    def named_parameters(self) -> Iterator[tuple[str, Tensor]]:
        return ((name, local) for name, local in self._local.items() if name in self._specs)

    def named_buffers(self) -> Iterator[tuple[str, Tensor]]:
        return ((name, getattr(module, attribute)) for name, (module, attribute) in self._buffers.items())

    @property
    def statistics(self) -> list[Tensor]:
        """The floating-point buffers that are sent, such as BatchNorm's running means."""
        return [buffer for name, buffer in self.named_buffers() if name in self._specs and buffer.is_floating_point()]

    def _sharded_modules(self) -> Iterator[FSDPModule]:
        for root in self.modules.values():
            yield from (module for module in root.modules() if isinstance(module, FSDPModule))


class _Gathered(Mapping[str, Tensor]):
    """The whole model on rank 0, as a mapping that receives each tensor from the other ranks when it is read."""

    def __init__(self, placement: Placement) -> None:
        self._placement = placement

    def __getitem__(self, name: str) -> Tensor:
        return self._placement.gather_tensor(name)

    def __iter__(self) -> Iterator[str]:
        return iter(self._placement.parts)

    def __len__(self) -> int:
        return len(self._placement.parts)


def piece(whole: Tensor, cut: tuple[int, int, int] | None, shard: tuple[int, int] | None) -> Tensor:
    """Return the view of a tensor that belongs to one position in the mesh. It may be empty.

    Parts have the same sizes as those of torch.chunk, which torch uses for dividing.

    Args:
        whole: The undivided tensor.
        cut: The dimension that is divided along the axis `tensor`, the part's index, and the number of parts.
        shard: The index and the number of shards, which further divide the first dimension.
    """
    if cut is not None:
        whole = _chunk(whole, *cut)
    return whole if shard is None else _chunk(whole, 0, *shard)


def _chunk(whole: Tensor, dim: int, index: int, count: int) -> Tensor:
    """Return chunk `index` of `count` along a dimension. The last chunks may be smaller or empty."""
    length = whole.shape[dim]
    chunk_size = -(-length // count)  # rounded up
    start = min(index * chunk_size, length)
    return whole.narrow(dim, start, min(chunk_size, length - start))


def _find_slots(model: nn.Module, name_by_id: Mapping[int, str]) -> dict[tuple[str, str], _Slot]:
    """Return every place that holds a parameter or buffer, by the module's path and the attribute's name."""
    slots: dict[tuple[str, str], _Slot] = {}
    for path, module in model.named_modules():
        for registry in (module._parameters, module._buffers):  # pyright: ignore[reportPrivateUsage]: both places of a tied one
            for attribute, tensor in registry.items():
                if tensor is not None:
                    slots[path, attribute] = _Slot(module, attribute, name_by_id.get(id(tensor)))
    return slots


def _is_trained(value: Any) -> bool:
    return isinstance(value, nn.Parameter) and value.requires_grad


def _cut_dimension(tensor: Tensor) -> int | None:
    """Return the dimension that tensor parallelism divides, or None if the tensor is whole."""
    if not isinstance(tensor, DTensor):
        return None
    (placement,) = tensor.placements
    return placement.dim if isinstance(placement, Shard) else None


def _local_part(parameter: nn.Parameter) -> Tensor:
    """Return this rank's part of a DTensor without copying, or the parameter itself if it is not divided."""
    detached = parameter.detach()
    return detached.to_local() if isinstance(detached, DTensor) else parameter


def _materialize(module: nn.Module, device: torch.device, allocated: _Allocated) -> None:
    """Give the module's meta parameters uninitialized memory on a device, and move its buffers there.

    `allocated` keeps tied parameters tied, also between calls.
    """
    for submodule in module.modules():
        for attribute, parameter in submodule._parameters.items():  # pyright: ignore[reportPrivateUsage]: both places of a tied one
            if parameter is not None and parameter.is_meta:
                if parameter not in allocated:
                    allocated[parameter] = nn.Parameter(
                        torch.empty_like(parameter, device=device), requires_grad=parameter.requires_grad
                    )
                submodule._parameters[attribute] = allocated[parameter]  # pyright: ignore[reportPrivateUsage]: as above
        for attribute, buffer in submodule._buffers.items():  # pyright: ignore[reportPrivateUsage]: as above
            if buffer is not None:
                submodule._buffers[attribute] = buffer.to(device)  # pyright: ignore[reportPrivateUsage]: as above
