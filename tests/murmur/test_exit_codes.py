"""Every command's exit code: 0 it worked, 1 failure, 2 wrong usage, 3 timeout, 4 unreachable or not allowed."""

from collections.abc import Iterator
from pathlib import Path

import click
import httpx
import numpy as np
import pytest
from safetensors.numpy import save_file

from ..clients.servers import serve
from ..command import COMMANDS, murmur

AWAY = {"MURMUR_URL": "http://127.0.0.1:9", "MURMUR_TOKEN": "x" * 20}


def commands(found: click.Command, path: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], click.Command]]:
    if isinstance(found, click.Group):
        for name, inner in found.commands.items():
            yield from commands(inner, (*path, name))
    else:
        yield path, found


ALL = dict(commands(COMMANDS))
NEEDED = {path: [a for a in c.params if isinstance(a, click.Argument) and a.required] for path, c in ALL.items()}
# These connect to a coordinator by address; the others with --data open the database in the folder.
OF_A_FOLDER = {
    "certificate",
    "serve",
    "migrate",
    "user",
    "token",
    "login",
    "sign-in",
    "backup",
    "restore",
    "pair",
    "doctor",
    "simulate",
    "sweep",
}
ASKING = [
    path
    for path, c in ALL.items()
    if any("--data" in p.opts for p in c.params)
    and path[-1] not in OF_A_FOLDER
    and path[0] not in ("client", "compare")
]


@pytest.mark.parametrize("path", ALL, ids=" ".join)
def test_help_and_a_wrong_option(path: tuple[str, ...]):
    done = murmur(*path, "--help", environment={"COLUMNS": "400"})
    assert done.code == 0
    told = [ALL[path].help, *(getattr(p, "help", None) for p in ALL[path].params)]
    for said in filter(None, told):  # typer's output easily omits arguments and text that looks like markup
        assert " ".join(said.split("\n\n")[0].split()).replace("\\[", "[") in done.out
    wrong = murmur(*path, "--no-such-option")
    assert wrong.code == 2 and "--no-such-option" in wrong.err


@pytest.mark.parametrize("path", [path for path, needed in NEEDED.items() if needed], ids=" ".join)
def test_an_argument_that_is_missing_is_wrong_usage(path: tuple[str, ...]):
    assert murmur(*path).code == 2


@pytest.mark.parametrize("path", ASKING, ids=" ".join)
def test_a_coordinator_that_is_away_is_exit_code_four(path: tuple[str, ...], tmp_path: Path):
    (tmp_path / "recipe.toml").write_text('name = "t"\ntask = "t"\n')
    save_file({"w": np.zeros(1, np.float32)}, tmp_path / "model.safetensors")
    (tmp_path / "study.toml").write_text('name = "t"\n[columns]\nage = {}\n')
    more = {
        "start": (tmp_path / "recipe.toml", "--init", tmp_path / "model.safetensors"),
        "fetch": ("--out", tmp_path / "out"),
    }
    more["export"] = ("--int8",) if path[0] == "model" else ("--format", "csv")
    more["export"] += ("--out", tmp_path / "small")
    more["report"] = ("--out", tmp_path / "paper") if path[0] == "study" else ()
    more["promote"] = ("--as", "production")
    more |= {"prune": ("x",), "predict": ("--out", tmp_path / "out"), "fit": ("--trees",)}
    if path[0] == "images":  # its file is a recipe
        (tmp_path / "study.toml").write_text('name = "t"\ntask = "t"\n[model]\nclasses = ["a"]\nchannels = ["CT"]\n')
    arguments = [
        {"recipe": tmp_path / "recipe.toml", "file": tmp_path / "study.toml"}.get(str(a.name), "x")
        for a in NEEDED[path]
    ]
    done = murmur(*path, *arguments, *more.get(path[-1], ()), environment=AWAY)
    assert done.code == 4 and "cannot be reached" in done.err, done


@pytest.mark.parametrize(("status", "code"), [(502, 4), (403, 4), (413, 1), (200, 4)])
def test_a_proxys_page_is_never_printed(status: int, code: int):
    with serve(lambda _: httpx.Response(status, content=b"<html>nginx</html>")) as url:
        done = murmur("run", "list", environment={"MURMUR_URL": url, "MURMUR_TOKEN": "x" * 20})
    assert done.code == code and "proxy" in done.err and "html" not in done.err
