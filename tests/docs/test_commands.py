"""The reference of commands has what `--help` shows."""

import html
import re
from collections.abc import Iterator

import click
import pytest

from ..command import COMMANDS
from .examples import ROOT

PAGE = (ROOT / "docs" / "reference" / "commands.md").read_text()


def all_commands(command: click.Command, path: str = "") -> Iterator[tuple[str, click.Command]]:
    yield path, command
    if isinstance(command, click.Group):
        for name, subcommand in command.commands.items():
            yield from all_commands(subcommand, f"{path} {name}".strip())


def documented_options(path: str) -> dict[str, str]:
    """The help of each option in a command's section, by each of the option's names."""
    start = f"### murmur {path}\n" if path else "`murmur` itself"
    section = PAGE.partition(start)[2].partition("\n#")[0]
    rows = re.findall(r"^\| `(-.*?)` \| (.*) \|$", section, re.MULTILINE)
    return {name: meaning for usage, meaning in rows for name in re.findall(r"(?<!\S)-[\w-]+", usage)}


def unescape(text: str) -> str:
    return " ".join(html.unescape(text).replace("\\", "").split())


def test_each_command_lists_exactly_its_visible_options_with_their_help() -> None:
    for path, command in all_commands(COMMANDS):
        options = [option for option in command.params if isinstance(option, click.Option) and not option.hidden]
        visible = {name: option.help for option in options for name in (*option.opts, *option.secondary_opts)}

        documented = documented_options(path)
        assert documented.keys() == visible.keys(), path
        for name, help_text in visible.items():
            assert help_text and unescape(help_text) in unescape(documented[name]), f"{path} {name}"


@pytest.mark.parametrize(
    "option", ["--incomplete", "--rendezvous", "--no-store", "--sheet", "--test-target", "--wait-s", "--no-watch"]
)
def test_rarely_needed_options_are_listed(option: str) -> None:
    assert any(option in documented_options(path) for path, _ in all_commands(COMMANDS))
