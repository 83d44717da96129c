"""The commands that Murmur prints for the next step work as printed, with the folders that the user has named."""

import ast
import json
import re
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
import pytest

from murmur.clients.identity import create_identity
from murmur.commands.client.check_report import show_finding
from murmur.commands.local.up import _start_run_command
from murmur.commands.options import parse_values
from murmur.commands.output import out
from murmur.engine.task.check_result import red
from murmur.protocol.system.commands import command_line
from murmur.simulation.run_store import RunStore

from ..command import COMMANDS, RECIPE, TASK, Done, murmur
from ..forked import running
from ..waiting import wait_until

SITE = "Ada's [site]"  # a shell and Rich both have to take these names literally
DATA = "our $data"
PLANTED = f"{Path(__file__).parent / 'planted.py'}:federation"
STUDY = 'name = "heart"\n[columns]\nage = { range = [0, 120], unit = "years" }\n'


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def printed(done: Done, start: str) -> list[str]:
    """Return the arguments of the command that begins like this. It ends with a backtick, its line or a verb."""
    match = re.search(rf"murmur ({start}.*?)(`|$| shows )", done.out + done.err, re.MULTILINE)
    assert match, done
    return shlex.split(match[1])


def parse(arguments: list[str]) -> dict[str, Any]:
    """Return the parameters of a command as the command line reads them, without running it."""
    command: click.Command = COMMANDS
    while isinstance(command, click.Group):
        command = command.commands[arguments[0]]
        arguments = arguments[1:]
    return command.make_context(command.name, arguments).params


def test_words_and_options_are_quoted_and_unset_options_left_out():
    line = command_line("murmur", "a b", all_versions=True, json=False, plot=None, data=Path("it's"), seed=0)
    assert shlex.split(line) == ["murmur", "a b", "--all-versions", "--data", "it's", "--seed", "0"]


def test_every_command_in_a_message_exists_with_its_options():
    root = Path(__file__).parents[2]
    sources = (path.read_text() for folder in ("murmur", "clients") for path in (root / folder).rglob("*.py"))
    trees = [ast.parse(source) for source in sources if re.search(r'(command_line|shell_command)\(\s*"murmur"', source)]
    calls = [node for tree in trees for node in ast.walk(tree) if isinstance(node, ast.Call)]

    checked = 0
    for call in calls:
        words = [word.value if isinstance(word, ast.Constant) else "VALUE" for word in call.args]
        is_command = ast.unparse(call.func) in ("command_line", "shell_command") and words[:1] == ["murmur"]
        if is_command and "VALUE" not in words[1:3]:
            options = {option.arg: ast.unparse(option.value) == "True" or "1" for option in call.keywords}
            parse(shlex.split(command_line(*words[1:], **options)))
            checked += 1
    assert checked > 40


def test_a_sites_errors_name_its_folder():
    Path(SITE).mkdir()
    Path(SITE, "client.toml").write_text('name = "a"\ncoordinator = "http://127.0.0.1:9"\n[tasks.t]\noffers = "x.csv"')
    create_identity(Path(SITE, "identity.pem"))
    invitation = f"murmur+http://{'t' * 20}@127.0.0.1:9"

    enrolled_again = murmur("client", "enroll", invitation, "--name", "a", "--dir", SITE)
    unknown_offer = murmur("client", "code", "show", "0" * 12, "--dir", SITE)
    unknown_study = murmur("client", "task", "open", "u", "--study", "heart", "--dir", SITE)
    without_plan = murmur("client", "plan", "--dir", SITE)
    Path(SITE, "identity.pem").unlink()
    without_key = murmur("doctor", "--dir", SITE, "--json")

    for done, start in (
        (enrolled_again, "client task add"),
        (enrolled_again, "client join"),
        (unknown_offer, "client code list"),
        (unknown_study, "client map"),
        (without_plan, "client check"),
    ):
        assert Path(parse(printed(done, start))["directory"]).samefile(SITE)

    (remedy,) = (finding["todo"] for finding in json.loads(without_key.out)["findings"] if finding["level"] == "red")
    enrollment = parse(printed(Done(0, remedy, ""), "client enroll"))
    assert enrollment["new_key"] and enrollment["name"] == "a" and Path(enrollment["directory"]).samefile(SITE)


def test_a_narrow_terminal_does_not_break_a_remedy(monkeypatch: pytest.MonkeyPatch):
    command = command_line("murmur", "client", "join", dir="/var/lib/murmur/agents/st-mary")
    monkeypatch.setattr(out, "_force_terminal", True)
    monkeypatch.setattr(out, "_width", 60)

    with out.capture() as capture:
        show_finding(red("agent", "not running", command))

    assert command in capture.get()


def test_a_proposed_map_is_checked():
    Path("study.toml").write_text(STUDY)
    Path("table.csv").write_text("age\n" + "\n".join(map(str, range(30, 80))))

    proposed = murmur("table", "map", "study.toml", "table.csv", "--out", "a map" + " with a long name" * 5 + ".toml")

    assert murmur(*printed(proposed, "table check")).code == 0


def test_up_repeats_the_options_of_the_task():
    options = 'flag = true, code = "007", year = "2024", sizes = {train = 2}, file = "a b.csv"'
    task = f'[tasks.t]\nreference = "package:Task"\noptions = {{{options}}}'
    Path("client.toml").write_text(f'name = "a"\ncoordinator = "http://127.0.0.1:9"\n{task}')

    _, *arguments = _start_run_command(Path(), sites=3)

    repeated = parse_values(list(parse(arguments)["option"]))
    assert repeated == {"flag": True, "code": "007", "year": "2024", "sizes": {"train": 2}, "file": "a b.csv"}


@pytest.fixture
def coordinator(tmp_path: Path) -> Iterator[None]:
    """A running coordinator with the data folder `DATA`."""
    with running("coordinator", "serve", "--data", DATA, "--port", "0", "--insecure-http", log=tmp_path / "log"):
        wait_until((tmp_path / DATA / "operator.json").exists, 60, "the coordinator", log=tmp_path / "log")
        yield


@pytest.mark.release
@pytest.mark.usefixtures("coordinator")
def test_an_admins_commands_name_the_data_folder():
    Path("study.toml").write_text(STUDY)
    Path("task.py").write_text(TASK)
    Path("recipe.toml").write_text(RECIPE)
    started = murmur("run", "start", "recipe.toml", "--task", "task.py:Line", "--data", DATA, "--json")
    run = json.loads(started.out)["id"]
    murmur("model", "promote", f"{run}@0", "best", "--data", DATA)
    murmur("run", "stop", run, "--data", DATA)

    for arguments, start in (
        ("study publish study.toml", "study status"),
        ("study release heart", "study status"),
        ("run show none", "run list"),
        ("model show none", "model list"),
        ("model show t@none", "model history"),
    ):
        next_step = murmur(*printed(murmur(*arguments.split(), "--data", DATA), start))
        assert next_step.code == 0, (arguments, next_step.err)

    for arguments, start in (("study publish study.toml", "coordinator invite"), (f"model delete {run}", "run delete")):
        assert str(parse(printed(murmur(*arguments.split(), "--data", DATA), start))["data"]) == DATA


@pytest.mark.release
@pytest.mark.usefixtures("coordinator")
def test_an_interrupted_simulation_continues_with_its_options(monkeypatch: pytest.MonkeyPatch):
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    arguments = ("simulate", PLANTED, "--rounds", "3", "--plain", "--set", 'metrics=["loss"]', "--clients", "3")
    options = ("--backend", "sequential", "--data", DATA, "--out", "my model.safetensors", "--all-versions")
    with monkeypatch.context() as patch:
        patch.setattr(RunStore, "_delete_intermediate_versions", interrupt)  # after a round is stored
        first = printed(murmur(*arguments, *options), "simulate")
        second_start = murmur(*arguments, *options)
    assert printed(second_start, "simulate") == first  # it names the first run before it starts
    assert parse(first)["all_versions"]
    assert str(parse(printed(murmur("run", "show", first[2], "--data", DATA), "simulate"))["data"]) == DATA

    resumed = murmur(*first)

    assert resumed.code == 0 and Path("my model.safetensors").exists()
    assert str(parse(printed(resumed, "coordinator serve"))["data"]) == DATA
