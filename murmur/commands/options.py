"""Options that several commands share."""

from __future__ import annotations

from typing import Annotated, Any

import click
import typer
from typer.core import TyperCommand

from murmur.commands.output import USAGE, fail
from murmur.protocol.system import toml
from murmur.protocol.task_references import names_script

Json = Annotated[bool, typer.Option("--json", help="print JSON instead of a table")]
Clients = Annotated[
    int | None, typer.Option(min=1, help="number of simulated clients \\[default: the function's own, or 10]")
]
Option = Annotated[list[str] | None, typer.Option("--option", "-o", help="task option as key=value, repeatable")]
Set = Annotated[
    list[str] | None, typer.Option("--set", help="override a recipe setting, for example train.lr=0.1; repeatable")
]
ScriptArguments = Annotated[list[str] | None, typer.Argument(metavar="[-- ARGUMENTS]", help="a script's own arguments")]

SECURE = ("real", "ideal", "off")  # the values of --secure


def parse_pairs(pairs: list[str] | None) -> dict[str, str]:
    """Split each `key=value` of a repeated option, and exit with a usage error if one has no equals sign."""
    texts: dict[str, str] = {}
    for pair in pairs or ():
        key, equals, text = pair.partition("=")
        if not equals:
            fail(f"{pair!r} is not key=value", USAGE)
        texts[key] = text
    return texts


def parse_values(pairs: list[str] | None) -> dict[str, Any]:
    """Split each `key=value`, and parse the value as TOML. A value that is not valid TOML stays text."""
    return {key: _parse_value(text) for key, text in parse_pairs(pairs).items()}


def format_pair(key: str, value: Any) -> str:
    """Return the `key=value` from which `parse_values` reads this value."""
    stays_text = isinstance(value, str) and _parse_value(value) == value
    return f"{key}={value if stays_text else toml.value(value)}"


def parse_changes(pairs: list[str] | None) -> dict[str, Any]:
    """Convert `--set train.lr=0.1` to keyword arguments of `load_recipe`, here `train__lr=0.1`."""
    return {key.replace(".", "__"): value for key, value in parse_values(pairs).items()}


class SecureCommand(TyperCommand):
    """A command where `--secure` without a value means `--secure real`, and `--plain` means `--secure off`."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        expanded: list[str] = []
        next_args = [*args[1:], ""]
        for arg, next_arg in zip(args, next_args, strict=False):
            if arg == "--plain":
                expanded += ["--secure", "off"]
            elif arg == "--secure" and next_arg not in SECURE:
                expanded += ["--secure", "real"]
            else:
                expanded.append(arg)
        return super().parse_args(ctx, expanded)


def _parse_value(text: str) -> Any:
    try:
        return toml.parse(f"v = {text}")["v"]
    except ValueError:
        return text


def with_script_arguments(options: dict[str, Any], target: str, arguments: list[str] | None) -> dict[str, Any]:
    """Return a task's options with the words after `--`, which only a script can have."""
    if not arguments:
        return options
    if not names_script(target):
        raise typer.BadParameter(f"{target} is not a script: give a task its options with -o", param_hint=arguments[0])
    return options | {"args": arguments}
