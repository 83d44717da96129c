"""Fine-tuning of a frozen base, which is mapped from a file at every site; only small adapters are trained and sent.

base.safetensors  ->  load_base(model, path)  ->  lora(model, rank=8)  ->  a run  ->  merge_lora(model)
"""

import math
from collections.abc import Iterable, Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from murmur.protocol.errors import OperatorError

from ..compute.randomness import derive_seed


class LoRALinear(nn.Linear):
    """A frozen nn.Linear plus (alpha / rank) · up(down(x)). The names of its own tensors do not change.

    Source: Hu et al. 2021, "LoRA: Low-Rank Adaptation of Large Language Models", arXiv:2106.09685.

    Attributes:
        down: A layer with weights (rank, in), from a separate random generator, the same at every site.
        up: A layer with weights (out, rank), initially zero, so that training starts at the base.
    """

    def __init__(self, base: nn.Linear, *, rank: int, alpha: float, freeze_a: bool, dropout: float, seed: int) -> None:
        """Share the weight and bias of `base`, and add an adapter. With `freeze_a`, only `up` trains."""
        super().__init__(base.in_features, base.out_features, bias=_has_bias(base), device="meta")
        self.weight = base.weight
        self.bias = base.bias

        # A bf16 base has fp32 adapters.
        placement: dict[str, Any] = {"device": base.weight.device, "dtype": torch.float32}
        self.down = nn.Linear(base.in_features, rank, bias=False, **placement)
        self.up = nn.Linear(rank, base.out_features, bias=False, **placement)
        self.dropout = nn.Dropout(dropout)
        self.scale = alpha / rank
        self.seed = seed

        with torch.no_grad():
            self.down.weight.copy_(self.initial_down())
            self.up.weight.zero_()
        self.down.weight.requires_grad_(not freeze_a)

        # torch's fused nn.TransformerEncoderLayer reads `weight` directly and skips this forward(), unless there is a
        # hook.
        self.register_forward_pre_hook(_empty_hook)

    def initial_down(self) -> Tensor:
        """Return weights for `down`, uniform like nn.Linear's. They are drawn on the CPU to be the same everywhere."""
        uniform = torch.rand(self.down.weight.shape, generator=torch.Generator().manual_seed(self.seed))
        return (2 * uniform - 1) / math.sqrt(self.in_features)

    def forward(self, input: Tensor) -> Tensor:
        base = super().forward(input)
        adapter = self.up(self.down(self.dropout(input).to(self.down.weight.dtype)))
        return base + (self.scale * adapter).to(base.dtype)

    def merged(self) -> nn.Linear:
        """Return an ordinary layer with the same output. The sum is computed in float32."""
        layer = nn.Linear(self.in_features, self.out_features, bias=_has_bias(self), device="meta")
        delta = self.scale * (self.up.weight.detach().float() @ self.down.weight.detach().float())
        weight = (self.weight.detach().float() + delta).to(self.weight.dtype)
        layer.weight = nn.Parameter(weight, requires_grad=False)
        layer.bias = self.bias
        return layer


def _empty_hook(module: nn.Module, inputs: Any) -> None:
    pass


def _has_bias(layer: nn.Linear) -> bool:
    return "bias" in dict(layer.named_parameters(recurse=False))


def lora(
    model: nn.Module,
    *,
    rank: int = 8,
    alpha: float = 16.0,
    targets: Sequence[str] = ("*",),
    train: Sequence[str] = (),
    freeze_a: bool = False,
    dropout: float = 0.0,
    seed: int = 0,
) -> nn.Module:
    """Freeze the model and add low-rank adapters to its nn.Linear layers. Only these are trained and sent.

    Args:
        model: The model, which is changed in place and returned.
        rank: The size of the adapters.
        alpha: Sets their scale, alpha / rank.
        targets: Name patterns of the layers, for example "*.query". Layers of nn.MultiheadAttention get no adapter.
        train: Name patterns of parameters to train completely, such as a new head.
        freeze_a: Train and send only one of an adapter's two matrices. Its average over clients is exact, and updates
            are half as large. Source: Sun et al. 2024, FFA-LoRA, arXiv:2403.12313.
        dropout: The dropout probability for the adapters' input.
        seed: The seed for the initial values of the adapters.

    Raises:
        OperatorError: A setting is invalid, or a pattern matches nothing.
    """
    if rank < 1 or not alpha > 0 or not 0 <= dropout < 1:
        raise OperatorError(
            f"lora: rank = {rank}, alpha = {alpha:g}, dropout = {dropout:g}: rank must be at least 1, alpha positive, "
            "and dropout in [0, 1)"
        )

    parameters = dict(model.named_parameters())
    linear_layers = {name: layer for name, layer in model.named_modules() if type(layer) is nn.Linear and name}
    fully_trained = {name for name in parameters if _matches(name, train)}
    candidates = {
        name: layer for name, layer in linear_layers.items() if not fully_trained & {f"{name}.weight", f"{name}.bias"}
    }
    _check_patterns("train", train, parameters)
    _check_patterns("targets", targets, candidates)

    chosen = {name: layer for name, layer in candidates.items() if _matches(name, targets)}
    for name, parameter in parameters.items():
        parameter.requires_grad_(name in fully_trained)
    for name, layer in chosen.items():
        adapted = LoRALinear(
            layer, rank=rank, alpha=alpha, freeze_a=freeze_a, dropout=dropout, seed=derive_seed("lora", seed, name)
        )
        _replace_layer(model, name, adapted.train(layer.training))
    return model


def merge_lora(model: nn.Module) -> nn.Module:
    """Replace adapted layers by ordinary ones with the same output, for export."""
    for name, layer in [*model.named_modules()]:
        if isinstance(layer, LoRALinear):
            _replace_layer(model, name, layer.merged().train(layer.training))
    return model


def load_base(model: nn.Module, path: Path | str) -> nn.Module:
    """Load a safetensors file into the model and freeze these tensors. They are mapped from the file, not copied.

    The file may have fewer tensors than the model, for example no head, but no others. To avoid a second copy in
    memory, build the model under `torch.device("meta")`; the file must then have all tensors.

    Returns:
        The same model.

    Raises:
        OperatorError: The file can't be read, or its tensors do not match the model's.
    """
    from safetensors import SafetensorError
    from safetensors.torch import load_file

    try:
        base = load_file(path)
    except (OSError, SafetensorError) as error:
        raise OperatorError(f"the base {Path(path).name} cannot be read: {error}") from None

    model_state = model.state_dict()
    # The file has a tied parameter under one of its names; the model needs it under all.
    for names in _tied_groups(model):
        stored_names = [name for name in names if name in base]
        if stored_names:
            base |= dict.fromkeys(names, base[stored_names[-1]])

    for name, tensor in base.items():
        if name not in model_state:
            raise OperatorError(f"the base {Path(path).name} has a tensor {name!r}, and the model has none")
        if model_state[name].shape != tensor.shape:
            shapes = f"{list(tensor.shape)}, and {list(model_state[name].shape)} in the model"
            raise OperatorError(f"{name!r} is {shapes} in the base {Path(path).name}")

    model.load_state_dict(base, strict=False, assign=True)
    for name, parameter in model.named_parameters(remove_duplicate=False):
        if name in base:
            parameter.requires_grad_(False)

    empty = [name for name, tensor in (*model.named_parameters(), *model.named_buffers()) if tensor.is_meta]
    if empty:
        raise OperatorError(
            f"{len(empty)} tensors of the model have no values and are not in the base {Path(path).name}, the first is "
            f'{empty[0]!r}: build it outside of torch.device("meta")'
        )
    return model


def _tied_groups(model: nn.Module) -> list[list[str]]:
    """Return the groups of names that refer to the same parameter. A file contains only one name of each group."""
    names_by_id: dict[int, list[str]] = {}
    for name, parameter in model.named_parameters(remove_duplicate=False):
        names_by_id.setdefault(id(parameter), []).append(name)
    return [names for names in names_by_id.values() if len(names) > 1]


def _replace_layer(model: nn.Module, name: str, layer: nn.Module) -> None:
    parent, _, attribute = name.rpartition(".")
    setattr(model.get_submodule(parent), attribute, layer)


def _matches(name: str, patterns: Sequence[str]) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in patterns)


def _check_patterns(argument: str, patterns: Sequence[str], names: Iterable[str]) -> None:
    """Raise OperatorError unless this argument of `lora` is a sequence of patterns that each match a name."""
    if isinstance(patterns, str):
        raise OperatorError(f"lora: {argument} = {patterns!r}: write a tuple of name patterns, as ({patterns!r},)")

    unmatched = [pattern for pattern in patterns if not any(fnmatchcase(name, pattern) for name in names)]
    if unmatched:
        first_names = ", ".join([*names][:5]) or "nothing"
        raise OperatorError(f"lora: {argument} names {unmatched[0]!r}, which matches none of: {first_names} …")
