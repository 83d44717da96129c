"""On an imitation of Windows and macOS, a command works or says in one line what does."""

import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import typer

from murmur.cli import app
from murmur.protocol.errors import OperatorError
from murmur.protocol.system.platforms import NEED_LINUX, check_command, explain_missing_unix

DATA = Path(__file__).parents[2] / "examples" / "hospitals" / "data"


def commands(command, *words: str) -> Iterator[list[str]]:
    yield [*words]
    for name, inner in getattr(command, "commands", {}).items():
        yield from commands(inner, *words, name)


def test_refusals_name_commands_that_exist_and_leave_their_help(monkeypatch: pytest.MonkeyPatch):
    known = {" ".join(words) for words in commands(typer.main.get_command(app))}
    assert {command for refused in NEED_LINUX.values() for command in refused} <= known
    check_command(["coordinator", "serve"])
    monkeypatch.setattr(sys, "platform", "darwin")
    with pytest.raises(OperatorError, match=r"^`murmur coordinator serve` does not work on macOS: use a Linux"):
        check_command(["coordinator", "serve", "--port", "1"])
    check_command(["coordinator", "serve", "--help"])
    check_command(["coordinator", "clients"])


def test_other_errors_keep_their_traceback(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(sys, "platform", "win32")
    for error in (ModuleNotFoundError(name="pandas"), AttributeError(name="loads", obj=json)):
        with pytest.raises(type(error)), explain_missing_unix("it"):
            raise error


@pytest.mark.release
def test_on_windows_tables_are_checked_and_their_analysis_is_refused_in_one_line(tmp_path: Path):
    study, mapping = (str(shutil.copy(DATA / name, tmp_path)) for name in ("study.toml", "map.toml"))
    shutil.copy(DATA / "processed.cleveland.data", tmp_path / "patients.csv")
    working = [["study", "check", study], ["table", "check", mapping], ["recipe", "schema"], ["simulate", "--help"]]
    refused = [["client", "join"], ["simulate"], ["study", "stats", study, mapping, mapping, mapping]]
    imitation = [sys.executable, Path(__file__).with_name("other_systems.py"), "win32", json.dumps(working + refused)]
    results = json.loads(subprocess.run(imitation, cwd=tmp_path, capture_output=True, check=True).stdout)
    assert [code for code, _ in results] == [0] * len(working) + [1] * len(refused), [
        text[-300:] for _, text in results
    ]
    for _, output in results[len(working) :]:
        assert output.count("\n") == 1 and "does not work on Windows: use WSL 2" in output
