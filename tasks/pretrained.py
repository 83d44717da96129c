"""What tasks on a transformers model share: loading the base, choosing what trains, and saving the result."""

from __future__ import annotations

import json
import shutil
from collections import Counter
from collections.abc import Callable, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any, ClassVar, Literal

import torch
from pydantic import Field, field_validator
from torch import Tensor, nn
from torch.utils.data import StackDataset, TensorDataset, default_collate

from murmur import report_progress
from murmur.protocol.errors import OperatorError
from murmur.protocol.export import write_rows

from .bases import MANIFEST, Base, find_base
from .options import Options, library

QUERY_AND_VALUE = {"q_proj", "v_proj", "query", "value", "q_lin", "v_lin", "c_attn", "qkv_proj", "query_key_value"}
BATCH = 32  # examples at a time, for features and predictions


class Logits(nn.Module):
    """A transformers or PEFT model as a function from a dict of inputs to logits. arguments: more for each call."""

    def __init__(self, inner: Any, **arguments: Any) -> None:
        super().__init__()
        self.inner = inner
        self.arguments = arguments

    def forward(self, inputs: dict[str, Tensor]) -> Tensor:
        return self.inner(**inputs, **self.arguments).logits


class Pretrained(Options):
    """A task that starts from a base. bases: the site's folder of bases, if it is not the default one."""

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
        """A model, tokenizer or processor of the base, without network access or remote code."""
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
        """The base's model in float32, and the names of the tensors that the base has no values for."""
        fixed = {"use_safetensors": True, "dtype": torch.float32, "output_loading_info": True}
        model, report = self.from_base(self.auto_class, **fixed, **self.changes)
        model.name_or_path = model.config.name_or_path = self.base  # exports must not name a local path
        return model, {*report["missing_keys"], *(name for name, *_ in report["mismatched_keys"])}

    def with_adapters(self, model: Any, saved: Sequence[str] = ()) -> Any:
        """The frozen model with LoRA adapters. saved: layers that an exported adapter contains completely."""
        peft = library("peft")
        layers = {name.rpartition(".")[2]: type(layer).__name__ for name, layer in model.named_modules()}
        targets = self.targets or sorted(layers.keys() & QUERY_AND_VALUE or layers.keys() & {"convolution"})
        if not targets or not layers.keys() >= {*targets}:  # PEFT ignores a wrong name next to a right one
            known = ", ".join(sorted(name for name, kind in layers.items() if kind in ("Linear", "Conv1D", "Conv2d")))
            raise OperatorError(f"set targets in the recipe's [model] to some of these layers: {known}").without_data()
        config = peft.LoraConfig(
            r=self.rank,
            lora_alpha=self.alpha,
            target_modules=[*targets],
            modules_to_save=[*saved] or None,
            fan_in_fan_out=layers[targets[0]] == "Conv1D",
            task_type="CAUSAL_LM" if model.can_generate() else None,
        )
        return peft.get_peft_model(model, config)

    def save_pretrained(self, model: Any, folder: Path, merged: bool = False) -> str:
        """Write a folder with the base's tokenizer or processor and its licence; returns its usage for the card."""
        code = [f"from transformers import {self.auto_class}", "", f"model = {self.auto_class}.from_pretrained(folder)"]
        if self.tune == "lora" and not merged:
            model.inner.save_pretrained(folder, save_embedding_layers=False)  # by default, PEFT asks the hub
            arguments = ", ".join([repr(self.base), *(f"{name}={value!r}" for name, value in self.changes.items())])
            code[-1] = f"base = {self.auto_class}.from_pretrained({arguments})"
            code = ["from peft import PeftModel", *code, "model = PeftModel.from_pretrained(base, folder)"]
        else:
            (_merged(model.inner) if self.tune == "lora" else model.inner).save_pretrained(folder)
        for file in self.base_folder.iterdir():
            of_weights = file.name in ("config.json", MANIFEST) or ".safetensors" in file.name
            if not of_weights and not file.name.startswith("."):
                shutil.copyfile(file, folder / file.name.replace("README", "BASE_README"))
        terms = self.agreed() | {"base_licence": self.installed.licence}
        (folder / "murmur.json").write_text(json.dumps(terms, indent=2) + "\n")
        about = (
            f"The base is {self.base}, with the license {self.installed.licence}. murmur.json has the recipe's [model]."
        )
        return "\n".join(["## Use", "", about, "", "```python", *code, "```", ""])


class Classifier(Pretrained):
    """A base with a new head for `classes`. Subclasses define `auto_class`, `examples` and `batch`."""

    shared_options: ClassVar[tuple[str, ...]] = (*Pretrained.shared_options, "classes")

    tune: Literal["head", "lora", "all"] = "head"
    classes: tuple[str, ...] = ()

    @field_validator("classes", mode="before")
    @classmethod
    def _distinct_names(cls, classes: Any) -> Any:
        names = [str(name) for name in classes] if isinstance(classes, list | tuple) else []
        if len(set(names)) != len(names) or len(names) < 2:
            raise ValueError("a list of two or more different names is needed")
        return names

    @property
    def changes(self) -> dict[str, Any]:
        numbers = {name: number for number, name in enumerate(self.classes)}
        return {"id2label": dict(enumerate(self.classes)), "label2id": numbers, "ignore_mismatched_sizes": True}

    def examples(self, split: str) -> tuple[Sequence[Any], Sequence[int]]:
        """The items of a split, and the numbers of their classes."""
        raise NotImplementedError

    def batch(self, items: list[Any]) -> dict[str, Tensor]:
        """The model's inputs for these items."""
        raise NotImplementedError

    def spelled(self, name: str) -> str:
        """The recipe's spelling of a class that a site writes in another letter case."""
        alike = [known for known in self.classes if known.casefold() == name.casefold()]
        return alike[0] if len(alike) == 1 else name

    def class_number(self, name: str) -> int:
        """The position of a class in the recipe, which does not depend on the classes that a site has."""
        if (name := self.spelled(name)) not in self.classes:
            known = ", ".join(self.classes) or "none"
            raise OperatorError(f"the class {name!r} is not in the recipe's [model] ({known}): rename it, or add it")
        return self.classes.index(name)

    def model(self) -> nn.Module:
        network, head, new_layers = self._network()
        if self.tune == "head":
            return self.stamped(network.get_submodule(head))
        if self.tune == "lora":
            network = self.with_adapters(network, [*new_layers, head])
            inner = network.get_base_model()
            for name in new_layers:
                inner.get_submodule(name).requires_grad_(False)
            for unused in inner.get_submodule(head).original_module.parameters():
                nn.init.zeros_(unused)  # PEFT keeps a frozen copy of the random head, which sites must have alike
        return self.stamped(Logits(network))

    def data(self, split: str) -> Any:
        """The examples; for `head`, their features, which are computed once."""
        if split not in self._datasets:
            self._datasets[split] = self._dataset(*self.examples(split))
        return self._datasets[split]

    @property
    def collate(self) -> Callable[[list[Any]], Any] | None:
        """None for features, which lets simulations train many clients at once."""
        return None if self.tune == "head" else self._collate

    def criterion(self, output: Tensor, target: Tensor) -> Tensor:
        return nn.functional.cross_entropy(output, target)

    def metrics(self, output: Tensor, target: Tensor) -> dict[str, tuple[Any, int]]:
        return {"accuracy": ((output.argmax(1) == target).sum(), len(target))}

    def whole(self, model: nn.Module) -> nn.Module:
        """The trained model from inputs to logits; for `head`, with the base in front of it."""
        if self.tune != "head":
            return model
        weights = {name: tensor for name, tensor in model.state_dict().items() if name != "terms"}
        head = nn.Linear(*weights["weight"].shape[::-1], bias="bias" in weights)
        head.load_state_dict(weights)
        return self._with_head(head)

    def write_predictions(
        self, model: nn.Module, items: Sequence[Any], about: Sequence[Sequence[Any]], out: Path
    ) -> None:
        """Write a table of each item's likeliest class and probabilities. about: the first columns, with names."""
        shares: list[list[float]] = self._outputs(self.whole(model), items).softmax(1).tolist()
        rows: list[Sequence[Any]] = [("prediction", *(f"p({name})" for name in self.classes))]
        rows += [(self.classes[p.index(max(p))], *(round(value, 6) for value in p)) for p in shares]
        with out.open("w", encoding="utf-8", newline="") as file:
            write_rows(file, ((*first, *rest) for first, rest in zip(about, rows, strict=True)))

    def save_pretrained(self, model: Any, folder: Path, merged: bool = False) -> str:
        return super().save_pretrained(self.whole(model), folder, merged)

    @cached_property
    def _datasets(self) -> dict[str, Any]:
        return {}

    def _dataset(self, items: Sequence[Any], targets: Sequence[int]) -> Any:
        if not items:
            return None
        if self.tune != "head":
            return StackDataset(items, torch.tensor(targets))  # pyright: ignore[reportArgumentType]: any sequence works
        features = self._outputs(self._with_head(nn.Identity()), items)
        if features.ndim != 2:
            raise OperatorError('this base has no features for tune = "head": set tune = "lora"').without_data()
        return TensorDataset(features, torch.tensor(targets))

    def _collate(self, examples: list[Any]) -> tuple[dict[str, Tensor], Tensor]:
        return self.batch([item for item, _ in examples]), default_collate([target for _, target in examples])

    def _network(self) -> tuple[Any, str, list[str]]:
        """The base with a random head; the head's name; and the names of other new layers, which pass values on."""
        if not self.classes:
            raise OperatorError("this task needs a recipe with classes in its [model] table").without_data()
        network, missing = self.load()
        head = [name for name, layer in network.named_modules() if isinstance(layer, nn.Linear)][-1]
        network.get_submodule(head).reset_parameters()  # the base may have a head for other classes
        new_layers = sorted({name.rpartition(".")[0] for name in missing} - {head})
        for name in new_layers:
            layer = network.get_submodule(name)
            if not isinstance(layer, nn.Linear) or layer.in_features != layer.out_features:
                raise OperatorError(f"{self.base} has no weights for {name}: choose another base").without_data()
            for parameter in layer.parameters():
                (nn.init.eye_ if parameter.ndim == 2 else nn.init.zeros_)(parameter)
        return network, head, new_layers

    def _with_head(self, layer: nn.Module) -> nn.Module:
        network, head, _ = self._network()
        network.set_submodule(head, layer)
        return Logits(network).eval()

    @torch.no_grad()
    def _outputs(self, module: nn.Module, items: Sequence[Any]) -> Tensor:
        device = torch.device("cuda" if torch.cuda.is_available() else "cpu")
        module.to(device).eval()
        outputs: list[Tensor] = []
        for first in range(0, len(items), BATCH):
            report_progress()
            inputs = self.batch([items[n] for n in range(first, min(first + BATCH, len(items)))])
            outputs.append(module({name: tensor.to(device) for name, tensor in inputs.items()}).cpu())
        module.cpu()
        return torch.cat(outputs)


def _merged(adapted: Any) -> Any:
    """The model with its adapters added to its weights. An adapter of one layer must not change a tied one."""
    uses = Counter(id(parameter) for _, parameter in adapted.named_parameters(remove_duplicate=False))
    for layer in (module.base_layer for module in adapted.modules() if hasattr(module, "base_layer")):
        if uses[id(layer.weight)] > 1:
            layer.weight = nn.Parameter(layer.weight.clone(), requires_grad=False)
            adapted.config.tie_word_embeddings = False
    return adapted.merge_and_unload()
