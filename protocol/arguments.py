"""A script's arguments as settings of a run: `args.batch_size` is its `--batch-size`.

A script with Hydra or OmegaConf takes *overrides* instead of flags: `args.optimizer.lr` is its `optimizer.lr=0.1`.

A site *opens* some of them. A run may set these, and learns their values. All others are *closed*, such as paths.
"""

import json
import math
import re
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Annotated, Any, Literal, NamedTuple, cast

from pydantic import AfterValidator, BeforeValidator, Field

from .recipes.base import Section
from .task_references import ARGS_OPTION

ARGUMENTS = "args."  # starts the key of such a setting
MAX_ARGUMENTS = 200  # of one script

_NAME = re.compile(r"[A-Za-z][A-Za-z0-9]*([_.-][A-Za-z0-9]+)*")
_WORD = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.+-]{0,63}")  # it can't be a further option, nor lead to another folder
_OVERRIDE = re.compile(r"[+~]{0,2}[A-Za-z_][\w./@-]*=.*|~[\w./@-]+", re.ASCII | re.DOTALL)  # + adds a key, ~ removes it
_PLAIN_TEXT = re.compile(r"[\w./+-]+", re.ASCII)  # that an override takes without quotes
_NUMBER = re.compile(r"[-+]?(\d{1,20}\.?\d{0,20}|\.\d{1,20})([eE][-+]?\d{1,2})?", re.ASCII)

Value = int | float | str
UNSET = ""  # the value of an argument without a default that nobody has given


def name_of(flag: str) -> str:
    """Return "batch_size" for "--batch-size", and for the key of the override "+batch_size=8"."""
    return flag.lstrip("-+~").replace("-", "_")


def is_name(text: str) -> bool:
    return len(text) <= 64 and _NAME.fullmatch(text) is not None


def is_flag(word: str) -> bool:
    return word.startswith("-") and is_name(word.lstrip("-"))


def is_override(word: str) -> bool:
    """Return whether a word has the form `key=value`."""
    return _OVERRIDE.fullmatch(word) is not None


def is_key(flag: str) -> bool:
    """Return whether this spelling of an argument is the key of an override, and no flag."""
    return not flag.startswith("-")


def is_value(value: object) -> bool:
    """Return whether a run could give this to an argument: a number, or one plain word."""
    if isinstance(value, str):
        return _WORD.fullmatch(value) is not None
    return type(value) is int or (type(value) is float and math.isfinite(value))


def is_same_value(value: object, other: object) -> bool:
    """Return whether two values have the same effect, as 3 and 3.0 or 18 and "18" do."""
    return value == other or str(value) == str(other)


def value_of(word: str) -> Value:
    """Return the number that a word of a command line stands for, or else the word."""
    if not _NUMBER.fullmatch(word):
        return word
    return int(word) if word.lstrip("+-").isdecimal() else float(word)


def _checked_name(text: str) -> str:
    if not is_name(text.lstrip("-")):
        raise ValueError("the name of a script's argument is needed, such as lr or batch-size")
    return name_of(text)


def _checked_value(value: object) -> object:
    if isinstance(value, str) and _NUMBER.fullmatch(value.replace(",", ".")) and "," in value:
        raise ValueError("a number has a decimal point and no commas, as in 0.01")
    if not is_value(value):
        raise ValueError("a number or one word is needed: each site sets paths, switches and lists itself")
    return value


def with_dotted_names(arguments: object) -> object:
    """Turn {"model": {"lr": 1}}, which is what `args.model.lr = 1` gives, into {"model.lr": 1}."""
    if not isinstance(arguments, Mapping):
        return arguments
    flat: dict[Any, Any] = {}
    for name, value in cast(Mapping[Any, Any], arguments).items():
        inner: Any = with_dotted_names(value) if isinstance(value, Mapping) else {}
        flat |= {f"{name}.{key}": each for key, each in inner.items()} or {name: value}
    return flat


def _checked_options(options: dict[str, Any]) -> dict[str, Any]:
    if ARGS_OPTION in options:
        raise ValueError(f"{ARGS_OPTION} is not a task's option")
    return options


# The options that a run gives a task. They can't hide arguments, which would then pass a site's check.
RunOptions = Annotated[dict[str, Any], AfterValidator(_checked_options)]
ArgumentName = Annotated[str, AfterValidator(_checked_name)]
ArgumentValue = Annotated[Value, BeforeValidator(_checked_value)]
Arguments = Annotated[dict[ArgumentName, ArgumentValue], BeforeValidator(with_dotted_names)]
# What a site has trained with. None stands for a value of its own that it doesn't show.
UsedArguments = dict[ArgumentName, ArgumentValue | Literal[""] | None]


class Argument(Section):
    """An argument that a run could set.

    Attributes:
        kind: "word" if only the site has named it, so that its type is unknown.
        default: Its value if the run sets none; None if it has none, or if that is unknown.
    """

    name: ArgumentName
    kind: Literal["int", "float", "choice", "word"] = "word"
    choices: tuple[ArgumentValue, ...] = Field(default=(), max_length=MAX_ARGUMENTS)
    default: ArgumentValue | None = None

    def why_not(self, value: Value) -> str:
        """Return what the argument takes instead of this value; "" if it takes it."""
        if self.choices and not any(is_same_value(value, choice) for choice in self.choices):
            return f"one of {', '.join(map(str, self.choices))}"
        if self.kind == "int" and not isinstance(value, int):
            return "a whole number"
        return "a number" if self.kind == "float" and isinstance(value, str) else ""


class Option(NamedTuple):
    """An option with one value on a command line.

    Attributes:
        flag: Such as "--lr", or the key of an override.
        words: The places of its one or two words.
    """

    flag: str
    value: str
    words: range


def options_in(words: Sequence[str], *, takes_overrides: bool = False) -> Iterator[Option]:
    """Yield each `--name value`, `--name=value` and `key=value`, in their order.

    `--where age=18` is one option, unless the script `takes_overrides`. It then has a switch and an override.
    """
    value_place = -1
    for place, (word, following) in enumerate(pairwise([*words, "--"])):
        flag, equals, attached = word.partition("=")
        if place == value_place:
            continue
        if is_override(word) or (is_flag(flag) and equals):
            yield Option(flag, attached, range(place, place + 1))
        elif is_flag(flag) and _can_follow_flag(following, takes_overrides):
            value_place = place + 1
            yield Option(flag, following, range(place, place + 2))


def _can_follow_flag(word: str, takes_overrides: bool) -> bool:
    if word.startswith("-"):
        return _NUMBER.fullmatch(word) is not None
    return not (takes_overrides and is_override(word))


def words_for(flag: str, value: Value) -> list[str]:
    """Return the words that give an option a value. Alone, a negative number could pass for another option."""
    text = str(value)
    if is_key(flag):
        return [override_for(flag, value)]
    return [f"{flag}={text}"] if text.startswith("-") else [flag, text]


def override_for(key: str, value: object) -> str:
    """Return a word such as `amp=true`, `sizes=[8,4]` or `data="/my scans"`."""
    return f"{key}={_as_yaml(value)}"


def _as_yaml(value: object) -> str:
    if isinstance(value, list | tuple):
        return f"[{','.join(map(_as_yaml, cast(Sequence[object], value)))}]"
    text = str(value).lower() if isinstance(value, bool) else str(value)
    return text if _PLAIN_TEXT.fullmatch(text) else json.dumps(text, ensure_ascii=False)


def as_settings(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Turn {"lr": 0.1} into {"args.lr": 0.1}."""
    return {ARGUMENTS + name: value for name, value in arguments.items()}
