"""Runs the commands of the docs that end by themselves."""

from unittest.mock import patch

import click
from click.testing import CliRunner

from murmur.commands.output import err, out

from ..command import COMMANDS, murmur

COLUMNS = 80


def succeeds(command: list[str]) -> str:
    done = murmur(*command, answers="\n" * 50)  # Enter accepts each proposal
    assert done.code == 0, f"{command}: {done.out}{done.err}"
    return done.out


def screen(command: list[str], *, terminal: bool = False) -> str:
    """What a reader sees of a command that succeeds: both of its streams, 80 columns wide.

    terminal: whether the command may ask questions. Each answer is y.
    """
    with (
        patch.object(out, "_width", COLUMNS),
        patch.object(err, "_width", COLUMNS),
        patch("click.testing._NamedTextIOWrapper.isatty", lambda _: terminal),
    ):
        done = CliRunner().invoke(COMMANDS, command, env={"COLUMNS": str(COLUMNS)}, input="y\n", catch_exceptions=False)
    assert done.exit_code == 0, f"{command}: {done.output}"
    return click.unstyle(done.output)
