"""Options that several commands share."""

from __future__ import annotations

from typing import Annotated, Any

import click
import typer
from typer.core import TyperCommand

from murmur.output import USAGE, fail
from murmur.protocol.system import toml

Json = Annotated[bool, typer.Option("--json", help="print JSON instead of a table")]
Option = Annotated[list[str] | None, typer.Option("--option", "-o", help="task option as key=value, repeatable")]
Set = Annotated[
    list[str] | None, typer.Option("--set", help="override a recipe setting, for example train.lr=0.1; repeatable")
]

SECURE = ("real", "ideal", "off")


def parse_pairs(given: list[str] | None) -> dict[str, str]:
    """Each key with its value, as text."""
    found: dict[str, str] = {}
    for item in given or ():
        key, equals, value = item.partition("=")
        if not equals:
            fail(f"{item!r} is not key=value", USAGE)
        found[key] = value
    return found


def parse_values(given: list[str] | None) -> dict[str, Any]:
    """Pairs whose values are parsed as TOML, or else used as text."""

    def value(text: str) -> Any:
        try:
            return toml.parse(f"v = {text}")["v"]
        except ValueError:
            return text

    return {key: value(text) for key, text in parse_pairs(given).items()}


def parse_changes(given: list[str] | None) -> dict[str, Any]:
    """Convert `--set train.lr=0.1` to arguments of load_recipe."""
    return {key.replace(".", "__"): value for key, value in parse_values(given).items()}


class SecureCommand(TyperCommand):
    """A command where `--secure` without a value means `--secure real`, and `--plain` means `--secure off`."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        given: list[str] = []
        for arg, following in zip(args, [*args[1:], ""], strict=False):
            if arg == "--plain":
                given += ["--secure", "off"]
            elif arg == "--secure" and following not in SECURE:
                given += ["--secure", "real"]
            else:
                given.append(arg)
        return super().parse_args(ctx, given)
