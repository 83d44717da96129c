"""What the user has chosen for a run, as opposed to the defaults that a `Recipe` fills in.

Settings have dotted keys here, such as "train.lr".
"""

from collections.abc import Mapping
from copy import deepcopy
from dataclasses import dataclass, field, replace
from typing import Any

from pydantic_core import to_jsonable_python

from .base import Section
from .recipe import Recipe, apply_changes, parse_recipe
from .short_form import short_form

Settings = Mapping[str, Any]

TABLES = tuple(name for name, table in Recipe.model_fields.items() if isinstance(table.default, Section))
# `resolve` ignores what a recipe has there.
SET_BY_MURMUR = ("timetable", "strategy.variant", "train.first_passes", "stop.of_script")
# In these tables, naming a default means something: `lr = 0.01` replaces a task's rate.
_TABLES_WITH_CHOSEN_DEFAULTS = ("train", "dp", "secure")


@dataclass(frozen=True, kw_only=True, slots=True)
class Choices:
    """The settings of a run before its task has added any.

    Attributes:
        chosen: What a file, an option, a form or an argument names, even if it equals the default.
        stored: The defaults in the recipe of an earlier run. They stay, but nobody has chosen them.
        presets: A command's own defaults, such as no masks in a simulation. A task's settings replace them.
    """

    chosen: Settings
    stored: Settings = field(default_factory=dict[str, Any])
    presets: Settings = field(default_factory=dict[str, Any])

    @classmethod
    def of(cls, recipe: Recipe) -> Choices:
        """Return the choices with which a recipe was created."""
        recipe = recipe.without_timetable()
        named = _named_keys(recipe)
        stored_keys = _stored_keys(recipe)
        overrides = {f"train.{name}" for name in recipe.train.overrides}

        chosen: dict[str, Any] = {}
        stored: dict[str, Any] = {}
        presets: dict[str, Any] = {}
        for key, value in settings_of(recipe).items():
            is_default = key in DEFAULTS and value == DEFAULTS[key]
            if key in stored_keys and is_default and key not in overrides:
                stored[key] = value
            elif key in named or key in overrides:
                chosen[key] = value
            elif not is_default:
                presets[key] = value
        return cls(chosen=chosen, stored=stored, presets=presets)

    @property
    def decided(self) -> dict[str, Any]:
        """The settings that a task's defaults leave alone."""
        return {**self.stored, **self.chosen}

    @property
    def has_stored_train(self) -> bool:
        """Whether [train] is that of an earlier run."""
        return any(key.startswith("train.") and key != "train.overrides" for key in self.stored)

    def value(self, key: str) -> Any:
        """Return the value that a setting has if the task brings none."""
        return next(layer[key] for layer in (self.chosen, self.stored, self.presets, DEFAULTS) if key in layer)

    def with_chosen(self, settings: Settings) -> Choices:
        return replace(self, chosen={**self.chosen, **settings})

    def without(self, name: str) -> Choices:
        """Forget the settings of a table, such as "dp", or a single one, such as "dp.mode"."""

        def others(settings: Settings) -> Settings:
            return {key: value for key, value in settings.items() if not f"{key}.".startswith(f"{name}.")}

        return Choices(chosen=others(self.chosen), stored=others(self.stored), presets=others(self.presets))


def parse_choices(values: Mapping[str, Any], presets: Settings, *, where: str = "recipe") -> Recipe:
    """Return a recipe with the user's nested `values`, and with a command's `presets`, which don't count as chosen.

    Raises:
        OperatorError: The recipe is invalid.
    """
    named = flattened(values)
    used_presets = {key: value for key, value in presets.items() if key not in named}
    recipe = parse_recipe(apply_changes(deepcopy(dict(values)), as_changes(used_presets)), where=where)

    for key in used_presets:
        table, _, name = key.rpartition(".")
        if table:  # a recipe can't do without its name and its task
            recipe = recipe.model_copy(update={table: _unnamed(getattr(recipe, table), name)})
    return recipe


def request_values(recipe: Recipe) -> dict[str, Any]:
    """Return a recipe as JSON from which a coordinator reads the same choices. Presets count as chosen there."""
    recipe = recipe.without_timetable()
    choices = Choices.of(recipe)
    written_out = flattened(short_form(recipe))
    stored = {key: value for key, value in choices.stored.items() if key in written_out}
    named_keys = _named_keys(recipe)
    named = {key: value for key, value in choices.chosen.items() if key in named_keys}
    return nested({**choices.presets, **stored, **named})


def settings_of(recipe: Recipe) -> dict[str, Any]:
    """Return every setting as a JSON value."""
    values = {name: dict(value) if name in TABLES else value for name, value in recipe}
    return to_jsonable_python(flattened(values))


def named_settings(table: str, section: Section) -> dict[str, Any]:
    """Return the settings with which one table was created. The header of an empty inner table chooses nothing."""
    named = {name: getattr(section, name) for name in section.model_fields_set}
    empty = {name for name, value in named.items() if isinstance(value, Section) and not value.model_fields_set}
    return {f"{table}.{name}": value for name, value in named.items() if name not in empty}


def flattened(values: Mapping[str, Any]) -> dict[str, Any]:
    """Turn {"train": {"lr": 1}} into {"train.lr": 1}. A value such as `optimizer_options` stays whole."""
    settings: dict[str, Any] = {}
    for name, value in values.items():
        if name in TABLES and isinstance(value, Mapping):
            settings |= {f"{name}.{key}": member for key, member in value.items()}
        else:
            settings[name] = value
    return settings


def nested(settings: Settings) -> dict[str, Any]:
    """Undo `flattened`."""
    return apply_changes({}, as_changes(settings))


def as_changes(settings: Settings) -> dict[str, Any]:
    """Return settings with keys such as `train__lr`, as `load_recipe` and `apply_changes` take them."""
    return {key.replace(".", "__"): value for key, value in settings.items()}


def _named_keys(recipe: Recipe) -> set[str]:
    """Return the keys with which a recipe was created. A table with every key only names those of its short form."""
    in_short_form = flattened(short_form(recipe)).keys()
    keys = recipe.model_fields_set & in_short_form
    for table in TABLES:
        section: Section = getattr(recipe, table)
        named = named_settings(table, section).keys()
        is_dump = section.model_fields_set == type(section).model_fields.keys()
        keys |= named & in_short_form if is_dump else named
    return keys


def _stored_keys(recipe: Recipe) -> set[str]:
    """Return the keys of the tables that Murmur has written, and not a person: in full, or in their short form."""
    keys = set[str]()
    for table in _TABLES_WITH_CHOSEN_DEFAULTS:
        section: Section = getattr(recipe, table)
        all_names = type(section).model_fields.keys()
        if section.model_fields_set in (all_names, short_form(section).keys()):
            keys |= {f"{table}.{name}" for name in all_names}
    return keys


def _unnamed[S: Section](section: S, name: str) -> S:
    return section.model_construct(section.model_fields_set - {name}, **dict(section))


DEFAULTS: Settings = settings_of(Recipe.model_construct())  # of all settings but `name` and `task`
