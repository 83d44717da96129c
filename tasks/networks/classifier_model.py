"""The model of `images` and `texts`: a base with a new head, with its loss, its metrics and its inputs."""

from collections.abc import Callable, Sequence
from functools import cached_property
from typing import Any, ClassVar, Literal

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset, TensorDataset, default_collate

from murmur.protocol.errors import OperatorError

from ..prepared.features import cached_features
from ..reading.examples import Array
from .classifier_data import ClassifierData
from .outcomes import Criterion, Metrics
from .parts import Parts, PooledLogits, join_parts, pooled_outputs
from .pretrained import Pretrained


class ClassifierModel(Pretrained, ClassifierData):
    """A base with a new head, and the datasets that train it."""

    shared_options: ClassVar[tuple[str, ...]] = (
        *Pretrained.shared_options,
        "outcome",
        "classes",
        "range",
        "class_weights",
    )
    free_options: ClassVar[tuple[str, ...]] = ("class_weights",)
    newer_options: ClassVar[tuple[str, ...]] = ("outcome", "range")

    tune: Literal["head", "lora", "all"] = "head"

    # What a task defines

    def batch(self, parts: list[Array]) -> dict[str, Tensor]:
        """Return the model's inputs for these images or windows of text."""
        raise NotImplementedError

    def variants(self, parts: Parts) -> list[Parts]:
        """Return the forms of a training example, of which each step takes one at random."""
        return [parts]

    def feature_settings(self) -> dict[str, Any]:
        """Return what the features of an input depend on."""
        return {name: value for name, value in self.agreed().items() if name not in self.free_options}

    # The model's inputs

    def data(self, split: str) -> Any:
        """Return a split's dataset, or None if it is empty. With `tune = "head"`, it has features, computed once."""
        if split not in self._datasets:
            self._datasets[split] = self._make_dataset(split)
        return self._datasets[split]

    @property
    def collate(self) -> Callable[[list[Any]], Any] | None:
        """The function that makes a batch, or None for features, so that simulations can train many clients at once."""
        return None if self.tune == "head" else self._make_batch

    # The model and its loss

    @property
    def changes(self) -> dict[str, Any]:
        names = self._outcome.names
        return {
            "id2label": dict(enumerate(names)),
            "label2id": {name: number for number, name in enumerate(names)},
            "problem_type": self._outcome.problem_type,
            "ignore_mismatched_sizes": True,
        }

    def model(self) -> nn.Module:
        """Return the module that is trained: the head alone, the base with adapters and head, or the whole network."""
        network, head_name, new_layers = self._load_with_new_head()
        head = network.get_submodule(head_name)
        if self.tune == "head":
            for weights in head.parameters():
                nn.init.zeros_(weights)  # a small site would need most of its steps to unlearn random ones
            return self.stamped(head)
        if self.tune == "lora":
            network = self.with_adapters(network, [*new_layers, head_name])
            inner = network.get_base_model()
            for name in new_layers:
                inner.get_submodule(name).requires_grad_(False)
            for unused in inner.get_submodule(head_name).original_module.parameters():
                nn.init.zeros_(unused)  # PEFT keeps a frozen copy of the random head, which sites must have alike
        return self.stamped(PooledLogits(network, self._outcome.head_factor(head)))

    @property
    def criterion(self) -> Criterion:
        return self._outcome.criterion

    @property
    def count(self) -> Callable[[Tensor], Tensor] | None:
        """For findings, the function that counts a batch's labelled cells. Torch's losses need none."""
        return getattr(self._outcome, "count", None)

    def metrics(self, output: Tensor, target: Tensor) -> Metrics:
        metrics = self._outcome.metrics(output, target)
        if self.table or self.file or self.files_folder():  # a subclass may bring its own dataset instead
            metrics |= self._outcome.majority_metrics(self._majority_answer, target)
        return metrics

    def predictions(self, output: Tensor, target: Tensor) -> tuple[str, Tensor, Tensor]:
        return self._outcome.predictions(output, target)

    @cached_property
    def _majority_answer(self) -> Any:
        """The commonest answer in the test data, whose classes may have other shares than in training; else in all."""
        examples = self.examples_of("test") or self.site.examples
        return self._outcome.majority_answer([example.target for example in examples])

    @cached_property
    def _datasets(self) -> dict[str, Any]:
        return {}

    def _make_dataset(self, split: str) -> Any:
        examples, target_list = self.examples(split)
        if not examples:
            return None
        targets = torch.tensor(target_list)
        variants = [self.variants(parts) if split == "train" else [parts] for parts in examples]
        if self.tune != "head":
            return RandomVariants(variants, targets)

        all_variants = [variant for own_variants in variants for variant in own_variants]
        features = self._features(all_variants)
        if features.ndim != 2:
            raise OperatorError('this base has no features for tune = "head": set tune = "lora"').without_data()
        if len(features) == len(targets):
            return TensorDataset(features, targets)
        return RandomVariants(features.unflatten(0, (len(targets), -1)), targets)

    def _features(self, examples: list[Parts]) -> Tensor:
        if not (self.has_lasting_cache or self.is_built_in):
            return pooled_outputs(self._with_head(nn.Identity()), examples, self.batch)
        cache = self.cache("features", self.feature_settings())
        return cached_features(cache, lambda: self._with_head(nn.Identity()), examples, self.batch)

    def _make_batch(self, examples: list[Any]) -> tuple[dict[str, Tensor], Tensor]:
        inputs = join_parts([parts for parts, _ in examples], self.batch)
        return inputs, default_collate([target for _, target in examples])

    def _load_with_new_head(self) -> tuple[Any, str, list[str]]:
        """Load the base with a random head, which is its last linear layer.

        Other layers that the base has no weights for start as the identity, so that they pass values on.

        Returns:
            The network, the name of its head, and the names of those other new layers.

        Raises:
            OperatorError: The recipe has no classes, or such a layer is not linear and square.
        """
        self._require_classes()
        network, missing = self.load()
        head_name = [name for name, layer in network.named_modules() if isinstance(layer, nn.Linear)][-1]
        head = network.get_submodule(head_name)
        head.reset_parameters()  # the base may have a head for other classes
        self._outcome.check_head(head)

        new_layers = sorted({name.rpartition(".")[0] for name in missing} - {head_name})
        for name in new_layers:
            layer = network.get_submodule(name)
            if not isinstance(layer, nn.Linear) or layer.in_features != layer.out_features:
                raise OperatorError(f"{self.base} has no weights for {name}: choose another base").without_data()
            for parameter in layer.parameters():
                if parameter.ndim == 2:
                    nn.init.eye_(parameter)
                else:
                    nn.init.zeros_(parameter)
        return network, head_name, new_layers

    def _with_head(self, layer: nn.Module) -> nn.Module:
        """Return the base in evaluation mode, with `layer` as its head."""
        network, head_name, _ = self._load_with_new_head()
        factor = self._outcome.head_factor(network.get_submodule(head_name))
        network.set_submodule(head_name, layer)
        return PooledLogits(network, factor).eval()


class RandomVariants(Dataset[tuple[Any, Tensor]]):
    """Examples that each have one or more forms, of which every access returns one at random."""

    def __init__(self, variants: Sequence[Sequence[Any]] | Tensor, targets: Tensor) -> None:
        self.variants = variants
        self.targets = targets

    def __len__(self) -> int:
        return len(self.targets)

    def __getitem__(self, index: int) -> tuple[Any, Tensor]:
        variants = self.variants[index]
        chosen = variants[int(torch.randint(len(variants), ())) if len(variants) > 1 else 0]
        if not isinstance(chosen, Tensor):
            chosen = [part.copy() for part in chosen]  # the stored arrays are read-only
        return chosen, self.targets[index]
