"""The federation of the README, with its commands as printed; then the commands of other pages with its results."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from collections.abc import Generator, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

from murmur import Client

from ..command import murmur
from ..waiting import wait_until
from .examples import ROOT, examples, run, write_site

SITES = ("st-mary", "north", "south")
pytestmark = pytest.mark.slow


def commands(page: str, **replaced: str) -> Iterator[list[str]]:
    """The `murmur` commands of a page, with names and places of this test."""
    for example in examples("sh", ROOT / page):
        for command in example.commands():
            if command[0] == "murmur":
                words = "\0".join(command[1:])
                for old, new in replaced.items():
                    words = words.replace(old, new)
                yield words.split("\0")


def succeeds(command: list[str]) -> str:
    done = murmur(*command)
    assert done.code == 0, f"{command}: {done.out}{done.err}"
    return done.out


@contextmanager
def running(name: str, command: list[str]) -> Generator[None]:
    """A command that runs until the end of the block, as a process."""
    with Path(f"{name}.log").open("wb") as log:
        process = subprocess.Popen([sys.executable, "-m", "murmur", *command], stdout=log, stderr=log)
    try:
        yield
    finally:
        process.terminate()
        assert process.wait(60) == 0, Path(f"{name}.log").read_text()


def test_the_commands_of_the_docs_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    write_site(tmp_path)
    shutil.copy("patients.csv", "test.csv")
    found = {" ".join(command[:2]): command for command in reversed([*commands("README.md")])}  # the first of each
    with ExitStack() as stack:
        serve = [*found["coordinator serve"][:2], "--port", "0"]  # on this machine only
        stack.enter_context(running("coordinator", serve))
        wait_until(Path("murmur-data/operator.json").exists, 30, "the coordinator", log=Path("coordinator.log"))
        for name in SITES:
            join_a_site(stack, name, found)
        succeeds(found["recipe new"])
        assert "is finished" in succeeds(found["run start"])
        succeeds(found["model pull"])
        with Client() as coordinator:
            newest = coordinator.versions()[0]
        use_models(newest.run, str(newest.n))
        use_api(newest.run)
        audit(newest.run)


def join_a_site(stack: ExitStack, name: str, found: dict[str, list[str]]) -> None:
    """Invite, enroll and approve an organization as the README says, and start its agent."""

    def here(command: str) -> list[str]:
        return [word.replace("st-mary", name) for word in found[command]]

    line = succeeds(here("coordinator invite")).split("'")[1]
    home = ["--dir", f"{name}-client"]
    succeeds([line if word.startswith("murmur://") else word for word in here("client enroll")] + home)
    assert "ready for a round" in succeeds(here("client check") + home)
    succeeds(here("coordinator approve"))
    stack.enter_context(running(name, here("client join") + home))


def use_models(run_id: str, n: str) -> None:
    """Every command of docs/models.md and its example for Python."""
    names = {"heart-1a2b3c4d": run_id, "@25": f"@{n}", ", 25,": f", {n},"}
    with Client() as coordinator:
        for alias in ("production", "staging"):
            coordinator.promote(run_id, int(n) - 1, alias)
        run(examples("python", ROOT / "docs" / "models.md")[1], {}, **{k: v for k, v in names.items() if k != "@25"})
        coordinator.promote(run_id, int(n) - 1, "staging")
    for command in commands("docs/models.md", **names):
        succeeds(command)
    assert Path("heart/README.md").exists() and Path("heart.onnx").exists() and Path("small.safetensors").exists()


def use_api(run_id: str) -> None:
    """The example of docs/api.md starts a run and follows it to its end."""
    succeeds(["model", "pull", f"{run_id}@0", "--to", "first.safetensors"])
    names: dict[str, Any] = {}
    run(examples("python", ROOT / "docs" / "api.md")[0], names)
    assert names["newest"].run == names["run"] != run_id


def audit(run_id: str) -> None:
    """The commands of docs/audit.md and of an export; the user is removed last."""
    found = [*commands("docs/audit.md", RUN=run_id, **{"murmur-client": "st-mary-client"})]
    Path("models").mkdir()
    shutil.copy("first.safetensors", "models")
    for command in sorted(found, key=lambda command: "--remove" in command):
        if "--withdraw" in command:
            listed = json.loads(succeeds(["coordinator", "token", "--list", "--json"]))
            command[-1] = next(token["id"] for token in listed if token["name"] == "nightly export")
        printed = succeeds(command)
        if "--export" in command:
            for month in ("02", "03"):
                Path(f"log-2026-{month}.jsonl").write_text(printed)
    succeeds(next(command for command in commands("docs/trackers.md", RUN=run_id) if "csv" in command))
    assert re.search(r",train_loss,", Path("run.csv").read_text())
