"""Which of a script's arguments a run may set at this site, and what the coordinator learns of their values."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace

from murmur.engine.task.script_arguments import declarations_of, own_words
from murmur.protocol.arguments import (
    MAX_ARGUMENTS,
    UNSET,
    Argument,
    Value,
    is_key,
    is_name,
    is_same_value,
    is_value,
    name_of,
)
from murmur.protocol.errors import NotAllowed
from murmur.protocol.project_files import SETTINGS_SUFFIXES
from murmur.protocol.recipes.site_arguments import how_to_open, why_not_open
from murmur.protocol.studies import MIN_PEOPLE
from murmur.protocol.system.declared_arguments import (
    NO_DECLARATIONS,
    Declarations,
    declarations_in_offer,
    has_extension,
    names_data,
)
from murmur.protocol.task_references import OFFERS, names_script
from murmur.protocol.usual_arguments import is_usual, why_unusual

from ..offers.decisions import SiteOffers
from ..settings import TaskEntry

_OWN_CONFIG = ("config", "config_name", "config_path", "config_dir", "cn", "cp", "cd")  # flags that choose YAML files


@dataclass(frozen=True, slots=True)
class SiteArguments:
    """The arguments of one script at this site.

    Attributes:
        own: The values in the site's settings, by name.
        listed: Those that the site has opened as suggested. Only usual settings count, and none of its own.
        named: Those that it has opened by name.
    """

    task: str
    declarations: Declarations
    own: Mapping[str, Value]
    listed: Collection[str]
    named: Collection[str]

    @staticmethod
    def of(task: str, entry: TaskEntry, offers: SiteOffers | None = None, sha256: str = "") -> SiteArguments:
        """Return those of an installed script, or of an open task with the offer that has this hash."""
        declarations = declarations_of(entry.reference) if names_script(entry.reference) else NO_DECLARATIONS
        listed = entry.open_args
        if offers and entry.reference.startswith(OFFERS) and (received := offers.find(sha256)):
            declarations = declarations_in_offer(offers.files(sha256))
            listed += received.open_args

        try:
            own = declarations.written_in(own_words(entry.options, declarations))
        except ValueError:  # a quote is not closed, which the script's start reports
            own = {}
        by_name = (tuple(map(declarations.name_for, names)) for names in (listed, entry.named_args))
        return SiteArguments(task, declarations, own, *by_name)

    @property
    def open_names(self) -> list[str]:
        """Those that a run may set."""
        return [*dict.fromkeys((*filter(self.is_harmless, self.listed), *self.named))]

    def is_harmless(self, name: str) -> bool:
        """Return whether the site may open an argument without naming it."""
        unknown = (own for own in self.own if own not in self.declarations.by_name)  # argparse takes --batch too
        declared = self.declarations.by_name.get(name)
        spellings = [name, *map(name_of, declared.flags if declared else ())]
        is_abbreviated = any(spelling.startswith(own) for own in unknown for spelling in spellings)
        is_own = self._may_be_own_override(name) if self._is_override(name) else is_abbreviated
        is_wide = declared and self._is_override(name) and name not in self.declarations.narrow_keys
        return is_usual(name) and name not in self.own and not is_own and not is_wide

    def with_listed(self, names: Collection[str]) -> SiteArguments:
        return replace(self, listed=(*self.listed, *names))

    def opened(self) -> tuple[Argument, ...]:
        """Return the open arguments, each with the value that it has here if a run sets none."""
        return tuple(map(self._with_own_value, self.open_names))[:MAX_ARGUMENTS]

    def require_allowed(self, of_run: Mapping[str, Value], min_people: int = MIN_PEOPLE) -> None:
        """Raise NotAllowed unless a run may set these values."""
        if closed := [name for name in of_run if name not in self.open_names]:
            raise NotAllowed(why_not_open(self.task, closed)).without_data()
        for name, value in of_run.items():
            if wanted := self._argument(name).why_not(value):
                raise NotAllowed(f"args.{name} must be {wanted}, not {value}").without_data()
            if self._is_override(name) and has_extension(value):  # `_target_: ${model}` would call it
                raise NotAllowed(f"args.{name} must not name a file or a class, as {value} does").without_data()
            is_free = name in self.named or is_same_value(value, self._argument(name).default)
            if not is_free and (wanted := why_unusual(name, value, min_people)):
                command = how_to_open(self.task, [name])
                raise NotAllowed(f"args.{name} must be {wanted}, unless the site runs `{command}`").without_data()

    def used(self, of_run: Mapping[str, Value], parsed: Mapping[str, Value]) -> dict[str, Value | None]:
        """Return what the coordinator may learn of the numbers and choices with which the script has run.

        A value is shown if the run has set it, if the script's source has it as the default, or if the site has given
        it to an open argument. Any other is None: it may be computed from data, or be a level of noise.

        Args:
            parsed: What argparse, Hydra or OmegaConf has given the script; empty if it uses none of them.
        """
        declared = (name for name in self.declarations.by_name if name in parsed and self._is_listed(name, parsed))
        own_numbers = (name for name, value in self.own.items() if not isinstance(value, str) and is_name(name))
        names = [*dict.fromkeys((*of_run, *declared, *own_numbers))][:MAX_ARGUMENTS]
        return {name: self._shown_value(name, of_run, parsed) for name in names}

    def _is_override(self, name: str) -> bool:
        return is_key(self.declarations.flag_for(name))

    def _may_be_own_override(self, name: str) -> bool:
        """Return whether the site may have set a key in another way.

        For "optimizer.lr", that is `optimizer=sgd`, `model.lr=0.1`, which may be `${optimizer.lr}`, or its own file.
        That may be `+site=berlin` or `experiment=ours` too.
        """
        last_part = name.rpartition(".")[2]
        for own, value in self.own.items():
            is_nested = name.startswith(f"{own}.") or own.startswith(f"{name}.")
            if is_nested or own.rpartition(".")[2] == last_part or self._chooses_file(own, value):
                return True
        return False

    def _chooses_file(self, name: str, value: Value) -> bool:
        is_word = isinstance(value, str) and is_value(value) and not has_extension(value) and not names_data(name)
        may_be_group = is_word and bool(self.declarations.settings_files) and name not in self.declarations.narrow_keys
        return name in _OWN_CONFIG or may_be_group or str(value).endswith(SETTINGS_SUFFIXES)

    def _is_listed(self, name: str, parsed: Mapping[str, Value]) -> bool:
        """Return whether a run's record has a declared argument. YAML files are a site's own, unlike its source."""
        if not self._is_override(name):
            return True
        return name in self.open_names and self._shown_value(name, {}, parsed) is not None

    def _shown_value(self, name: str, of_run: Mapping[str, Value], parsed: Mapping[str, Value]) -> Value | None:
        default = self._argument(name).default
        candidates = [of_run.get(name)]
        if not self._is_override(name):
            candidates.append(UNSET if default is None else default)
        if name in self.open_names:
            candidates.append(self._with_own_value(name).default)

        actual = parsed.get(name, of_run.get(name, self.own.get(name)))
        return next((value for value in candidates if value is not None and is_same_value(value, actual)), None)

    def _argument(self, name: str) -> Argument:
        declared = self.declarations.by_name.get(name)
        return declared.argument if declared else Argument(name=name)

    def _with_own_value(self, name: str) -> Argument:
        """Return an argument with the site's number or choice as its default. Other text may be a path."""
        argument = self._argument(name)
        if name not in self.own:
            is_unknown = self._is_override(name) and self._may_be_own_override(name)
            return argument.model_copy(update={"default": None}) if is_unknown else argument
        value = self.own[name]
        is_public = is_value(value) and (not isinstance(value, str) or value in argument.choices)
        return argument.model_copy(update={"default": value if is_public else None})
