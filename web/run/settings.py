"""The settings that took effect in a run and where they came from, for the terminal, pages and model cards."""

from collections.abc import Mapping
from typing import Any, NamedTuple

from murmur.protocol.arguments import UNSET, as_settings
from murmur.protocol.optimizers import TASK_OPTIMIZER
from murmur.protocol.recipe import Recipe
from murmur.protocol.recipes.choices import DEFAULTS, SET_BY_MURMUR, settings_of
from murmur.protocol.recipes.inputs import InputKind
from murmur.protocol.recipes.profile import TaskProfile
from murmur.protocol.recipes.provenance import Provenance, Source
from murmur.protocol.run_kinds import RunKind
from murmur.protocol.system import toml
from murmur.protocol.views import RunView

from ..text.language import _

MAIN_SETTINGS = ("rounds", "train.epochs", "train.optimizer", "train.lr", "train.batch_size")
_NOT_LISTED = ("name", "task", "description", "tags", "args", "fallback", "train.overrides", *SET_BY_MURMUR)
MOST_ARGUMENTS_IN_SUMMARY = 6  # of more, it has only the chosen ones
_UNUSED_FALLBACK = (
    "the recipe's fallback is not used, because the task may have its own optimizer: start the run with --task, or "
    "set train.optimizer and train.lr"
)


class SettingRow(NamedTuple):
    """A setting as people read it. `source` is empty if it is unknown, or if `value` says it."""

    key: str
    value: str
    source: str


class RunSettings:
    """A recipe with its provenance, which runs of releases before 0.5.0 lack."""

    def __init__(self, recipe: Recipe, provenance: Provenance | None, *, has_model: bool = True) -> None:
        """Until a run `has_model`, the site that creates it may still report that the recipe's fallback applies."""
        self._has_model = has_model
        self._recipe = recipe
        self._values = settings_of(recipe.without_timetable())
        self._arguments: Mapping[str, str] = {name: str(value) for name, value in recipe.args.items()}
        self._has_sources = provenance is not None
        self._profile = provenance.profile if provenance else TaskProfile()
        self._warnings = provenance.warnings if provenance else ()
        self._sources = provenance.sources if provenance else {}
        if provenance and provenance.has_open_rounds and not has_model:
            self._sources = self._sources | {"rounds": Source.CODE}

    @classmethod
    def of(cls, run: RunView) -> RunSettings:
        settings = cls(run.recipe, run.provenance, has_model=run.has_model)
        settings._arguments = {**settings._arguments, **_used_arguments(run)}
        if run.provenance and (loop := run.provenance.profile.loop) and loop.length:
            trained = run.recipe.run_timetable.epochs_in(run.recipe.rounds) * run.recipe.train.epochs
            if 0 < trained < loop.length:
                settings._note_untrained_end(trained, loop.length, run.provenance.argument_for_length(run.arguments))
        if run.provenance is None and run.is_script:
            settings._profile = TaskProfile(kind=InputKind.SCRIPT)
            settings._sources = dict.fromkeys(InputKind.SCRIPT.ignored_settings, Source.CODE)
        return settings

    def argument_texts(self) -> dict[str, str]:
        """Return the numbers and choices of a script, by keys such as "args.lr": those of the sites, once known."""
        return as_settings(self._arguments)

    def describe_arguments(self) -> str:
        return ", ".join(f"{name} {text}" for name, text in self._arguments.items())

    def is_ignored(self, key: str) -> bool:
        return self._sources.get(key) is Source.CODE

    def left_to_code(self) -> dict[str, str]:
        """Return words such as "the script's own" for each setting whose value in the recipe may have no effect."""
        return {key: self.text(key) for key in self._sources if self._is_left_to_code(key)}

    def warnings(self) -> list[str]:
        """Return what the user may not expect of these settings."""
        has_open_optimizer = self._sources.get("train.optimizer") is Source.CODE_IF_ANY
        if self._recipe.fallback and self._has_model and has_open_optimizer:
            return [*self._warnings, _UNUSED_FALLBACK]
        return [*self._warnings]

    def text(self, key: str) -> str:
        """Return a setting's value, or who decides it instead."""
        value = self._values[key]
        source = self._sources.get(key)
        if source is Source.CODE:
            return self._own
        if self._awaits_count(key):
            return _("by the size of the data")
        if source is Source.CODE_IF_ANY:
            if not self._has_model:
                value = self._values["fallback"].get(key.removeprefix("train."), value)
            return _("{own}, or {default}", own=self._own, default=_format(value))
        if key == "train.optimizer" and value == TASK_OPTIMIZER:
            optimizer = self._profile.optimizer
            return optimizer.name if optimizer else self._own
        return _format(value)

    def rows(self) -> list[SettingRow]:
        """Return the main settings, and the others that the user has chosen or that differ from the defaults."""
        main_keys = self._main_keys()
        other_keys = [key for key in self._values if key not in (*main_keys, *_NOT_LISTED) and self._is_notable(key)]
        return [*map(self._row, main_keys), *self._argument_rows(), *map(self._row, other_keys)]

    def summary(self) -> str:
        """Return the main settings by source, as in "lr 0.01 (chosen); optimizer AdamW (the task's own)"."""
        values_by_source: dict[str, list[str]] = {}
        names_by_text: dict[str, list[str]] = {}
        for key, value, source in map(self._row, self._main_keys()):
            name = self._name_of(key)
            if self._is_left_to_code(key):
                names_by_text.setdefault(value, []).append(name)
            else:
                values_by_source.setdefault(source, []).append(f"{name} {value}")
        for name, (_key, value, source) in zip(self._arguments, self._argument_rows(), strict=True):
            if name in self._recipe.args or len(self._arguments) <= MOST_ARGUMENTS_IN_SUMMARY:
                values_by_source.setdefault(source, []).append(f"{name} {value}")

        known = [", ".join(values) + (f" ({source})" if source else "") for source, values in values_by_source.items()]
        left_to_code = [f"{', '.join(names)}: {text}" for text, names in names_by_text.items()]
        return "; ".join((*known, *left_to_code))

    def _note_untrained_end(self, trained: int, length: int, argument: str) -> None:
        """Say that the run's rounds end before its script's loop, also at the `argument` for that, if it has one."""
        share = _("{n} of {of}", n=trained, of=length)
        warning = _(
            "The rounds end the script's loop early, after {share}. To train it all, set no rounds.", share=share
        )
        self._warnings = (*self._warnings, warning)
        if argument:
            self._arguments = {**self._arguments, argument: share}

    def _main_keys(self) -> list[str]:
        if self._recipe.run_kind is not RunKind.TRAINING or not self._recipe.rounds:
            return []
        length = "train.total_epochs" if self._values["train.total_epochs"] else "train.epochs"
        if self._recipe.train.steps and not self._is_left_to_code("train.steps"):
            length = "train.steps"
        keys = [length if key == "train.epochs" else key for key in MAIN_SETTINGS]
        if not self._arguments:
            return keys
        return [key for key in keys if key not in (*InputKind.SCRIPT.ignored_settings, "train.total_epochs")]

    def _argument_rows(self) -> list[SettingRow]:
        sources = (_("chosen") if name in self._recipe.args else _("at the sites") for name in self._arguments)
        return [
            SettingRow(key, text, source)
            for (key, text), source in zip(self.argument_texts().items(), sources, strict=True)
        ]

    def _name_of(self, key: str) -> str:
        if key == "train.epochs":
            return f"{self._profile.loop.unit if self._profile.loop else 'epoch'}s per round"
        return "epochs" if key == "train.total_epochs" else key.removeprefix("train.")

    def _is_notable(self, key: str) -> bool:
        source = self._sources.get(key)
        if key in self._profile.kind.ignored_settings:
            return False
        return source in (Source.USER, Source.CODE) or self._values[key] != DEFAULTS[key]

    def _is_left_to_code(self, key: str) -> bool:
        return self._sources.get(key) in (Source.CODE, Source.CODE_IF_ANY) or self._awaits_count(key)

    def _awaits_count(self, key: str) -> bool:
        return key == "rounds" and self._recipe.run_timetable.may_get_fewer_rounds

    def _groups_epochs(self, key: str) -> bool:
        return key == "train.epochs" and self._profile.kind is InputKind.SCRIPT and self._values[key] > 1

    def _row(self, key: str) -> SettingRow:
        if not self._has_sources or self._is_left_to_code(key):
            source = ""
        elif self._sources.get(key) is Source.USER:
            source = _("chosen")
        elif self._sources.get(key) is Source.TASK and not self._groups_epochs(key):
            source = self._own
        else:
            source = _("default") if self._values[key] == DEFAULTS[key] else _("set by Murmur")
        return SettingRow(key, self.text(key), source)

    @property
    def _own(self) -> str:
        if self._profile.kind is InputKind.SCRIPT:
            return _("the script's own")
        return _("the app's own") if self._profile.kind is InputKind.FLOWER else _("the task's own")


def _used_arguments(run: RunView) -> dict[str, str]:
    texts = {
        name: _("not shown") if value is None else str(value) for name, value in run.arguments.items() if value != UNSET
    }
    return texts | dict.fromkeys(run.other_arguments, _("differs by site"))


def _format(value: Any) -> str:
    if isinstance(value, list):
        return ", ".join(map(str, value))
    return value if isinstance(value, str) else toml.value(value)
