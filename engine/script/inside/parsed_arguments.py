"""The values that argparse, Hydra or OmegaConf has given a script. They show whether the run's have taken effect."""

from argparse import ArgumentParser, Namespace
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from contextlib import ExitStack
from enum import Enum
from importlib import import_module
from importlib.util import find_spec
from typing import Any

from murmur.protocol.arguments import UNSET, Value, is_name, is_same_value, is_value, name_of
from murmur.protocol.errors import OperatorError
from murmur.protocol.script_warnings import Warn
from murmur.protocol.system.settings_files import leaves_of

from ...task.check_result import Report, warning
from .patches import Patch

Parsed = tuple[Namespace, list[str]]


class ParsedArguments:
    """Notes each parser's results, before the script can change them.

    Attributes:
        values: The numbers and single words, by each name of their argument.
    """

    def __init__(self, words: Collection[str], until: ExitStack) -> None:
        """`words` are those of the script's source, which has the names of its libraries."""
        self.values: dict[str, Value] = {}
        self._configuration: dict[str, Any] | None = None
        self._uses_hydra = False
        until.enter_context(Patch.PARSE_ARGUMENTS.replaced_by(self._parse))
        if "hydra" in words and find_spec("hydra"):
            until.enter_context(Patch.COMPOSE.replaced_by(self._compose))
        if "omegaconf" in words and find_spec("omegaconf"):
            until.enter_context(Patch.MERGE.replaced_by(self._merge))

    def require(self, of_run: Mapping[str, Value]) -> None:
        """Raise OperatorError if argparse has given one of the run's arguments another value."""
        for name, value in of_run.items():
            if not is_same_value(self.values.get(name, value), value):
                raise OperatorError(
                    f"the script has not read args.{name} = {value} from its command line: let it call parse_args() "
                    "without a list, before its loop"
                ).without_data()

    def require_overrides(self, of_run: Mapping[str, Value], findings: Report) -> None:
        """Raise OperatorError unless the script's configuration has these values. Warn if it parses them itself."""
        if self._configuration is None:
            if of_run:
                findings.add(warning(Warn.UNSEEN_OVERRIDES))
            return

        for name, value in of_run.items():
            if name not in self._configuration:
                raise OperatorError(
                    f"args.{name} has no effect, because the script's configuration has no such key: name it in full, "
                    "as in optimizer.lr, and let the script merge its command line into its file"
                ).without_data()
            if not _is_as_written(self._configuration[name], value):
                raise OperatorError(
                    f"the script's configuration has not taken args.{name} = {value}: merge its command line last"
                ).without_data()

    def _compose(self, compose: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        """Note Hydra's result. A further one without overrides is for another purpose, such as a pretrained model."""
        self._uses_hydra = True
        config = compose(*arguments, **options)
        if self._configuration is None or config.hydra.overrides.task:
            self._note(_leaves(config) | {**config.hydra.runtime.choices})
        return config

    def _merge(self, merge: Callable[..., Any], *configs: Any, **options: Any) -> Any:
        """Note the keys that replace others. OmegaConf also adds a misspelled one, which the script never reads."""
        merged = merge(*configs, **options)
        if not self._uses_hydra:
            counts = Counter(key for config in configs for key in _leaves(config))
            self._note({key: value for key, value in _leaves(merged).items() if counts[key] > 1})
        return merged

    def _note(self, values: Mapping[str, Any]) -> None:
        by_name = {name_of(key): value for key, value in values.items() if is_name(key)}
        self._configuration = (self._configuration or {}) | by_name
        self.values |= {name: value for name, value in by_name.items() if is_value(value)}

    def _parse(self, parse: Callable[..., Parsed], parser: ArgumentParser, *arguments: Any, **options: Any) -> Parsed:
        namespace, rest = parse(parser, *arguments, **options)
        for action in parser._actions:  # pyright: ignore[reportPrivateUsage]: argparse has no other list of them
            value = getattr(namespace, action.dest, None)
            value = value.value if isinstance(value, Enum) else value
            if value is None or is_value(value):
                self.values |= dict.fromkeys(map(name_of, action.option_strings), UNSET if value is None else value)
        return namespace, rest


def _leaves(config: Any) -> dict[str, Any]:
    """Return a configuration's single values. Interpolations stay texts, because their resolvers may not exist yet."""
    omegaconf = import_module("omegaconf").OmegaConf
    is_plain = isinstance(config, dict | list | tuple)
    if not is_plain and not omegaconf.is_config(config):
        config = omegaconf.structured(config)
    return leaves_of(config if is_plain else omegaconf.to_container(config, enum_to_str=True))


def _is_as_written(parsed: object, value: Value) -> bool:
    """Return whether YAML has made this of a run's value. It turns the words true and null into objects."""
    if parsed is None or isinstance(parsed, bool):
        return str(value).lower() == ("null" if parsed is None else str(parsed).lower())
    return is_same_value(parsed, value)
