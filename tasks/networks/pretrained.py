"""What tasks on a transformers model share: loading the base, choosing what trains, and saving the result."""

import json
import shutil
from collections import Counter
from collections.abc import Sequence
from functools import cached_property
from pathlib import Path
from typing import Any, ClassVar, Literal, Self

import torch
from pydantic import Field
from torch import Tensor, nn

from murmur.protocol.errors import OperatorError

from ..bases import MANIFEST, Base, find_base
from ..options import Options, library
from .cards import usage_section

QUERY_AND_VALUE = {"q_proj", "v_proj", "query", "value", "q_lin", "v_lin", "c_attn", "qkv_proj", "query_key_value"}
TORCH_ATTENTION = ("eager", "sdpa")  # the implementations of transformers that need only torch


class Logits(nn.Module):
    """A transformers or PEFT model as a function from a dict of inputs to logits. Each call also gets `arguments`."""

    def __init__(self, inner: Any, **arguments: Any) -> None:
        super().__init__()
        self.inner = inner
        self.arguments = arguments

    def forward(self, inputs: dict[str, Tensor]) -> Tensor:
        return self.inner(**inputs, **self.arguments).logits

    def train(self, mode: bool = True) -> Self:
        """Set the mode. A frozen BatchNorm keeps using the statistics of the base."""
        super().train(mode)
        for layer in self.modules():
            has_statistics = getattr(layer, "track_running_stats", False)
            trains = [parameter.requires_grad for parameter in layer.parameters()] if has_statistics else []
            if trains and not any(trains):
                layer.training = False
        return self


class Pretrained(Options):
    """A task that starts from a base, which is an installed pretrained model.

    Attributes:
        bases: The site's folder of bases, if it is not the default one.
        base: The base's name.
        sha256: The expected hash of the base, or its beginning.
        tune: What is trained: a new head, LoRA adapters, or all weights.
        rank: The rank of the LoRA adapters.
        alpha: LoRA's scale, which is divided by the rank.
        targets: The layers that get adapters.
    """

    shared_options: ClassVar[tuple[str, ...]] = ("base", "sha256", "tune", "rank", "alpha", "targets")
    auto_class: ClassVar[str]  # of transformers, for the model

    bases: str = ""
    base: str = ""
    sha256: str = Field(default="", pattern=r"^([0-9a-f]{12,64})?$")
    tune: Literal["head", "lora", "all"] = "lora"
    rank: int = Field(default=8, ge=1)
    alpha: float = Field(default=16.0, gt=0)
    targets: tuple[str, ...] = ()

    @cached_property
    def installed(self) -> Base:
        if not self.base:
            raise OperatorError('this task needs a recipe with base = "owner/name" in its [model] table').without_data()
        return find_base(self.base, self.sha256, self.bases)

    @property
    def base_folder(self) -> Path:
        return self.installed.folder

    @property
    def public_weights(self) -> bool:
        return self.installed.public

    def agreed(self) -> dict[str, Any]:
        return super().agreed() | {"sha256": self.installed.sha256}

    def from_base(self, auto_class: str, **arguments: Any) -> Any:
        """Load the base's model, tokenizer or processor with this class, without network access or remote code."""
        if '"model_type"' not in (self.base_folder / "config.json").read_text(errors="replace"):  # such as timm's
            raise OperatorError(f"{self.base} is not a model of transformers: choose another base").without_data()

        transformers = library("transformers")
        transformers.logging.set_verbosity_error()  # it warns of the new head
        transformers.logging.disable_progress_bar()
        loader = getattr(transformers, auto_class)
        return loader.from_pretrained(self.base_folder, local_files_only=True, trust_remote_code=False, **arguments)

    @property
    def changes(self) -> dict[str, Any]:
        """The arguments of `from_pretrained` that make this task's model from the base."""
        return {}

    def load(self) -> tuple[Any, set[str]]:
        """Return the base's model in float32, and the names of the tensors that the base has no values for."""
        options = {"use_safetensors": True, "dtype": torch.float32, "output_loading_info": True}
        model, report = self.from_base(self.auto_class, **options, **self._without_hub_kernels(), **self.changes)
        model.name_or_path = model.config.name_or_path = self.base  # exports must not name a local path
        mismatched = [name for name, *_ in report["mismatched_keys"]]
        return model, {*report["missing_keys"], *mismatched}

    def _without_hub_kernels(self) -> dict[str, Any]:
        """Return the arguments of `from_pretrained` with which transformers downloads no code for a GPU."""
        config = json.loads((self.base_folder / "config.json").read_bytes())
        attention = config.get("attn_implementation")  # it may name a kernel on the hub
        return {"use_kernels": False, "attn_implementation": attention if attention in TORCH_ATTENTION else None}

    def with_adapters(self, model: Any, saved: Sequence[str] = ()) -> Any:
        """Freeze a model, and add LoRA adapters to the layers `targets`.

        The default targets are attention's query and value layers, or else the convolutions.
        Source: Hu et al. 2021, "LoRA: Low-Rank Adaptation of Large Language Models".

        Args:
            model: A model of transformers.
            saved: Layers that an exported adapter contains completely.

        Raises:
            OperatorError: A target is not a layer of the model, or the model has none of the default ones.
        """
        peft = library("peft")
        layer_types = {name.rpartition(".")[2]: type(layer).__name__ for name, layer in model.named_modules()}
        default_targets = (layer_types.keys() & QUERY_AND_VALUE) or (layer_types.keys() & {"convolution"})
        targets = self.targets or sorted(default_targets)

        # PEFT would ignore a wrong name next to a right one.
        if not targets or any(target not in layer_types for target in targets):
            adaptable = sorted(name for name, kind in layer_types.items() if kind in ("Linear", "Conv1D", "Conv2d"))
            known = ", ".join(adaptable)
            raise OperatorError(f"set targets in the recipe's [model] to some of these layers: {known}").without_data()

        config = peft.LoraConfig(
            r=self.rank,
            lora_alpha=self.alpha,
            target_modules=list(targets),
            modules_to_save=list(saved) or None,
            # The Conv1D of transformers is a linear layer whose weight is stored transposed.
            fan_in_fan_out=layer_types[targets[0]] == "Conv1D",
            task_type="CAUSAL_LM" if model.can_generate() else None,
        )
        return peft.get_peft_model(model, config)

    def save_pretrained(self, model: Any, folder: Path, merged: bool = False) -> str:
        """Write the model to a folder that transformers can load, with the base's tokenizer or processor and licence.

        Args:
            model: The trained `Logits`.
            folder: Where to write.
            merged: For LoRA, add the adapters to the weights and write the whole model instead of the adapters alone.

        Returns:
            The section of the model card that shows how to predict with the folder.
        """
        adapter_only = self.tune == "lora" and not merged
        if adapter_only:
            model.inner.save_pretrained(folder, save_embedding_layers=False)  # by default, PEFT asks the hub
        elif self.tune == "lora":
            _merge_adapters(model.inner).save_pretrained(folder)
        else:
            model.inner.save_pretrained(folder)

        for file in self.base_folder.iterdir():
            belongs_to_weights = file.name in ("config.json", MANIFEST) or ".safetensors" in file.name
            if not belongs_to_weights and not file.name.startswith("."):
                shutil.copyfile(file, folder / file.name.replace("README", "BASE_README"))
        self.save_preprocessing(folder)

        # `agreed` returns the options that all sites share, with the base's hash.
        terms = self.agreed() | {"base_licence": self.installed.licence}
        (folder / "murmur.json").write_text(json.dumps(terms, indent=2) + "\n")

        introduction = (
            f"The base is {self.base}, with the license {self.installed.licence}. murmur.json has the recipe's [model]."
        )
        return usage_section(introduction, self._loading_code(adapter_only=adapter_only) + self.prediction_code())

    def save_preprocessing(self, folder: Path) -> None:
        """Write what turns a raw input into the model's input."""

    def prediction_code(self) -> str:
        """Return code for the model card that defines `predict` for one raw input, given `model` and `folder`."""
        return ""

    def _loading_code(self, *, adapter_only: bool) -> str:
        """Return code that loads the exported `folder` as `model`, in the precision that it was trained in."""
        imports = "import torch\nimport transformers\n"
        loader = f"transformers.{self.auto_class}.from_pretrained"
        if not adapter_only:
            return f"{imports}\nmodel = {loader}(folder, dtype=torch.float32)\n"

        changes = [f"{name}={value!r}" for name, value in self.changes.items()]
        arguments = "".join(f"    {argument},\n" for argument in (repr(self.base), "dtype=torch.float32", *changes))
        base = f"base = {loader}(\n{arguments})\n"
        return f"import peft\n{imports}\n{base}model = peft.PeftModel.from_pretrained(base, folder)\n"


def _merge_adapters(adapted: Any) -> Any:
    """Return the model with its adapters added to its weights. Tied weights are untied, so that only one changes."""
    uses = Counter(id(parameter) for _, parameter in adapted.named_parameters(remove_duplicate=False))
    for layer in (module.base_layer for module in adapted.modules() if hasattr(module, "base_layer")):
        if uses[id(layer.weight)] > 1:
            layer.weight = nn.Parameter(layer.weight.clone(), requires_grad=False)
            adapted.config.tie_word_embeddings = False
    return adapted.merge_and_unload()
