"""The commands of the pages about models, the API and audits, with the results of a real federation."""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from murmur import Client

from ..forked import running
from ..waiting import wait_until
from .examples import ROOT, examples, run, write_site
from .processes import succeeds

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


@pytest.mark.release
def test_the_commands_of_the_docs_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    write_site(tmp_path)
    shutil.copy("patients.csv", "test.csv")
    with ExitStack() as stack:
        stack.enter_context(running("coordinator", "serve", "--port", "0", log=Path("coordinator.log")))
        wait_until(Path("murmur-data/operator.json").exists, 30, "the coordinator", log=Path("coordinator.log"))
        for name in SITES:
            join_a_site(stack, name)
        succeeds(["recipe", "new", "recipe.toml", "--task", "heart"])
        assert "is finished" in succeeds(["run", "start", "recipe.toml", "--watch"])
        succeeds(["model", "pull", "heart", "--to", "model.safetensors"])
        with Client() as coordinator:
            newest = coordinator.versions()[0]
        use_models(newest.run, str(newest.n))
        use_api(newest.run)
        audit(newest.run)


def join_a_site(stack: ExitStack, name: str) -> None:
    """Invite, enroll and approve an organization, and start its agent."""
    line = succeeds(["coordinator", "invite", name]).split("'")[1]
    home, task = ["--dir", f"{name}-client"], ["--task", "heart=tasks.py:Heart", "--option", "heart.data=patients.csv"]
    succeeds(["client", "enroll", line, "--name", name, *task, *home])
    succeeds(["coordinator", "approve", name])
    stack.enter_context(running("client", "join", *home, log=Path(f"{name}.log")))


def use_models(run_id: str, n: str) -> None:
    """Every command of docs/models.md and its example for Python."""
    names = {"heart-13bb58bf": run_id, "@25": f"@{n}", ", 25,": f", {n},"}
    with Client() as coordinator:
        for alias in ("production", "staging"):
            coordinator.promote(run_id, int(n) - 1, alias)
        run(examples("python", ROOT / "docs" / "models.md")[1], {}, **{k: v for k, v in names.items() if k != "@25"})
        coordinator.promote(run_id, int(n) - 1, "staging")
    for command in commands("docs/models.md", **names):
        succeeds(command)
    assert Path("heart/README.md").exists() and Path("heart.onnx").exists() and Path("small.safetensors").exists()


def use_api(run_id: str) -> None:
    """The example of docs/integrations.md starts a run and follows it to its end."""
    names: dict[str, Any] = {}
    run(examples("python", ROOT / "docs" / "integrations.md")[0], names)
    assert names["newest"].run == names["run"] != run_id


def audit(run_id: str) -> None:
    """The commands of docs/users.md and of an export; the user is removed last."""
    found = [*commands("docs/users.md", RUN=run_id, **{"murmur-client": "st-mary-client"})]
    Path("models").mkdir()
    succeeds(["model", "pull", f"{run_id}@0", "--to", "models/first.safetensors"])
    for command in sorted(found, key=lambda command: "--remove" in command):
        if "--withdraw" in command:
            listed = json.loads(succeeds(["coordinator", "token", "--list", "--json"]))
            command[-1] = next(token["id"] for token in listed if token["name"] == "nightly export")
        printed = succeeds(command)
        if "--export" in command:
            for month in ("02", "03"):
                Path(f"log-2026-{month}.jsonl").write_text(printed)
    succeeds(next(command for command in commands("docs/integrations.md", RUN=run_id) if "csv" in command))
    assert re.search(r",train_loss,", Path("run.csv").read_text())
