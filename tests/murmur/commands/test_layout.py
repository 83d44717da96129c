"""The sections of `--help`, and the old spellings of options."""

import subprocess
import sys

import click
import pytest
import typer

from murmur.cli import COMMANDS, _app_for, app
from murmur.commands.layout import OPTION_SECTIONS, SECTIONS

from ...command import murmur

ROOT = typer.main.get_command(app)


def command_at(path: str):
    command = ROOT
    for name in path.split():
        command = command.commands[name]
    return command


def paths(path: str = "") -> list[str]:
    inner = getattr(command_at(path), "commands", {})
    return [path, *(found for name in inner for found in paths(f"{path} {name}".strip()))]


@pytest.mark.parametrize("path", SECTIONS)
def test_every_command_of_a_group_is_in_exactly_one_section(path: str):
    assert " ".join(SECTIONS[path].values()).split() == list(command_at(path).commands)


def test_help_shows_the_sections_in_order():
    text = murmur("--help").out
    positions = [text.index(word) for word in ("Try Murmur", " demo ", "Statisticians", " study ", "Admins", " audit ")]
    assert positions == sorted(positions)


@pytest.mark.parametrize("path", OPTION_SECTIONS)
def test_every_option_of_a_command_is_in_exactly_one_section(path: str):
    options = [param.opts[0] for param in command_at(path).params if isinstance(param, click.Option)]
    assert " ".join(OPTION_SECTIONS[path].values()).split() == options


def test_help_shows_the_usual_options_first():
    text = murmur("simulate", "--help").out
    positions = [text.index(word) for word in (" --each ", " --strategy ", "Central test", " --test-task ", "Speed")]
    assert positions == sorted(positions)


def test_the_help_that_prepares_no_subcommands_is_that_of_the_whole_app(capsys: pytest.CaptureFixture[str]):
    _app_for("--help")(["--help"], standalone_mode=False)
    short_way = capsys.readouterr().out
    app(["--help"], standalone_mode=False)
    assert short_way == capsys.readouterr().out != ""


def test_a_command_imports_no_other_command():
    code = "import atexit, sys; from murmur.cli import main; atexit.register(lambda: print(*sys.modules)); main()"
    words = subprocess.check_output([sys.executable, "-c", code, "table", "--help"], text=True).split()
    imported = {name for name, (module, _) in COMMANDS.items() if f"murmur.commands.{module}" in words}
    assert imported == {"table"}


def test_long_groups_have_sections():
    assert {path for path in paths() if len(getattr(command_at(path), "commands", ())) > 8} == SECTIONS.keys()


def test_no_command_shows_another_name_for_an_output_file():
    shown = {name for path in paths() for param in command_at(path).params for name in param.opts}
    assert "--out" in shown and not shown & {"--to", "--output", "--save", "--client"}
