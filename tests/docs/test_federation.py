"""The commands of the pages about models, the API and audits, with the results of a real federation."""

import json
import shutil
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from murmur import Client

from ..forked import running
from ..waiting import wait_until
from .examples import ROOT, example_with, examples, run, write_site
from .processes import succeeds

SITES = ("st-mary", "north", "south")
MODELS = ROOT / "docs" / "models.md"
INTEGRATIONS = ROOT / "docs" / "integrations.md"
USERS = ROOT / "docs" / "users.md"
ACCOUNTS = ROOT / "docs" / "reference" / "accounts.md"
RUN_IN_DOCS = "heart-13bb58bf"
pytestmark = pytest.mark.slow


def commands(page: Path, replacements: Mapping[str, str]) -> Iterator[list[str]]:
    """The arguments of a page's `murmur` commands, with this test's names instead of the page's."""
    for example in examples("sh", page):
        for program, *arguments in example.commands():
            if program == "murmur":
                yield [replaced(argument, replacements) for argument in arguments]


def replaced(argument: str, replacements: Mapping[str, str]) -> str:
    for old, new in replacements.items():
        argument = argument.replace(old, new)
    return argument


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
        succeeds(["model", "pull", "heart", "--out", "model.safetensors"])
        with Client() as coordinator:
            newest = coordinator.versions()[0]
        use_models(newest.run, newest.n)
        use_api(newest.run)
        audit(newest.run)
        export_metrics(newest.run)


def join_a_site(stack: ExitStack, name: str) -> None:
    """Invite, enroll and approve an organization, and start its agent."""
    invitation = succeeds(["coordinator", "invite", name]).split("'")[1]
    home = ["--dir", f"{name}-client"]
    task = ["--task", "heart=tasks.py:Heart", "--option", "heart.data=patients.csv"]
    succeeds(["client", "enroll", invitation, "--name", name, *task, *home])
    succeeds(["coordinator", "approve", name])
    stack.enter_context(running("client", "join", *home, log=Path(f"{name}.log")))


def use_models(run_id: str, version: int) -> None:
    """Run the example for Python and every command of the page about models."""
    promotion = example_with("coordinator.promote(", "python", MODELS)
    with Client() as coordinator:
        for alias in ("production", "staging"):
            coordinator.promote(run_id, version - 1, alias)
        run(promotion, {}, **{RUN_IN_DOCS: run_id, ", 25,": f", {version},"})
        coordinator.promote(run_id, version - 1, "staging")  # the example has removed it

    for command in commands(MODELS, {RUN_IN_DOCS: run_id, "@25": f"@{version}"}):
        succeeds(command)
    assert Path("heart/README.md").exists() and Path("heart.onnx").exists() and Path("small.safetensors").exists()


def use_api(run_id: str) -> None:
    """Run the example that starts a run and follows it to its end."""
    variables: dict[str, Any] = {}
    run(example_with("start_run(", "python", INTEGRATIONS), variables)
    assert variables["newest"].run == variables["run"] != run_id


def audit(run_id: str) -> None:
    """Run the commands of the pages about users and audits. The user is removed last."""
    Path("models").mkdir()
    succeeds(["model", "pull", f"{run_id}@0", "--out", "models/first.safetensors"])

    names = {"RUN": run_id, "murmur-client": "st-mary-client"}
    page_commands = [*commands(USERS, names), *commands(ACCOUNTS, names)]
    for command in sorted(page_commands, key=lambda command: "--remove" in command):
        if "ID" in command:
            command[command.index("ID")] = token_id("nightly export")
        printed = succeeds(command)
        if "--export" in command:
            for month in ("02", "03"):
                Path(f"log-2026-{month}.jsonl").write_text(printed)


def token_id(name: str) -> str:
    tokens = json.loads(succeeds(["coordinator", "token", "--list", "--json"]))
    return next(token["id"] for token in tokens if token["name"] == name)


def export_metrics(run_id: str) -> None:
    (command,) = (command for command in commands(INTEGRATIONS, {"RUN": run_id}) if "export" in command)
    succeeds(command)
    assert ",train_loss," in Path("run.csv").read_text()
