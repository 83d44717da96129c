"""The values that argparse has given a script. They show whether the run's arguments have taken effect."""

from argparse import ArgumentParser, Namespace
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from enum import Enum
from typing import Any

from murmur.protocol.arguments import UNSET, Value, is_same_value, is_value, name_of
from murmur.protocol.errors import OperatorError

from .patches import Patch

Parsed = tuple[Namespace, list[str]]


class ParsedArguments:
    """Notes each parser's results, before the script can change them.

    Attributes:
        values: The numbers and single words, by each name of their argument.
    """

    def __init__(self, until: ExitStack) -> None:
        self.values: dict[str, Value] = {}
        until.enter_context(Patch.PARSE_ARGUMENTS.replaced_by(self._parse))

    def require(self, of_run: Mapping[str, Value]) -> None:
        """Raise OperatorError if argparse has given one of the run's arguments another value."""
        for name, value in of_run.items():
            if not is_same_value(self.values.get(name, value), value):
                raise OperatorError(
                    f"the script has not read args.{name} = {value} from its command line: let it call parse_args() "
                    "without a list, before its loop"
                ).without_data()

    def _parse(self, parse: Callable[..., Parsed], parser: ArgumentParser, *arguments: Any, **options: Any) -> Parsed:
        namespace, rest = parse(parser, *arguments, **options)
        for action in parser._actions:  # pyright: ignore[reportPrivateUsage]: argparse has no other list of them
            value = getattr(namespace, action.dest, None)
            value = value.value if isinstance(value, Enum) else value
            if value is None or is_value(value):
                self.values |= dict.fromkeys(map(name_of, action.option_strings), UNSET if value is None else value)
        return namespace, rest
