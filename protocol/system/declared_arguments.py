"""The arguments that a script declares as numbers or choices. Its files are only parsed, so they may be anybody's."""

import ast
import posixpath
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from itertools import chain
from typing import Any, NamedTuple

from ..arguments import (
    MAX_ARGUMENTS,
    Argument,
    Option,
    Value,
    is_key,
    is_name,
    is_value,
    name_of,
    options_in,
    value_of,
)
from ..offers import Offer
from ..task_references import names_script
from ..usual_arguments import is_usual
from .settings_files import YAML_SUFFIXES, Composed, ReadFolder, compose

# The numbers of Hugging Face's TrainingArguments that decide a training, with their defaults.
TRAINER_DEFAULTS: dict[str, int | float] = {
    "learning_rate": 5e-5,
    "num_train_epochs": 3.0,
    "max_steps": -1,
    "per_device_train_batch_size": 8,
    "gradient_accumulation_steps": 1,
    "weight_decay": 0.0,
    "warmup_steps": 0,
    "max_grad_norm": 1.0,
    "label_smoothing_factor": 0.0,
    "seed": 42,
}
_SCHEDULES = ("linear", "cosine", "cosine_with_restarts", "polynomial", "constant", "constant_with_warmup")
_TRAINER_CLASSES = ("TrainingArguments", "Seq2SeqTrainingArguments")
_DERIVED_CLASSES = ("SFTConfig", "DPOConfig", "RewardConfig", "SentenceTransformerTrainingArguments")  # other defaults
_DATACLASS_PARSERS = ("HfArgumentParser", "TrlParser")
_HYDRA_KEYWORDS = ("config_path", "config_name", "version_base")
_HYDRA_FLAGS = ("--config-path", "--config-name", "--config-dir")
_OVERRIDE_PARSERS = ("from_cli", "from_dotlist", "merge_with_cli", "merge_with_dotlist")  # of OmegaConf
_FILE_EXTENSION = re.compile(r"\.[A-Za-z]\w*$")
_DATA_ARGUMENT = re.compile(r"(\w+\.)*(data|data(set|module|_?loader)?[_.]?(dir|path|root|folder|file|csv))")
_REFERENCE = re.compile(r"\$\{[\w.]+\}")  # to another key of the configuration


class Declared(NamedTuple):
    """An argument, and all its spellings. The first gives it its name."""

    argument: Argument
    flags: tuple[str, ...]


class Declarations(NamedTuple):
    """What a script's files say about its command line.

    Attributes:
        by_name: Its numbers and choices. Paths, other text, lists and switches are not among them.
        flags: All texts in the files that look like options, as those of other parsers do.
        takes_overrides: Whether it has words such as `lr=0.1`, as with Hydra.
        uses_argparse: Whether all its flags are among `flags`.
        settings_files: The YAML files that have its overrides' keys, by their paths from its folder.
        data_keys: Those keys that name its data, with their values.
        narrow_keys: Those that change nothing else: single values, and groups that are not wide.
    """

    by_name: dict[str, Declared]
    flags: tuple[str, ...]
    takes_overrides: bool = False
    uses_argparse: bool = False
    settings_files: tuple[str, ...] = ()
    data_keys: Mapping[str, str] = {}
    narrow_keys: frozenset[str] = frozenset()

    @property
    def data_argument(self) -> str:
        """The option that takes the path of its data, such as "data-dir" or "data.root"; "" if it has none or several.

        The arguments of other parsers are unknown, so they get "data". A script without a parser ignores that.
        """
        if "--data" in self.flags or not (self.uses_argparse or self.takes_overrides):
            return "data"
        names = {flag[2:] for flag in self.flags if names_data(name_of(flag))} or {*self.data_keys}
        return names.pop() if len(names) == 1 else ""

    def with_settings(self, read_folder: ReadFolder) -> Declarations:
        """Add the numbers and the groups of its YAML files. Flags of the same names come first."""
        composed = compose(self.settings_files, read_folder)
        overrides = sorted(_of_settings(composed), key=lambda declared: not is_usual(declared.argument.name))
        flag_names = {*map(name_of, self.flags)}
        overrides = [declared for declared in overrides if declared.argument.name not in flag_names]
        paths = {key: text for key, text in composed.values.items() if names_data(key)}
        narrow_groups = (key for key, group in composed.groups.items() if not group.is_wide)
        return self._replace(
            narrow_keys=frozenset(map(name_of, (*composed.values, *narrow_groups))),
            by_name=_by_name(chain(self.by_name.values(), overrides)),
            settings_files=tuple(composed.files),
            data_keys={key: text for key, text in paths.items() if not _REFERENCE.fullmatch(text)},
        )

    def options_in(self, words: Sequence[str]) -> list[Option]:
        return [*options_in(words, takes_overrides=self.takes_overrides)]

    def name_for(self, flag: str) -> str:
        """Return the name of the argument that has this spelling, as "batch_size" for "-b"."""
        names = (name for name, declared in self.by_name.items() if name_of(flag) in map(name_of, declared.flags))
        return name_of(flag) if name_of(flag) in self.by_name else next(names, name_of(flag))

    def flag_for(self, name: str, words: Sequence[str] = ()) -> str:
        """Return how the script spells an argument, or else how the `words` of its command line do.

        That is a flag such as "--lr", or the key of an override.
        """
        if declared := self.by_name.get(name):
            return declared.flags[0]
        written = [option.flag.lstrip("+~") for option in self.options_in(words)]
        unknown = name if self.takes_overrides or any(map(is_key, written)) else f"--{name}"
        return next((flag for flag in (*written, *self.flags) if name_of(flag) == name), unknown)

    def written_in(self, words: Sequence[str]) -> dict[str, Value]:
        """Return the values that a command line gives, by name."""
        options = self.options_in([*map(self._with_equals_sign, words)])
        return {self.name_for(option.flag): value_of(option.value) for option in options}

    def _with_equals_sign(self, word: str) -> str:
        """Turn -b64 into -b=64, as argparse does if it knows -b, and no flag of the whole name."""
        flags = {flag for declared in self.by_name.values() for flag in declared.flags if not is_key(flag)}
        is_attached = word[:2] in flags and word.partition("=")[0] not in flags
        return f"{word[:2]}={word[2:]}" if is_attached else word


NO_DECLARATIONS = Declarations({}, ())


def names_data(name: str) -> bool:
    """Return whether an argument such as "data_dir" or "dataset.root" is for the path of a script's data."""
    return _DATA_ARGUMENT.fullmatch(name) is not None


def has_extension(value: Value) -> bool:
    """Return whether a word could name a file or a class, as "rows.csv" and "os.system" do."""
    return _FILE_EXTENSION.search(str(value)) is not None


def declarations_in_offer(offer: Offer) -> Declarations:
    """Return what an offered script declares. A task's class has no command line."""
    main_file = offer.reference.partition(":")[0]
    names = sorted((name for name in offer.files if name.endswith(".py")), key=lambda name: name != main_file)
    sources = (offer.files[name].encode() for name in names)
    if not names_script(offer.reference):
        return NO_DECLARATIONS
    return declarations_in(*sources).with_settings(partial(_yaml_texts, offer, posixpath.dirname(main_file)))


def _yaml_texts(offer: Offer, script_folder: str, folder: str) -> dict[str, str]:
    place = posixpath.normpath(posixpath.join(script_folder, folder))
    names = (name for name in offer.files if name.endswith(YAML_SUFFIXES) and (posixpath.dirname(name) or ".") == place)
    return {posixpath.basename(name): offer.files[name] for name in names}


@lru_cache(maxsize=64)
def declarations_in(*sources: bytes) -> Declarations:
    """Return what these Python files declare with argparse or HfArgumentParser. Invalid ones declare nothing."""
    trees: list[ast.Module] = []
    for source in sources:
        with suppress(SyntaxError, ValueError, RecursionError, MemoryError):
            trees.append(ast.parse(source))

    reader = _Reader(trees)
    constants = (node.value for tree in trees for node in ast.walk(tree) if isinstance(node, ast.Constant))
    texts = [text for text in constants if isinstance(text, str)]
    flags = tuple(text for text in texts if text.startswith("--") and is_name(text[2:]))
    of_flags = Declarations(_by_name(reader.declared()), flags, uses_argparse=reader.uses_argparse())

    if (primary_file := reader.hydra_config()) is not None:
        return of_flags._replace(flags=(*flags, *_HYDRA_FLAGS), takes_overrides=True, settings_files=(primary_file,))
    if reader.parses_overrides():
        named_files = dict.fromkeys(text for text in texts if text.endswith(YAML_SUFFIXES))
        return of_flags._replace(takes_overrides=True, settings_files=tuple(named_files))
    return of_flags


def _by_name(all_declared: Iterable[Declared]) -> dict[str, Declared]:
    by_name: dict[str, Declared] = {}
    for declared in all_declared:
        if len(by_name) < MAX_ARGUMENTS:
            by_name.setdefault(declared.argument.name, declared)
    return by_name


class _Reader:
    """The syntax of a script's files."""

    def __init__(self, trees: Sequence[ast.Module]) -> None:
        nodes = [node for tree in trees for node in ast.walk(tree)]
        calls = (node for node in nodes if isinstance(node, ast.Call))
        self._calls = sorted(calls, key=lambda call: call.lineno)
        self._classes = {node.name: node for node in nodes if isinstance(node, ast.ClassDef)}
        self._constants = {
            _last_name(target): statement.value
            for tree in trees
            for statement in tree.body
            if isinstance(statement, ast.Assign)
            for target in statement.targets
        }

    def declared(self) -> Iterator[Declared]:
        for call in self._calls:
            function = _last_name(call.func)
            if function == "add_argument":
                yield from self._of_argparse(call)
            elif function in _DATACLASS_PARSERS:
                for name in map(_last_name, ast.walk(call)):
                    yield from self._of_dataclass(name)

    def uses_argparse(self) -> bool:
        functions = {_last_name(call.func) for call in self._calls}
        return "ArgumentParser" in functions and functions.isdisjoint(_DATACLASS_PARSERS)

    def hydra_config(self) -> str | None:
        """Return the file that `@hydra.main` names, as "conf/config"; "" if that is unknown, and None without Hydra."""
        for call in self._calls:
            keywords = {keyword.arg: keyword.value for keyword in call.keywords}
            owner = _last_name(call.func.value) if isinstance(call.func, ast.Attribute) else ""
            if _last_name(call.func) == "main" and (owner == "hydra" or keywords.keys() & _HYDRA_KEYWORDS):
                given = dict(zip(_HYDRA_KEYWORDS, call.args, strict=False)) | keywords
                folder = self._literal(given["config_path"]) if "config_path" in given else "."
                name = self._literal(given.get("config_name"))
                return posixpath.join(folder, name) if isinstance(folder, str) and isinstance(name, str) else ""
        return None

    def parses_overrides(self) -> bool:
        """Return whether it calls a parser of OmegaConf, or has a positional argument of this name."""
        for call in self._calls:
            function = _last_name(call.func)
            first = self._literal(call.args[0]) if call.args else None
            if function in _OVERRIDE_PARSERS or (function, first) == ("add_argument", "overrides"):
                return True
        return False

    def _of_argparse(self, call: ast.Call) -> Iterator[Declared]:
        keywords = {keyword.arg: keyword.value for keyword in call.keywords}
        texts = [self._literal(argument) for argument in call.args]
        flags = [text for text in texts if isinstance(text, str) and text.startswith("-")]
        flags.sort(key=lambda flag: not flag.startswith("--"))
        takes_one_value = self._literal(keywords.get("action")) in (None, "store") and "nargs" not in keywords
        if flags and takes_one_value:
            choices = self._literal(keywords.get("choices"))
            default = self._literal(keywords.get("default"))
            yield from _declared(flags, [_last_name(keywords.get("type"))], choices, default)

    def _of_dataclass(self, name: str, subclasses: Sequence[str] = ()) -> Iterator[Declared]:
        """Yield the fields of a class, and then those of its bases."""
        definition = self._classes.get(name)
        if definition is not None and name not in subclasses:
            for statement in definition.body:
                if isinstance(statement, ast.AnnAssign):
                    yield from self._of_field(statement)
            for base in definition.bases:
                yield from self._of_dataclass(_last_name(base), (*subclasses, name))
        elif name in (*_TRAINER_CLASSES, *_DERIVED_CLASSES):
            yield from _of_trainer(has_usual_defaults=name in _TRAINER_CLASSES)

    def _of_field(self, field: ast.AnnAssign) -> Iterator[Declared]:
        default = field.value
        choices = None
        if isinstance(default, ast.Call):
            keywords = {keyword.arg: keyword.value for keyword in default.keywords}
            default = keywords.get("default")
            metadata = self._literal(keywords.get("metadata"))
            choices = metadata.get("choices") if isinstance(metadata, dict) else None

        match field.annotation:
            case ast.Subscript(value=generic, slice=members) if _last_name(generic) == "Literal":
                choices = self._literal(members)
            case _:
                pass
        types = {*map(_last_name, ast.walk(field.annotation))} - {"", "typing", "Optional", "Union"}
        yield from _declared([f"--{_last_name(field.target)}"], types, choices, self._literal(default))

    def _literal(self, node: ast.expr | None) -> Any:
        """Return the value of a constant, or of a variable of the file that has one; otherwise None."""
        if isinstance(node, ast.Name):
            node = self._constants.get(node.id)
        with suppress(ValueError, TypeError, RecursionError, MemoryError):
            return ast.literal_eval(node) if node else None
        return None


def _of_settings(composed: Composed) -> Iterator[Declared]:
    for key, group in composed.groups.items():
        yield from _declared([key], [], group.options, group.default if group.default in group.options else None)
    for key, text in composed.values.items():
        value = value_of(text)
        if not isinstance(value, str) and not key.startswith(("hydra.", "-")):
            # YAML has no types, so `weight_decay: 0` may become 0.01.
            yield from _declared([key], ["float"], None, value if composed.is_exact else None)


def _of_trainer(*, has_usual_defaults: bool) -> Iterator[Declared]:
    for name, default in TRAINER_DEFAULTS.items():
        kind = "float" if name == "warmup_steps" else type(default).__name__  # it may be a share of all steps
        yield from _declared([f"--{name}"], [kind], None, default if has_usual_defaults else None)
    yield from _declared(["--lr_scheduler_type"], [], _SCHEDULES, _SCHEDULES[0] if has_usual_defaults else None)


def _declared(flags: Sequence[str], types: Iterable[str], choices: Any, default: object) -> Iterator[Declared]:
    """Yield an argument if it is a number, or one of some plain words."""
    words = _plain_words(choices)
    types = {*types}
    if types == {"str"} and type(default) in (int, float):  # the script converts the text itself
        types = {type(default).__name__}

    if words:
        kind = "choice"
    elif types and types <= {"int", "float"}:
        kind = "float" if "float" in types else "int"
        default = value_of(default) if isinstance(default, str) else default  # argparse converts a text
    else:
        return

    if is_name(flags[0].lstrip("-")):
        fields = {"name": flags[0], "kind": kind, "choices": words, "default": default if is_value(default) else None}
        yield Declared(Argument.model_validate(fields), tuple(flags))


def _plain_words(choices: Any) -> list[Value]:
    """Return an argument's choices, or none if any of them is a path or other text."""
    if isinstance(choices, set):
        choices = sorted(choices, key=str)
    if not isinstance(choices, list | tuple) or len(choices) > MAX_ARGUMENTS:
        return []
    words = [word for word in choices if word is not None]
    return words if all(is_value(word) and not has_extension(word) for word in words) else []


def _last_name(node: ast.AST | None) -> str:
    """Return "b" for `b` and for `a.b`, and "" for any other node."""
    if isinstance(node, ast.Attribute):
        return node.attr
    return node.id if isinstance(node, ast.Name) else ""
