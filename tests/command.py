"""Runs commands in this process, because starting Python and importing torch takes seconds."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

from click.testing import CliRunner
from typer.main import get_command

from murmur.cli import app
from murmur.commands.output import err, out

COMMANDS = get_command(app)  # created once, because it takes 0.1 s


class Done(NamedTuple):
    code: int
    out: str
    err: str


def murmur(
    *arguments: str | Path, environment: dict[str, str] | None = None, answers: str = "", terminal: bool = False
) -> Done:
    """Output and exit code of a command, 120 columns wide, with no other MURMUR_ variables than the given ones.

    answers: input for prompts.
    terminal: whether the standard streams claim to be a terminal.
    """
    clean: dict[str, str | None] = {name: None for name in os.environ if name.startswith("MURMUR_")}
    given = clean | {"COLUMNS": "120"} | (environment or {})
    with _wide(), patch("click.testing._NamedTextIOWrapper.isatty", lambda _: terminal):
        done = CliRunner().invoke(COMMANDS, [*map(str, arguments)], env=given, input=answers)
    if done.exception is not None and not isinstance(done.exception, SystemExit):
        raise done.exception
    return Done(done.exit_code, done.stdout, done.stderr)


@contextmanager
def _wide() -> Iterator[None]:
    """Set the width of existing consoles, which read COLUMNS when they were created."""
    consoles = out, err
    before = [console._width for console in consoles]
    for console in consoles:
        console.width = 120
    try:
        yield
    finally:
        for console, width in zip(consoles, before, strict=True):
            console._width = width


RECIPE = 'name = "t"\ntask = "t"\nrounds = 2\n[cohort]\nmin = 3\n'


TASK = """
import torch
class Line:
    def model(self): return torch.nn.Linear(1, 1)
    def data(self, split): return [(torch.ones(1), torch.ones(1))] * 5
    def loss(self, output, target): return ((output - target) ** 2).sum()
"""
