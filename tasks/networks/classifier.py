"""What `images` and `texts` share: a base with a new head, which predicts a class, findings or a number."""

from __future__ import annotations

import copy
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any, ClassVar, Literal, Self

import torch
from pydantic import Field, PositiveFloat, field_validator, model_validator
from torch import Tensor, nn
from torch.utils.data import Dataset, TensorDataset, default_collate

from murmur import CheckResult
from murmur.protocol.errors import OperatorError
from murmur.protocol.export import write_rows
from murmur.protocol.metrics import MAJORITY

from ..folders.class_folders import PathRules, labelled_by_paths
from ..folders.patterns import Pattern, as_list
from ..language.parallel_lines import find_label_file, label_file_of_test
from ..options import check_class_weights, check_label_map
from ..prepared.features import cached_features
from ..reading.cases import Cases
from ..reading.examples import Array, Case, Example
from ..reading.problems import Problems
from ..reading.rows import Rows
from ..reading.site_labels import SiteLabels, with_ticked_class
from .outcomes import Class, Criterion, Findings, Meaning, Metrics, Number, Outcome
from .parts import Parts, PooledLogits, join_parts, pooled_outputs
from .pretrained import Pretrained


class Classifier(Pretrained, Cases):
    """A base with a new head. Subclasses define `auto_class` and `batch`, besides what `Cases` needs.

    Attributes:
        outcome: What the model predicts: one of the classes, each of them as a finding, or a number.
        classes: The names of the classes or findings, or the name of the number.
        range: The lowest and the highest number that a label may be.
        class_weights: The weight in the loss of each class, or of the cases that have each finding.
        pattern: The paths of the cases in a folder, as in `{label}/{person}/*.png`.
        label_map: The class for each of the site's labels that the recipe calls otherwise. `*` stands for all others.
        empty_cell: What an empty cell means in the site's column of a finding.
        minus_one: What -1 means there.
    """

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
    outcome: Literal["class", "findings", "number"] = "class"
    classes: tuple[str, ...] = ()
    range: tuple[float, float] | None = None
    class_weights: tuple[PositiveFloat, ...] = ()
    pattern: str = ""
    label_map: dict[str, str | int] = Field(default_factory=dict[str, str | int])
    empty_cell: Meaning | None = None
    minus_one: Meaning | None = None

    @field_validator("classes", mode="before")
    @classmethod
    def _distinct_names(cls, classes: Any) -> Any:
        names = [str(name) for name in classes] if isinstance(classes, list | tuple) else []
        if not names or len(set(names)) != len(names):
            raise ValueError("a list of different names is needed")
        return names

    @model_validator(mode="after")
    def _check_outcome(self) -> Self:
        if self.outcome == "class" and len(self.classes) == 1:
            raise ValueError('classes needs two or more names, or else outcome = "findings"')
        if self.outcome == "findings" and {*self.classes} & {*self.input_columns(), "person", "split"}:
            raise ValueError("a finding in classes has the name of another column: rename it")
        if (self.outcome == "number") != (self.range is not None):
            raise ValueError('outcome = "number" needs range = [lowest, highest], and other outcomes have none')
        if self.range and (self.range[0] >= self.range[1] or len(self.classes) > 1 or self.class_weights):
            raise ValueError("a number needs a rising range, at most one name in classes, and no class_weights")
        if self.label_map and self.outcome != "class":
            raise ValueError('label_map needs outcome = "class"')
        check_label_map(self.label_map.values(), self.classes)
        self.check_patterns(as_list(self.pattern))
        check_class_weights(self.class_weights, self.classes)
        return self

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

    # Data

    @cached_property
    def site_labels(self) -> SiteLabels:
        return SiteLabels(self.classes, self.label_map, self.ignore, has_one_class=self.outcome == "class")

    def label_columns(self) -> tuple[str, ...]:
        return self._outcome.columns

    def with_label_column(self, rows: Rows, problems: Problems) -> Rows:
        if self.outcome != "class" or "label" in self.renamed_columns():
            return rows
        return with_ticked_class(rows, self.classes, problems)

    def label_file_of(self, input_file: Path) -> Path | None:
        """Return the file with the labels of the site's training or test inputs, if the option `label` names a file."""
        if not isinstance(self.label, str):
            return None
        training_file = Path(self.table or self.file).expanduser()
        label_file = find_label_file(training_file, self.label)
        if not label_file or input_file == training_file:
            return label_file
        if input_file == Path(self.test_file).expanduser():
            return label_file_of_test(input_file, training_file, label_file)
        return None

    def labelled_files(self, folder: str, list_cases: Callable[[Path], list[Case]], problems: Problems) -> list[Case]:
        """Return the cases that `list_cases` finds in a folder, with the labels and splits that their paths name."""
        path = Path(folder).expanduser()
        if not folder or not path.is_dir():
            raise OperatorError("set the task's option folder to a folder that exists, or set table").without_data()

        rules = PathRules(
            pattern=Pattern(self.pattern) if self.pattern else None,
            label_regex="" if self.label == "label" else str(self.label),
            has_people=bool(self.person),
            split_names=(*self.split_map,),
        )
        if self.outcome != "class" and not (rules.label_regex or rules.has_label_field):
            raise OperatorError("findings and numbers need a table: set the task's option table").without_data()
        return labelled_by_paths(list_cases(path), self.site_labels, rules, problems)

    def read_targets(self, cases: list[Case], problems: Problems) -> Iterable[tuple[Case, Any]]:
        self._require_classes()
        return self._outcome.read(self.site_labels.translated(cases, problems), problems)

    def examples(self, split: str) -> tuple[list[Parts], list[Any]]:
        """Return what the model gets of each example of a split, and the targets."""
        examples = self.examples_of(split)
        return [example.arrays for example in examples], [example.target for example in examples]

    def labels(self, split: str) -> list[int]:
        """Return the number of each example's class, for `train.balanced`."""
        if self.outcome != "class":
            raise OperatorError('train.balanced needs outcome = "class": remove it').without_data()
        return [example.target for example in self.examples_of(split)]

    def data(self, split: str) -> Any:
        """Return a split's dataset, or None if it is empty. With `tune = "head"`, it has features, computed once."""
        if split not in self._datasets:
            self._datasets[split] = self._make_dataset(split)
        return self._datasets[split]

    @property
    def collate(self) -> Callable[[list[Any]], Any] | None:
        """The function that makes a batch, or None for features, so that simulations can train many clients at once."""
        return None if self.tune == "head" else self._make_batch

    def findings(self, show: bool) -> Iterator[CheckResult]:
        """Yield the lines of `murmur client check`, with those about the labels."""
        self._require_classes()
        yield from super().findings(show)
        if targets := [example.target for example in self.site.examples]:
            yield from self._outcome.findings(targets)

    def caption(self, example: Example) -> str:
        """Return an example's label in words."""
        return self._outcome.caption(example.target)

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
        return self.stamped(PooledLogits(network, self._head_factor(head)))

    @property
    def criterion(self) -> Criterion:
        return self._outcome.criterion

    @property
    def count(self) -> Callable[[Tensor], Tensor] | None:
        """For findings, the function that counts a batch's labelled cells. Torch's losses need none."""
        return getattr(self._outcome, "count", None)

    def metrics(self, output: Tensor, target: Tensor) -> Metrics:
        metrics = self._outcome.metrics(output, target)
        if self.outcome == "class":
            metrics[MAJORITY] = ((target == self._majority_class).sum(), len(target))
        if self.outcome == "findings" and (self.table or self.file or self.files_folder()):
            is_right = target == self._majority_answers.to(target.device)  # never for a cell without a label
            metrics[MAJORITY] = (is_right.sum(), metrics["accuracy"][1])
        return metrics

    def predictions(self, output: Tensor, target: Tensor) -> tuple[str, Tensor, Tensor]:
        return self._outcome.predictions(output, target)

    # Predictions and exports

    def whole(self, model: nn.Module) -> nn.Module:
        """Return the trained model from inputs to logits. A head that was trained alone gets the base in front."""
        if self.tune != "head":
            return model
        weights = {name: tensor for name, tensor in model.state_dict().items() if name != "terms"}
        out_features, in_features = weights["weight"].shape
        head = nn.Linear(in_features, out_features, bias="bias" in weights)
        head.load_state_dict(weights)
        if "bias" in weights:  # training applied the factor to the features, and so not to the bias
            head.bias.data /= self._head_factor(head)
        return self._with_head(head)

    def for_export(self, model: nn.Module) -> nn.Module:
        """Return the whole model, which predicts a number in its own unit."""
        if not isinstance(self._outcome, Number):
            return self.whole(model)
        exported: Any = copy.deepcopy(self.whole(model))
        linear_layers = [layer for layer in exported.modules() if isinstance(layer, nn.Linear)]
        head = linear_layers[-1]  # PEFT's trained copy of a head follows the frozen one
        self._outcome.convert_head(head, exported.factor)
        exported.factor = 1.0
        return exported

    def write_predictions(
        self, model: nn.Module, examples: list[Example], leading_columns: Sequence[Sequence[Any]], out: Path
    ) -> None:
        """Write a table of the examples' predictions.

        Args:
            model: The trained module.
            examples: Those of `new_examples`.
            leading_columns: The table's first columns: a row of names, and then a row for each example.
            out: The file to write.
        """
        outputs = pooled_outputs(self.whole(model), [example.arrays for example in examples], self.batch)
        rows = zip(leading_columns, self._outcome.table(outputs), strict=True)
        with out.open("w", encoding="utf-8", newline="") as file:
            write_rows(file, ((*leading, *predicted) for leading, predicted in rows))

    def save_pretrained(self, model: Any, folder: Path, merged: bool = False) -> str:
        return super().save_pretrained(self.for_export(model), folder, merged)

    def result_code(self) -> str:
        """Return the model card's expression for a case's prediction by name, given its `logits`."""
        return f"dict(zip({[*self._outcome.names]}, logits{self._outcome.activation}.tolist()))"

    @cached_property
    def _outcome(self) -> Outcome:
        if self.range:
            return Number(self.classes or ("prediction",), *self.range)
        if self.outcome == "findings":
            return Findings(self.classes, self.class_weights, self.empty_cell, self.minus_one)
        return Class(self.classes, self.class_weights)

    @cached_property
    def _majority_class(self) -> int:
        counts = Counter(example.target for example in self._measured_examples)
        return max(counts, key=counts.__getitem__)

    @cached_property
    def _majority_answers(self) -> Tensor:
        """For each finding, 1 if most of the labelled test cases have it, and otherwise 0."""
        targets = torch.tensor([example.target for example in self._measured_examples])
        return ((targets == 1).sum(0) > (targets == 0).sum(0)).float()

    @property
    def _measured_examples(self) -> list[Example]:
        """The test data, whose classes may have other shares than in training; all examples if there is none."""
        return self.examples_of("test") or self.site.examples

    def _require_classes(self) -> None:
        if not self._outcome.names:
            raise OperatorError("this task needs a recipe with classes in its [model] table").without_data()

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
        if self.outcome == "number" and head.bias is None:
            raise OperatorError("a number needs a head with a bias: choose an encoder such as BERT").without_data()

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
        factor = self._head_factor(network.get_submodule(head_name))
        network.set_submodule(head_name, layer)
        return PooledLogits(network, factor).eval()

    def _head_factor(self, head: nn.Linear) -> float:
        """Return the factor on the head's features, which is 1 / sqrt(their number) for a number.

        SGD on a squared error diverges if the learning rate times the features' squared norm exceeds about 1. That
        norm is 2,700 for dinov2-small, and 3.5 with the factor. Cross entropy has a bounded gradient, and needs none.
        """
        return head.in_features**-0.5 if self.outcome == "number" else 1.0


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
