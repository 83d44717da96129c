"""Asks a script's model for what its library needs, if it has `save_pretrained`. See `protocol.library`."""

import json
import os
import re
import sys
import traceback
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, cast

import numpy as np
from torch import Tensor, nn

from murmur.protocol.encoding import canonical_json, sha256_hex
from murmur.protocol.errors import OperatorError
from murmur.protocol.library import FILE_NAME, HUB_NAME, MAX_CHARS, Folder, Library, Meaning, pack
from murmur.protocol.system.callables import signature_of

from ...data.examples import TARGETS
from ...data.sources import is_map_style
from .library_loaders import loader_of, pipeline_task
from .patches import Patch

_ADAPTER_SCALE = ("peft_type", "r", "lora_alpha", "use_rslora", "rank_pattern", "alpha_pattern")
_SAVE_OPTIONS = {"create_model_card": False, "max_shard_size": "1000GB"}  # a card may quote training examples
# They differ between sites, and say nothing about the model.
_OWN_KEYS = (
    "transformers_version",
    "peft_version",
    "__version__",
    "is_local",
    "local_files_only",
    "cache_dir",
    "token",
)
_PATH_KEY = re.compile(r"(path|_file|_dir|folder|model_name)$")
_SETS = ("target_modules", "exclude_modules", "modules_to_save")
_SNAPSHOT = re.compile(r"models--([\w.-]+?)--([\w.-]+)/snapshots/[0-9a-f]+/?$")


class ModelLibrary:
    """The part of a model that can save itself, with its tokenizer or image processor.

    Attributes:
        saver: That part; None unless one has all trained parameters.
    """

    def __init__(self, model: nn.Module, processor: Any) -> None:
        self.saver: Any = _saving_part(model)
        self._processor = None if self._saves_processor else processor

    @property
    def _saves_processor(self) -> bool:
        return hasattr(type(self.saver), "tokenizer")  # as a SentenceTransformer has

    @property
    def problem_type(self) -> str:
        """A model of transformers sets it in its first step. It decides between softmax, sigmoid and plain outputs."""
        return getattr(getattr(self.saver, "config", None), "problem_type", None) or ""

    def set_problem_type(self, problem_type: str) -> None:
        if problem_type:
            self.saver.config.problem_type = problem_type

    def lacks_problem_type(self, dataset: Any) -> bool:
        """Return whether a folder would need it. One class for each example is the library's default."""
        if self.saver is None or self.problem_type or not pipeline_task(self.saver).endswith("classification"):
            return False
        if len(self._labels()) < 2 or not is_map_style(dataset) or hasattr(dataset, "iloc"):
            return True
        example = dataset[0]
        if isinstance(example, Mapping):
            target = next((example[key] for key in TARGETS if key in example), [])
        else:
            target = example[-1] if isinstance(example, list | tuple) else []
        return np.ndim(target) > 0

    def meaning(self) -> Meaning:
        if self.saver is None:
            return Meaning()
        holder = self.saver if self._saves_processor else self._processor
        tokenizer: Any = getattr(holder, "tokenizer", holder)
        vocabulary = sorted(tokenizer.get_vocab().items()) if hasattr(tokenizer, "get_vocab") else None
        adapters = [
            [str(getattr(config, name, None)) for name in _ADAPTER_SCALE]
            for layer in self.saver.modules()
            for config in vars(layer).get("peft_config", {}).values()
        ]
        are_placeholders = all(label.startswith("LABEL_") for label in self._labels())
        labels = () if are_placeholders else self._labels()
        return Meaning(labels=labels, vocabulary=_digest(vocabulary), adapter=_digest(adapters))

    def _labels(self) -> tuple[str, ...]:
        id2label = getattr(getattr(self.saver, "config", None), "id2label", None) or {}
        return tuple(str(id2label[number]) for number in sorted(id2label, key=int))

    def describe(self, tensors: Mapping[str, Tensor]) -> Library | None:
        """Return what a first model keeps; None if the model has no library. `tensors` are all of the model's."""
        if self.saver is None:
            return None
        try:
            return Library(meaning=self.meaning(), folder=self._folder(tensors))
        except OperatorError as error:
            return Library(meaning=self.meaning(), problem=error.detail)
        except Exception:  # the run doesn't need the folder
            traceback.print_exc()
            return Library(meaning=self.meaning(), problem="save_pretrained has failed: see the site's log")

    def _folder(self, tensors: Mapping[str, Tensor]) -> Folder:
        with TemporaryDirectory(prefix="murmur-") as temporary:
            root = Path(temporary)
            weights = self._save(root, tensors)
            if self._processor is not None:
                self._processor.save_pretrained(temporary)
            files = dict(_public_files(root))

        saved = {id(tensors[name]) for names in weights.values() for name in names.values()}
        if any(tensor.requires_grad and id(tensor) not in saved for tensor in tensors.values()):
            raise OperatorError("the script trains weights that save_pretrained leaves out")
        packed = {name: pack(content) for name, content in files.items()}
        if sum(map(len, packed.values())) > MAX_CHARS:
            raise OperatorError("its tokenizer is too large")

        package, loader = loader_of(self.saver)
        base = json.loads(files.get("adapter_config.json", "{}")).get("base_model_name_or_path") or ""
        task = pipeline_task(self.saver) if self._processor is not None else ""
        has_classes = package == "peft" and pipeline_task(self.saver).endswith("classification")
        labels = self._labels() if has_classes else ()
        problem_type = self.problem_type if has_classes else ""
        return Folder(
            package=package,
            loader=loader,
            task=task,
            base=base,
            labels=labels,
            problem_type=problem_type,
            files=packed,
            weights=weights,
        )

    def _save(self, root: Path, tensors: Mapping[str, Tensor]) -> dict[str, dict[str, str]]:
        """Let the model write its other files, and return `Folder.weights`."""
        accepted = signature_of(self.saver.save_pretrained).parameters
        options: dict[str, Any] = {name: value for name, value in _SAVE_OPTIONS.items() if name in accepted}
        # transformers converts some models to their first release's tensors, but also loads them as they are.
        attempts = [options]
        if "save_original_format" in accepted:
            attempts.append(options | {"save_original_format": False})
        for attempt in attempts:
            with _without_writing_weights() as by_file:
                self.saver.save_pretrained(str(root), **attempt)
            names = {file.relative_to(root).as_posix(): _names_of(saved, tensors) for file, saved in by_file.items()}
            if names and all(all(of_file.values()) for of_file in names.values()):
                return names
        raise OperatorError("save_pretrained writes other tensors than the model has")


def find_processor(candidates: Iterable[Any]) -> Any:
    """Return the tokenizer, image processor or processor among a script's values; None unless there is exactly one."""
    kinds = {"PreTrainedTokenizerBase", "ImageProcessingMixin", "FeatureExtractionMixin", "ProcessorMixin"}
    found = {id(value): value for value in candidates if kinds & {base.__name__ for base in type(value).__mro__}}
    parts = {id(part) for value in found.values() for part in vars(value).values()}
    whole = [value for value in found.values() if id(value) not in parts]
    return whole[0] if len(whole) == 1 else None


def _saving_part(model: nn.Module) -> nn.Module | None:
    trained = {id(parameter) for parameter in model.parameters() if parameter.requires_grad}
    savers = (part for part in model.modules() if hasattr(type(part), "save_pretrained"))
    return next((part for part in savers if trained <= {*map(id, part.parameters())}), None)


@contextmanager
def _without_writing_weights() -> Generator[dict[Path, Mapping[str, Tensor]]]:
    """Yield the tensors that the block saves with safetensors, by file. Libraries import its function by any name."""
    by_file: dict[Path, Mapping[str, Tensor]] = {}

    def record(_save: Callable[..., None], tensors: Mapping[str, Tensor], filename: Any, *_: Any, **__: Any) -> None:
        by_file[Path(filename)] = dict(tensors)
        Path(filename).touch()

    safetensors = import_module("safetensors.torch")
    original = safetensors.save_file
    with Patch.SAVE_TENSORS.replaced_by(record), ExitStack() as aliases:
        for namespace in [getattr(module, "__dict__", {}) for module in [*sys.modules.values()]]:
            for name in [name for name, value in namespace.items() if value is original]:
                namespace[name] = safetensors.save_file
                aliases.callback(namespace.__setitem__, name, original)
        yield by_file


def _names_of(saved: Mapping[str, Tensor], tensors: Mapping[str, Tensor]) -> dict[str, str]:
    """Return the model's first name for each saved tensor; "" if it has no such tensor."""
    by_memory = {(tensor.data_ptr(), tensor.shape): name for name, tensor in reversed([*tensors.items()])}
    names: dict[str, str] = {}
    for saved_name, tensor in saved.items():
        name = by_memory.get((tensor.data_ptr(), tensor.shape))
        if name is None:  # a copy, as of a tied tensor
            equal = [own for own in by_memory.values() if _is_equal(tensors[own], tensor)]
            name = equal[0] if len(equal) == 1 else ""
        names[saved_name] = name
    return names


def _is_equal(first: Tensor, second: Tensor) -> bool:
    return first.shape == second.shape and first.cpu().equal(second.cpu())


def _public_files(root: Path) -> Iterator[tuple[str, bytes]]:
    """Yield the files without weights, in the form that is the same at all sites."""
    for path in sorted(path for path in root.rglob("*") if path.is_file()):
        name = path.relative_to(root).as_posix()
        if path.suffix == ".py":
            raise OperatorError("it needs its own code, which a folder from Murmur never has")
        if not re.fullmatch(FILE_NAME, name):
            continue
        content = path.read_bytes()
        if "config" in path.name and path.suffix == ".json":
            content = json.dumps(_public_settings(json.loads(content)), indent=2, ensure_ascii=False).encode() + b"\n"
        yield name, content


def _public_settings(value: Any, key: str = "") -> Any:
    if isinstance(value, dict):
        settings = cast(dict[str, Any], value)
        return {name: _public_settings(part, name) for name, part in settings.items() if name not in _OWN_KEYS}
    if isinstance(value, list):
        members = [_public_settings(member, key) for member in cast(list[Any], value)]
        return sorted(members) if key in _SETS else members
    if not isinstance(value, str):
        return value
    is_path = len(value) > 1 and os.path.isabs(value) and os.path.exists(value)
    return _hub_name(value) if is_path or _PATH_KEY.search(key) else value


def _hub_name(name_or_path: str) -> str | None:
    """Return a model's name at the hub; None for a path."""
    if snapshot := _SNAPSHOT.search(name_or_path):
        return f"{snapshot[1]}/{snapshot[2]}"
    return name_or_path if re.fullmatch(HUB_NAME, name_or_path) and not os.path.exists(name_or_path) else None


def _digest(value: Any) -> str:
    return sha256_hex(canonical_json(value)) if value else ""
