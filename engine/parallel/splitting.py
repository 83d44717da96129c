"""Divides a model into blocks, pipeline stages and parts of layers, if its task does not."""

import itertools
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from torch import nn

from murmur.protocol.errors import OperatorError

from ..task.task import Task, optional
from .chains import layers_of, links_of

if TYPE_CHECKING:
    from torch.distributed.tensor.parallel import ParallelStyle

# Elementwise functions, which may be between a layer divided by columns and one divided by rows. Dropout is
# elementwise, too, but each process would drop the same positions of its part.
ELEMENTWISE = (
    nn.ReLU, nn.ReLU6, nn.LeakyReLU, nn.ELU, nn.CELU, nn.SELU, nn.GELU, nn.SiLU, nn.Mish, nn.Hardswish, nn.Hardtanh,
    nn.Sigmoid, nn.Tanh, nn.Softplus, nn.Identity,
)  # fmt: skip


def blocks(task: Task, model: nn.Module) -> list[nn.Module]:
    """Return the units for sharding and activation checkpointing.

    These are the task's `blocks(model)`, or else the layers with parameters in the model's longest list of layers.
    """
    task_blocks = optional(task, "blocks")
    if task_blocks is not None:
        return _require_modules(task_blocks(model), "blocks(model)")

    layer_lists = [module for module in model.modules() if isinstance(module, (nn.ModuleList, nn.Sequential))]
    longest = max(layer_lists, key=len, default=None)
    if longest is None:
        return []
    layers = list(dict.fromkeys(longest.children()))
    containers = (nn.ModuleList, nn.ModuleDict)  # these have no forward()
    return [layer for layer in layers if _has_parameters(layer) and not isinstance(layer, containers)]


def _has_parameters(module: nn.Module) -> bool:
    return next(module.parameters(), None) is not None


def stages(
    task: Task, model: nn.Module, count: int, inputs: Callable[[], Any], cuts: Sequence[int] = ()
) -> list[nn.Module]:
    """Return the model as `count` consecutive modules.

    Without the task's `stages(model, count)`, the model must be a Sequential. The most expensive stage is then made as
    cheap as possible. Layers that can't be separated count as one.

    Args:
        task: The task, which may define the stages itself.
        model: The task's model.
        count: The number of stages.
        inputs: A function that returns the inputs of a few examples, for measuring layers.
        cuts: The index of each stage's first layer, followed by the number of layers, if good cuts are already known.

    Raises:
        OperatorError: The model can't be divided into that many stages.
    """
    task_stages = optional(task, "stages")
    if task_stages is not None:
        modules = _require_modules(task_stages(model, count), "stages(model, n)")
        if len(modules) != count:
            raise OperatorError(
                f"the task's stages(model, {count}) returned {len(modules)} modules instead of {count}"
            ).without_data()
        return modules

    layers = layers_of(model)
    if layers is None:
        raise OperatorError(
            f"parallel.pipeline cuts a chain of layers, and this model is a {type(model).__name__}, not a Sequential: "
            "give the task stages(model, n) -> list of n modules, or use parallel.shard or parallel.tensor"
        ).without_data()

    links = links_of(layers, inputs(), count)
    if len(links) < count:
        alternative = ""
        if len(links) >= count // 2:
            alternative = ", or set schedule to gpipe or 1f1b, which need half as many"
        raise OperatorError(
            f"the model is a chain of {len(links)} layers, and this plan needs {count} stages: lower parallel.pipeline"
            + alternative
        ).without_data()

    modules = [link.module for link in links]
    cuts = cuts or balanced_cuts([link.cost for link in links], count)
    return [nn.Sequential(*modules[start:end]) for start, end in itertools.pairwise(cuts)]


def _require_modules(modules: Any, method: str) -> list[nn.Module]:
    """Return what a task's method returned as a list, or raise OperatorError if it is not a list of modules."""
    is_list = isinstance(modules, (list, tuple, nn.ModuleList))
    if not is_list or not all(isinstance(module, nn.Module) for module in modules):
        raise OperatorError(f"the task's {method} must be a list of modules").without_data()
    return list(modules)  # pyright: ignore[reportArgumentType]: just checked


class _Division(NamedTuple):
    """A division of a chain's first layers into parts. The cheaper of two divisions compares as smaller."""

    highest_cost: float
    cuts: list[int]


def balanced_cuts(costs: Sequence[float], count: int) -> list[int]:
    """Divide a chain of layers into `count` parts, so that the most expensive part is as cheap as possible.

    Returns:
        The index of each part's first layer, followed by the number of layers.
    """
    cumulative = [0.0, *itertools.accumulate(costs)]

    # Dynamic programming: best[parts, end] is the best division of the first `end` layers into that many parts.
    best = {(0, 0): _Division(0.0, [0])}
    for parts in range(1, count + 1):
        for end in range(parts, len(costs) + 1):
            candidates: list[_Division] = []
            for start in range(parts - 1, end):
                earlier = best.get((parts - 1, start))
                if earlier is not None:
                    last_part_cost = cumulative[end] - cumulative[start]
                    candidates.append(_Division(max(earlier.highest_cost, last_part_cost), [*earlier.cuts, end]))
            best[parts, end] = min(candidates)
    return best[count, len(costs)].cuts


def tensor_plan(task: Task, model: nn.Module, parts: int) -> dict[nn.Module, ParallelStyle]:
    """Return how each layer is divided among `parts` processes: by the task's plan, or by one for linear layers.

    Of two linear layers in a Sequential with only elementwise functions between them, the first is divided by columns
    and the second by rows, which needs one exchange for both (Shoeybi et al. 2019, "Megatron-LM", arXiv:1909.08053), if
    the parts are equal. Any other is divided by columns and its output gathered, which is always correct.

    Raises:
        OperatorError: The task's plan is invalid, or the model has no layer to divide.
    """
    from torch.distributed.tensor import Replicate  # takes a second to import, and is rarely needed
    from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel

    from .transposed_linear import TransposedColwiseParallel, is_transposed_linear

    task_plan = optional(task, "tensor_plan")
    if task_plan is not None:
        return _resolve_task_plan(task_plan(model), model)

    linear_layers = [
        layer for layer in model.modules() if type(layer) is nn.Linear and not shares_parameters(layer, model)
    ]
    styles: dict[nn.Module, ParallelStyle] = {}
    for first, second in _linear_pairs(model, linear_layers, parts):
        styles[first] = ColwiseParallel()
        styles[second] = RowwiseParallel()
    for layer in linear_layers:
        if layer not in styles and layer.out_features >= parts:
            styles[layer] = ColwiseParallel(output_layouts=Replicate())
    for layer in filter(is_transposed_linear, model.modules()):
        if not shares_parameters(layer, model):
            styles[layer] = TransposedColwiseParallel()

    if not styles:
        raise OperatorError(
            "parallel.tensor found no layer to split: give the task tensor_plan(model) -> {layer's name: "
            "ParallelStyle}, or use parallel.shard"
        )
    return styles


def _resolve_task_plan(plan: Any, model: nn.Module) -> dict[nn.Module, ParallelStyle]:
    """Check the result of a task's `tensor_plan(model)`, and return it with layers instead of their names."""
    from torch.distributed.tensor.parallel import ParallelStyle

    if not isinstance(plan, Mapping) or not all(isinstance(style, ParallelStyle) for style in plan.values()):
        raise OperatorError("the task's tensor_plan(model) must be a dict of torch's ParallelStyle by layer name")
    try:
        layers = {name: model.get_submodule(name) for name in plan}
    except AttributeError as error:
        raise OperatorError(f"the task's tensor_plan(model) names an unknown layer: {error}") from None
    if tied := [name for name, layer in layers.items() if shares_parameters(layer, model)]:
        raise OperatorError(
            f"the task's tensor_plan(model) cuts {tied[0]!r}, which shares its weight with another layer"
        )
    return {layer: plan[name] for name, layer in layers.items()}


def _linear_pairs(model: nn.Module, linear_layers: list[nn.Linear], parts: int) -> list[tuple[nn.Module, nn.Module]]:
    """Return the pairs among `linear_layers` that follow each other in a Sequential, apart from elementwise functions.

    The first layer's outputs must divide evenly into `parts`. A layer that the model uses in several places is never
    paired, because its input or output would be divided there, too.
    """
    all_uses = [module for _, module in model.named_modules(remove_duplicate=False)]
    used_once = [layer for layer in linear_layers if sum(layer is module for module in all_uses) == 1]
    chains = [module for module in model.modules() if type(module) is nn.Sequential]

    pairs: list[tuple[nn.Module, nn.Module]] = []
    for chain in chains:
        first: nn.Linear | None = None  # the layer that is waiting for a partner
        for layer in chain:
            if isinstance(layer, nn.Linear) and layer in used_once:
                if first is not None and first.out_features % parts == 0:
                    pairs.append((first, layer))
                    first = None
                else:
                    first = layer
            elif not _is_elementwise(layer):
                first = None
    return pairs


def _is_elementwise(layer: nn.Module) -> bool:
    return isinstance(layer, ELEMENTWISE) or (isinstance(layer, nn.Dropout) and not layer.p)


def shares_parameters(part: nn.Module, model: nn.Module) -> bool:
    """Return whether a parameter of this part of the model also belongs to a module outside of it."""
    inside = set(part.modules())
    parameter_ids = {id(parameter) for parameter in part.parameters()}
    outside = (module for module in model.modules() if module not in inside)
    return any(id(parameter) in parameter_ids for module in outside for parameter in module.parameters(recurse=False))
