"""A recipe as a form: sections and fields from its JSON schema, and conversion of the input to a recipe's values."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import cache
from typing import Any

from pydantic import ValidationError

from murmur.protocol.errors import OperatorError
from murmur.protocol.mistakes import Mistake, mistakes
from murmur.protocol.recipe import Recipe, with_model_table
from murmur.protocol.system import toml

from ..text.form_errors import corrected
from ..text.labels import heading

OPEN = ("basic",)  # sections that are initially open
# Empty at first, and kept even with their default value: a Flower app has its own for those that a recipe leaves out.
OF_APPS = ("train.lr", "train.epochs", "train.batch_size")
TITLES = {
    "": "Run",
    "cohort": "Clients",
    "strategy": "Strategy",
    "train": "Local training",
    "parallel": "Parallel training",
    "secure": "Secure aggregation",
    "dp": "Differential privacy",
    "stop": "Early stopping",
    "train.mixture": "Local training: several data sets",
    "train.distill": "Local training: distillation",
}


NAMES = {  # labels of settings with abbreviated names
    "strategy.name": "Algorithm",
    "sha256": "Algorithm SHA-256",
    "lr": "Learning rate",
    "lr_factors": "Learning rate factors",
    "warmup": "Warm-up",
    "server_lr": "Server learning rate",
    "clip_lr": "Clip learning rate",
    "min": "Minimum clients",
    "size": "Clients per round",
    "patience_s": "Client timeout (seconds)",
    "over_select": "Over-selection",
    "steps": "Steps instead of epochs",
    "qat": "Quantization-aware",
    "wire": "Transfer precision",
    "balanced": "Balanced classes",
    "on": "Masked updates",
    "threshold": "Shares to unmask",
    "ring_bits": "Bits per value",
    "degree": "Clients to mask with",
    "corrupt": "Share that may collude",
    "dropout": "Share that may drop out",
    "budget": "Epsilon budget",
    "patience": "Rounds without improvement",
}


@dataclass(frozen=True, kw_only=True, slots=True)
class Field:
    """A setting. `kind` is text, number, choice, list or toml; `default` and `choices` are as displayed.

    raw: the input is used as text; otherwise it is parsed as TOML, so that 24 is a number and {momentum = 0.9} a table.
    Lists of words are separated by commas.
    """

    path: tuple[str, ...]
    help: str
    kind: str
    default: str = ""
    choices: tuple[str, ...] = ()
    raw: bool = False
    required: bool = False

    @property
    def unset(self) -> str:
        """The content of the field if the recipe leaves it out."""
        return "" if self.key in OF_APPS else self.default

    @property
    def title(self) -> str:
        return NAMES.get(self.key) or NAMES.get(self.name) or heading(self.name)

    @property
    def key(self) -> str:
        return ".".join(self.path)

    @property
    def name(self) -> str:
        return self.path[-1]


@dataclass(frozen=True, kw_only=True, slots=True)
class FormSection:
    """A table of a recipe; `key` is empty for top-level settings."""

    key: str
    title: str
    help: str
    fields: tuple[Field, ...]


BASIC = (
    "name",
    "task",
    "description",
    "tags",
    "rounds",
    "cohort.min",
    "train.epochs",
    "train.batch_size",
    "train.lr",
    "train.optimizer",
    "strategy.name",
    "secure.on",
    "cohort.clients",
)
PRESETS: Mapping[str, Mapping[str, str]] = {  # settings that differ from their defaults
    "Quick test": {"rounds": "3", "train.steps": "5"},
    "Secure aggregation": {"rounds": "20", "cohort.min": "3"},
    "Many clients": {"rounds": "50", "cohort.size": "50", "cohort.min": "30", "cohort.over_select": "1.3"},
    "Client-level privacy": {
        "rounds": "50",
        "cohort.size": "50",
        "cohort.min": "30",
        "strategy.weighting": "uniform",
        "dp.mode": "distributed",
        "dp.noise_multiplier": "1.0",
    },
}


@cache
def arranged() -> tuple[FormSection, ...]:
    """The form's sections: the basic settings first, then all others."""
    basic = {f.key: f for s in sections() for f in s.fields if f.key in BASIC}
    first = FormSection(key="basic", title="Basic settings", help="", fields=tuple(basic[key] for key in BASIC))
    others = (replace(s, fields=tuple(f for f in s.fields if f.key not in basic)) for s in sections())
    return (first, *(s for s in others if s.fields))


@cache
def sections() -> tuple[FormSection, ...]:
    """The sections of the form, in the order of the recipe."""
    schema = Recipe.model_json_schema()
    return tuple(_sections(schema, schema["$defs"], ()))


def _sections(table: Mapping[str, Any], defs: Mapping[str, Any], path: tuple[str, ...]) -> Iterator[FormSection]:
    fields: list[Field] = []
    inner: list[tuple[str, Mapping[str, Any]]] = []
    for name, said in table["properties"].items():
        if "$ref" in said:
            inner.append((name, defs[said["$ref"].rpartition("/")[2]]))
        else:
            fields.append(_field((*path, name), said, required=name in table.get("required", ())))
    key = ".".join(path)
    title = TITLES.get(key, key)
    about = table.get("description", "").partition("\n")[0].removeprefix(f"{title}: ") if path else ""
    yield FormSection(key=key, title=title, help=about[:1].upper() + about[1:], fields=tuple(fields))
    for name, below in inner:
        yield from _sections(below, defs, (*path, name))


def _field(path: tuple[str, ...], said: Mapping[str, Any], *, required: bool) -> Field:
    kind = said.get("type")
    values = said.get("enum", [True, False] if said.get("type") == "boolean" else [])
    raw = kind == "string"
    if kind == "array":
        return Field(path=path, help=said.get("description", ""), kind="list", default=", ".join(said["default"]))
    default = said.get("default", {} if kind == "object" else "")
    return Field(
        path=path,
        help=said.get("description", ""),
        kind="choice" if values else "text" if raw else "number" if kind in ("integer", "number") else "toml",
        default="" if default == "" else _shown(default, raw=raw),
        choices=tuple(_shown(v, raw=raw) for v in values),
        raw=raw,
        required=required,
    )


def _shown(value: Any, *, raw: bool) -> str:
    return str(value) if raw else toml.value(value)


def filled(values: Mapping[str, Any]) -> dict[str, str]:
    """The content of each field for a recipe's values, which may be incomplete."""
    found: dict[str, str] = {}
    for field in _fields():
        at: Any = values
        for name in field.path:
            at = at.get(name) if isinstance(at, Mapping) else None
        if at is None:
            found[field.key] = field.unset
        else:
            found[field.key] = ", ".join(at) if field.kind == "list" else _shown(at, raw=field.raw)
    return found


def values_of(given: Mapping[str, str]) -> dict[str, Any]:
    """A recipe's values from the form data, without empty fields and defaults."""
    values: dict[str, Any] = {}
    for field in _fields():
        text = given.get(field.key, "").strip()
        if not text or text == field.unset:
            continue
        table = values
        for name in field.path[:-1]:
            table = table.setdefault(name, {})
        words = [word.strip() for word in text.split(",") if word.strip()]
        table[field.name] = words if field.kind == "list" else text if field.raw else _read(text)
    return values


def _read(text: str) -> Any:
    """A value parsed as TOML; invalid TOML stays text, which the recipe's validation then reports."""
    try:
        read = toml.parse(f"value = {text}")
        toml.value(read)  # recipes have no dates
    except (ValueError, RecursionError, OperatorError):
        return [t.strip() for t in text.split(",")] if "," in text and "=" not in text else text
    return read["value"] if len(read) == 1 else text


def of_toml(text: str) -> dict[str, Any]:
    """The values of a recipe's text, like `load_recipe` for a file.

    Raises ValueError with the position of invalid TOML.
    """
    values = toml.parse(text)
    values.pop("tune", None)
    return with_model_table(values)


def as_toml(values: Mapping[str, Any]) -> str:
    """A recipe's text with the settings that differ from their defaults."""
    return toml.document(values) if values else ""


def checked(values: dict[str, Any]) -> tuple[Recipe | None, list[Mistake]]:
    """The recipe, or all errors in these values."""
    try:
        return Recipe.model_validate(values), []
    except ValidationError as error:
        return None, mistakes(error, Recipe)


def by_field(found: Iterable[Mistake]) -> dict[str, list[str]]:
    """Errors by the field where they are shown; "" for those that belong to none.

    An error about several settings is shown at the first one that its message names.
    """
    keys = {f.key for f in _fields()}
    said: dict[str, list[str]] = {}
    for mistake in found:
        said.setdefault(_place(mistake, keys), []).append(corrected(mistake.said))
    return said


def _place(mistake: Mistake, keys: set[str]) -> str:
    for length in range(len(mistake.path), 0, -1):  # pydantic appends the type to the path if a value has several types
        if (key := ".".join(mistake.path[:length])) in keys:
            return key
    words = re.findall(r"[a-z_]+(?:\.[a-z_]+)*", mistake.said)
    return next((key for word in words for key in (word, f"{mistake.key}.{word}") if "." in key and key in keys), "")


@cache
def _fields() -> tuple[Field, ...]:
    return tuple(f for s in sections() for f in s.fields)
