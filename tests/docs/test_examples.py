"""The commands and settings that README and docs show are valid."""

import re
import runpy
import sys
import tomllib
from base64 import b64encode
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import click
import pytest

from murmur.clients.settings import parse_settings
from murmur.coordinator.settings import Settings as CoordinatorSettings
from murmur.protocol.recipe import parse_recipe
from murmur.simulation.worlds.settings import load_world
from murmur.tables.study import Mapping, Study

from ..command import COMMANDS
from .examples import PAGES, ROOT, Example, examples

Check = Callable[[list[str]], None]
SHELL = [pytest.param(example, id=str(example)) for example in examples("sh")]
TOML = [pytest.param(example, id=str(example)) for example in examples("toml")]
SETTINGS = re.compile(r"# (recipe|client|murmur|world|study|map)\.toml\n")
INLINE = re.compile(r"`(murmur [a-z][^`]*)`")


def parse(command: list[str]) -> None:
    """Read a command line as the command does, without running it. A missing argument is no mistake here."""
    at: click.Command = COMMANDS
    context, rest = click.Context(COMMANDS, info_name="murmur"), command[1:]
    while isinstance(at, click.Group) and rest and not rest[0].startswith("-"):
        _, found, rest = at.resolve_command(context, rest)
        assert found is not None
        at, context = found, click.Context(found, parent=context)
    with suppress(click.MissingParameter, click.BadOptionUsage, click.exceptions.NoArgsIsHelpError):
        at.make_context(at.name, [word for word in rest if word != "--help"], parent=context.parent)


@pytest.fixture
def check(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Iterator[Check]:
    """A function that finds out whether a command, its options and its files exist."""
    monkeypatch.chdir(ROOT)
    before = {*sys.modules}

    def run(command: list[str]) -> None:
        if command[0] == "murmur":
            return parse(command)
        if command[0] == "make":
            assert re.search(rf"^[\w -]*\b{command[1]}\b[\w -]*:", Path("Makefile").read_text(), re.MULTILINE)
            return None
        start, name = (runpy.run_module, command[2]) if command[1] == "-m" else (runpy.run_path, command[1])
        options = command[command.index(name) + 1 :]
        if name.endswith(".py") and "argparse" not in Path(name).read_text():
            return None
        monkeypatch.setattr(sys, "argv", [name, *options, "--help"])
        monkeypatch.syspath_prepend(Path(name).parent)
        monkeypatch.delitem(sys.modules, name, raising=False)  # another test may have imported it
        with pytest.raises(SystemExit) as ended:
            start(name, run_name="__main__")
        printed = capsys.readouterr()
        assert ended.value.code == 0, printed.err
        assert all(f"{word} " in printed.out or f"{word}]" in printed.out for word in options if word.startswith("--"))
        return None

    yield run
    for name in {*sys.modules} - before:
        if "examples" in str(getattr(sys.modules[name], "__file__", "")):
            del sys.modules[name]  # several examples have a module `task`


@pytest.mark.parametrize("example", SHELL)
def test_commands_exist_with_their_options(example: Example, check: Check) -> None:
    for command in example.commands():
        saved_by_reader = command[0] == "python" and f"```python\n# {command[1]}\n" in example.page.read_text()
        if not saved_by_reader:
            check(command)


def test_commands_in_sentences_exist_with_their_options() -> None:
    found = [(page, said) for page in PAGES for said in INLINE.findall(page.read_text())]
    assert len(found) > 50
    for page, said in found:
        for command in Example(page, 0, "sh", said.replace("\n", " ")).commands():
            try:
                parse(command)
            except click.UsageError as error:
                pytest.fail(f"{page.name}: `{said}`: {error.format_message()}")


@pytest.mark.parametrize("example", TOML)
def test_settings_are_valid(example: Example, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    secret = b64encode(b"a secret of twenty-four bytes").decode()
    values: dict[str, Any] = tomllib.loads(example.text.replace("whsec_…", f"whsec_{secret}"))
    file = SETTINGS.match(example.text)
    if file is None:
        assert "project" in values, "begin the block with a comment that names the file"
    elif file[1] == "recipe":
        values.pop("tune", None)
        parse_recipe({"name": "heart", "task": "heart"} | values)
    elif file[1] == "client":
        parse_settings({"name": "st-mary", "coordinator": "https://coordinator.example"} | values, tmp_path)
    elif file[1] == "murmur":
        CoordinatorSettings(**values["coordinator"])
    elif file[1] in ("study", "map"):
        (Study if file[1] == "study" else Mapping).model_validate(values)
    else:
        Path("trace.csv").write_text(examples("csv", example.page)[0].text)
        load_world(values)
