"""A recipe as a form: sections and fields from its JSON schema, and conversion of the input to a recipe's values."""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from itertools import pairwise
from typing import Any

from pydantic import ValidationError

from murmur.protocol.arguments import ARGUMENTS, as_settings, value_of
from murmur.protocol.errors import OperatorError
from murmur.protocol.mistakes import Mistake, mistakes
from murmur.protocol.recipe import Recipe, with_model_table
from murmur.protocol.recipes.choices import SET_BY_MURMUR
from murmur.protocol.recipes.provenance import Provenance
from murmur.protocol.system import toml

from ..run.settings import RunSettings
from ..text.form_errors import plain_form_error
from ..text.labels import heading

ARGUMENTS_SECTION = "args"  # a script has it, with a field for each argument
OPEN_SECTIONS = ("basic", ARGUMENTS_SECTION)  # sections that are initially open
SECTION_TITLES = {
    "": "Run",
    "cohort": "Sites",
    "strategy": "Strategy",
    "train": "Local training",
    "parallel": "Parallel training",
    "secure": "Secure aggregation",
    "dp": "Differential privacy",
    "stop": "Early stopping",
    "train.mixture": "Local training: several data sets",
    "train.distill": "Local training: distillation",
}


FIELD_TITLES = {  # labels of settings with abbreviated names
    "strategy.name": "Algorithm",
    "sha256": "Algorithm SHA-256",
    "train.flower": "Messages of a Flower app",
    "lr": "Learning rate",
    "lr_factors": "Learning rate factors",
    "lr_decay": "Learning rate decay",
    "lr_decay_after": "Decay after rounds",
    "warmup": "Warm-up",
    "server_lr": "Server learning rate",
    "clip_lr": "Clip learning rate",
    "min": "Minimum sites",
    "size": "Sites per round",
    "patience_s": "Site timeout (seconds)",
    "max_late": "Rounds that updates may be late",
    "over_select": "Over-selection",
    "train.epochs": "Epochs per round",
    "steps": "Steps instead of epochs",
    "qat": "Quantization-aware",
    "wire": "Transfer precision",
    "drop_last": "Full batches only",
    "balanced": "Balanced classes",
    "on": "Masked updates",
    "threshold": "Shares to unmask",
    "ring_bits": "Bits per value",
    "auto_bits": "Fewer bits where possible",
    "degree": "Sites to mask with",
    "corrupt": "Share that may collude",
    "dropout": "Share that may drop out",
    "replaces_app": "Replace a Flower app's noise",
    "budget": "Epsilon budget",
    "patience": "Rounds without improvement",
}


@dataclass(frozen=True, kw_only=True, slots=True)
class Field:
    """The form's field for one setting of a recipe.

    Attributes:
        path: The keys that lead to the setting, such as ("train", "lr").
        kind: text, number, choice, list or toml. The words of a list are separated by commas.
        default: The default value as it is displayed.
        choices: The allowed values as they are displayed; empty if any value can be entered.
        raw: Whether the input is used as text. Otherwise it is parsed as TOML, so that 24 is a number and
            {momentum = 0.9} a table.
    """

    path: tuple[str, ...]
    help: str
    kind: str
    default: str = ""
    choices: tuple[str, ...] = ()
    raw: bool = False
    required: bool = False

    @property
    def title(self) -> str:
        return FIELD_TITLES.get(self.key) or FIELD_TITLES.get(self.name) or heading(self.name)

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


BASIC_SETTINGS = (
    "name",
    "task",
    "description",
    "tags",
    "rounds",
    "cohort.min",
    "train.total_epochs",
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
    "Many sites": {"rounds": "50", "cohort.size": "50", "cohort.min": "30", "cohort.over_select": "1.3"},
    "Example-level privacy (few sites)": {"rounds": "20", "cohort.min": "3", "dp.mode": "local"},
    "Client-level privacy (many sites)": {
        "rounds": "50",
        "cohort.size": "50",
        "cohort.min": "30",
        "strategy.weighting": "uniform",
        "dp.mode": "distributed",
        "dp.noise_multiplier": "1.0",
    },
}


@cache
def form_sections() -> tuple[FormSection, ...]:
    """Return the sections as the form shows them: the basic settings first, then all others."""
    basic = {field.key: field for section in sections() for field in section.fields if field.key in BASIC_SETTINGS}
    form_sections = [
        FormSection(key="basic", title="Basic settings", help="", fields=tuple(basic[key] for key in BASIC_SETTINGS))
    ]
    for section in sections():
        other_fields = tuple(field for field in section.fields if field.key not in basic)
        if other_fields:
            form_sections.append(replace(section, fields=other_fields))
    return tuple(form_sections)


@cache
def sections() -> tuple[FormSection, ...]:
    """Return a section for each table of a recipe, in the order of the recipe."""
    schema = Recipe.model_json_schema()
    return tuple(_make_sections(schema, schema["$defs"], ()))


def _make_sections(table: Mapping[str, Any], defs: Mapping[str, Any], path: tuple[str, ...]) -> Iterator[FormSection]:
    """Yield the section for one table of a recipe, followed by the sections of the tables inside it.

    Args:
        table: The table's JSON schema.
        defs: The schemas of all tables by name, to which a property can refer with "$ref".
        path: The keys that lead to the table; empty for the recipe itself.
    """
    fields: list[Field] = []
    subtables: list[tuple[str, Mapping[str, Any]]] = []
    for name, schema in table["properties"].items():
        if "$ref" in schema:
            definition_name = schema["$ref"].rpartition("/")[2]
            subtables.append((name, defs[definition_name]))
        elif ".".join((*path, name)) not in (*SET_BY_MURMUR, ARGUMENTS_SECTION):
            fields.append(_make_field((*path, name), schema, required=name in table.get("required", ())))

    key = ".".join(path)
    title = SECTION_TITLES.get(key, key)
    help_text = ""
    if path:
        first_line = table.get("description", "").partition("\n")[0]
        help_text = first_line.removeprefix(f"{title}: ")
    yield FormSection(key=key, title=title, help=help_text[:1].upper() + help_text[1:], fields=tuple(fields))

    for name, subtable in subtables:
        yield from _make_sections(subtable, defs, (*path, name))


def _make_field(path: tuple[str, ...], schema: Mapping[str, Any], *, required: bool) -> Field:
    """Return the form's field for one setting, with the kind of input that fits the setting's JSON schema."""
    json_type = schema.get("type")
    help_text = schema.get("description", "")
    if json_type == "array":
        return Field(path=path, help=help_text, kind="list", default=", ".join(schema["default"]))

    choices = schema.get("enum", [True, False] if json_type == "boolean" else [])
    is_string = json_type == "string"
    if choices:
        kind = "choice"
    elif is_string:
        kind = "text"
    elif json_type in ("integer", "number"):
        kind = "number"
    else:
        kind = "toml"

    default = schema.get("default", {} if json_type == "object" else "")
    return Field(
        path=path,
        help=help_text,
        kind=kind,
        default="" if default == "" else _format_value(default, raw=is_string),
        choices=tuple(_format_value(choice, raw=is_string) for choice in choices),
        raw=is_string,
        required=required,
    )


def _format_value(value: Any, *, raw: bool) -> str:
    """Return a value as a field shows it: as plain text if `raw`, otherwise as TOML."""
    return str(value) if raw else toml.value(value)


def field_texts(values: Mapping[str, Any]) -> dict[str, str]:
    """Return the text of each field, by its dotted key, for a recipe's values. A missing value has its default."""
    return {field.key: _field_text(field, values, missing=field.default) for field in _all_fields()}


def entered_texts(values: Mapping[str, Any]) -> dict[str, str]:
    """Return the form's fields for the values that a user has chosen. All others are empty."""
    arguments = as_settings({name: str(value) for name, value in values.get("args", {}).items()})
    return {field.key: _field_text(field, values, missing="") for field in _all_fields()} | arguments


def effective_texts(recipe: Recipe, provenance: Provenance | None) -> dict[str, str]:
    """Return the text of each field for a resolved recipe, with "the script's own" where the code decides."""
    texts = field_texts(recipe.model_dump(mode="json"))
    left_to_code = RunSettings(recipe, provenance).left_to_code() if provenance else {}
    return {key: left_to_code.get(key, text) for key, text in texts.items()}


def differing_texts(recipes: Sequence[Recipe]) -> dict[str, list[str]]:
    """Return the settings that differ between recipes, by their dotted keys, each with its text in every recipe."""
    all_values = [recipe.model_dump(mode="json") for recipe in recipes]
    # Most tables are equal, and comparing them is much faster than formatting their fields.
    differing_names = set[str]()
    for values, next_values in pairwise(all_values):
        differing_names.update(name for name in values | next_values if values.get(name) != next_values.get(name))

    differences: dict[str, list[str]] = {}
    for field in _all_fields():
        if field.path[0] in differing_names:
            texts = [_field_text(field, values, missing=field.default) for values in all_values]
            if len(set(texts)) > 1:
                differences[field.key] = texts
    return differences


def _field_text(field: Field, values: Mapping[str, Any], *, missing: str) -> str:
    value: Any = values
    for name in field.path:
        value = value.get(name) if isinstance(value, Mapping) else None

    if value is None:
        return missing
    if field.kind == "list":
        return ", ".join(map(str, value))
    return _format_value(value, raw=field.raw)


def values_of(texts: Mapping[str, str]) -> dict[str, Any]:
    """Return a recipe's nested values from the texts of the form's fields. Each filled field is a choice."""
    values: dict[str, Any] = {}
    for field in _all_fields():
        text = texts.get(field.key, "").strip()
        if not text:
            continue

        table = values
        for name in field.path[:-1]:
            table = table.setdefault(name, {})

        if field.key == "strategy.name":  # the pages write "FedAvg"
            table[field.name] = text.lower()
        elif field.kind == "list":
            table[field.name] = [word.strip() for word in text.split(",") if word.strip()]
        elif field.raw:
            table[field.name] = text
        else:
            table[field.name] = _parse_value(text)

    for key, text in texts.items():
        if key.startswith(ARGUMENTS) and text.strip():
            values.setdefault("args", {})[key.removeprefix(ARGUMENTS)] = value_of(text.strip())
    return values


def _parse_value(text: str) -> Any:
    """Parse a field's text as a TOML value.

    Invalid TOML stays text, which the recipe's validation then reports. Only words with commas between them become a
    list.
    """
    try:
        document = toml.parse(f"value = {text}")
        toml.value(document)  # raises for dates, which recipes don't have
    except ValueError, RecursionError, OperatorError:
        if "," in text and "=" not in text:
            return [word.strip() for word in text.split(",")]
        return text

    # With a line break, the text could have defined further keys.
    return document["value"] if len(document) == 1 else text


def values_from_toml(text: str) -> dict[str, Any]:
    """Return the values of a recipe's text, as `load_recipe` does for a file.

    Raises:
        ValueError: The text is not valid TOML. The message has the position.
    """
    values = toml.parse(text)
    values.pop("tune", None)
    return with_model_table(values)


def as_toml(values: Mapping[str, Any]) -> str:
    """Return a recipe's text with these values, which the user has chosen."""
    return toml.document(values) if values else ""


def validate_recipe(values: dict[str, Any]) -> tuple[Recipe | None, list[Mistake]]:
    """Validate a recipe's values. Return the recipe and no mistakes, or None and all mistakes."""
    try:
        return Recipe.model_validate(values), []
    except ValidationError as error:
        return None, mistakes(error, Recipe)


def by_field(all_mistakes: Iterable[Mistake]) -> dict[str, list[str]]:
    """Return the messages of mistakes by the key of the field where they are shown; "" for those that belong to none.

    A mistake about several settings is shown at the first one that its message names.
    """
    keys = {field.key for field in _all_fields()}
    messages: dict[str, list[str]] = {}
    for mistake in all_mistakes:
        messages.setdefault(_field_key_of(mistake, keys), []).append(plain_form_error(mistake.message))
    return messages


def _field_key_of(mistake: Mistake, keys: set[str]) -> str:
    """Return the key of the field where a mistake is shown, or "" if it belongs to none of `keys`."""
    if mistake.key.startswith(ARGUMENTS):
        return ".".join(mistake.key.split(".")[:2])

    # Try shorter paths too, because pydantic appends the type to the path if a value has several types.
    for length in range(len(mistake.path), 0, -1):
        key = ".".join(mistake.path[:length])
        if key in keys:
            return key

    # Take the first setting that the message names, by its dotted key or by its name in the mistake's table.
    for word in re.findall(r"[a-z_]+(?:\.[a-z_]+)*", mistake.message):
        for key in (word, f"{mistake.key}.{word}"):
            if "." in key and key in keys:
                return key
    return ""


@cache
def _all_fields() -> tuple[Field, ...]:
    return tuple(field for section in sections() for field in section.fields)
