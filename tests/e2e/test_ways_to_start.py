"""Each kind of input trains the same model, however it is started.

A hook records the optimizer's steps in a simulation. Every other way must store these settings, and reach its loss.
The rows of the data are all equal, so that their order does not matter.
"""

import json
import socket
import ssl
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import cache
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Any, NamedTuple

import httpx
import pytest
from torch.optim.optimizer import register_optimizer_step_pre_hook

from murmur import Client
from murmur.client import find_access
from murmur.commands.coordinator.accounts import sign_in_link
from murmur.coordinator.settings import Settings
from murmur.coordinator.store import Store
from murmur.protocol.recipe import parse_recipe
from murmur.protocol.recipes.choices import nested
from murmur.protocol.system import toml
from murmur.protocol.views import RunView

from ..bubblewrap import HAS_SANDBOX
from ..command import murmur
from ..tasks.tiny_text import CLASSES, make_base, site_options
from .sites import Sites, begun

pytestmark = pytest.mark.release

TASK = """
import torch
from torch.utils.data import DataLoader, TensorDataset

class Own:
    criterion = torch.nn.MSELoss()
    def __init__(self, data=""): ...
    def model(self): return torch.nn.Linear(8, 4)
    def optimizer(self, model): return torch.optim.AdamW(model.parameters(), lr=3e-4)
    def data(self, split): return DataLoader(TensorDataset(torch.ones(12, 8), torch.ones(12, 4)), batch_size=4)
    def metrics(self, output, target): return {"gap": ((output - target).abs().sum(), len(target))}
"""
SCRIPT = """
import argparse, murmur, os, torch

parser = argparse.ArgumentParser()
parser.add_argument("--lr", type=float, default=0.02)
model = torch.nn.Linear(8, 4)
loader = torch.utils.data.DataLoader(torch.ones(12, 8), batch_size=4)
optimizer = torch.optim.RMSprop(model.parameters(), lr=parser.parse_known_args()[0].lr)
loss = lambda rows: (model(rows) - 9).square().mean()
for _ in murmur.epochs(range(2), model, loader, evaluate=lambda: {"loss": loss(torch.ones(8)).item()}):
    for rows in loader:
        optimizer.zero_grad()
        loss(rows).backward()
        optimizer.step()
        with open(os.getenv("OBSERVED_STEPS", os.devnull), "a") as steps:  # the test's hook is in another process
            print(type(optimizer).__name__, optimizer.param_groups[0]["lr"], file=steps)
"""
# The rate is Murmur's default, which none of these inputs has.
CHOICES = {"train.lr": 0.01, "seed": 0, "secure.on": False, "cohort.min": 1}
STEPS = {  # the optimizer, its first rate, and the number of steps
    "task": ("AdamW", 0.01, 6),
    "script": ("RMSprop", 0.02, 6),
    "flower": ("SGD", 0.01, 6),
    "texts": ("AdamW", 0.01, 2),
}
REFUSALS = {
    ("flower", "up"): "a Flower app does not support `murmur up --sites`",
    ("flower", "offer"): "sites install it themselves",
    ("texts", "offer"): "every agent has its code",
    ("script", "sweep"): "train.lr has no effect",
    ("script", "tune"): "train.lr has no effect",
    ("script", "real_tune"): "train.lr has no effect",
}


class Refused(Exception):
    """A command or its run has failed."""


class Trained(NamedTuple):
    loss: float
    recipe: dict[str, Any] | None = None


class Input:
    """One kind of input, with a method for each way to start it."""

    def __init__(self, sites: Sites, name: str, code: str, settings: dict[str, Any], *options: str) -> None:
        self.sites = sites
        self.name = name
        self.code = code
        self.options = options
        self.settings = CHOICES | settings
        self.named = self.settings | {"name": name, "task": name}
        self.flags = [f"--set={key}={toml.value(value)}" for key, value in self.settings.items()]
        self.flags = [flag.replace("task_options", "model") for flag in self.flags]  # whose lists `tune` does not vary
        self.words = [code, *options, *self.flags]
        self.real = ["--watch", "--timeout", "200", "--data", sites.data]

    def simulate(self) -> Trained:
        history = json.loads(output("simulate", *self.words, "--sites", "1", "--no-store", "--json"))
        return Trained(history["versions"][-1]["loss"], history["recipe"])

    def compare(self) -> Trained:
        output("compare", *self.words, "fedavg", "--sites", "1", "--seeds", "1")
        return stored_run("murmur-data")

    def sweep(self) -> Trained:
        output("sweep", *self.words, "--sites", "1", "--set", "train.lr=[0.01]")
        return stored_run("murmur-data")

    def tune(self) -> Trained:
        return Trained(self._trial("--sites", "1")["value"])

    def up(self) -> Trained:
        with socket.create_server(("127.0.0.1", 0)) as free:
            port = str(free.getsockname()[1])
        command = [sys.executable, "-m", "murmur", "up", *self.words, "--sites", "1", "--exit", "--port", port]
        done = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
        if done.returncode:
            raise Refused(" ".join(done.stderr.split()))
        return stored_run("murmur-up/coordinator")

    def code_alone(self) -> Trained:
        output("run", "start", *self.words, *self.real)
        return self._finished()

    def recipe(self) -> Trained:
        output("recipe", "new", "--task", self.name)
        output("run", "start", "recipe.toml", *self.flags, "--data", self.sites.data)
        return self._finished()

    def python(self) -> Trained:
        with Client(find_access(self.sites.data)) as client:
            client.start_run(parse_recipe(nested(self.named)))
        return self._finished()

    def form(self) -> Trained:
        link = httpx.URL(sign_in_link(self.sites.data))
        origin = find_access(self.sites.data).url
        fields = {key: value if isinstance(value, str) else toml.value(value) for key, value in self.named.items()}
        trusted = ssl.create_default_context(cafile=find_access(self.sites.data).ca)
        with httpx.Client(
            base_url=origin, verify=trusted, headers={"Origin": origin}, trust_env=False, timeout=60
        ) as browser:
            browser.post("/login", data=dict(link.params))
            page = browser.post("/runs/new", data=fields | {"action": "start"})
        assert page.headers["location"].startswith(f"/runs/{self.name}-")
        return self._finished()

    def clone(self) -> Trained:
        output("run", "start", *(word for word in self.words if "train.lr" not in word), *self.real)
        output("run", "clone", self.newest().id, "--set", "train.lr=0.01", *self.real)
        return self._finished()

    def real_tune(self) -> Trained:
        trial = self._trial("--federation", str(self.sites.data))
        return Trained(trial["value"], self.sites.told("run", "show", trial["run"])["run"]["recipe"])

    def offer(self) -> Trained:
        if not HAS_SANDBOX:
            pytest.skip("offered code needs bubblewrap")
        output("run", "start", "--offer", *self.words, "--data", self.sites.data)
        accept = ("client", "code", "accept", self.newest().recipe.task_sha256, "--dir", self.sites.folder / "north")
        self.sites.until(lambda: murmur(*accept).code == 0, "the offer at the site")
        return self._finished()

    def newest(self) -> RunView:
        return RunView.model_validate(self.sites.told("run", "list", "--limit", "1")[0])

    def _finished(self) -> Trained:
        output("run", "watch", self.newest().id, *self.real[1:])
        run = self.newest()
        return Trained(run.latest["loss"], run.recipe.model_dump(mode="json"))

    def _trial(self, *where: str) -> dict[str, Any]:
        search = ("--set", "train.lr=[0.01, 0.003]", "--metric", "loss", "--pruner", "none", "--json")
        trials = json.loads(output("tune", *self.words, *where, *search))["trials"]
        return next(trial for trial in trials if trial["params"] == {"train.lr": 0.01})


def output(*words: str | Path) -> str:
    done = murmur(*words)
    if done.code:
        raise Refused(" ".join(f"{done.out} {done.err}".split()))
    return done.out


def stored_run(data: str) -> Trained:
    with closing(Store(Settings.read(data=Path(data)).database_url, clock=time.time)) as store:
        [run] = store.runs.all()
    return Trained(run.latest["loss"], run.recipe.model_dump(mode="json"))


@contextmanager
def observed_steps() -> Iterator[list[tuple[str, float]]]:
    steps: list[tuple[str, float]] = []
    hook = register_optimizer_step_pre_hook(lambda it, *_: steps.append((type(it).__name__, it.param_groups[0]["lr"])))
    with hook, NamedTemporaryFile("r") as script_steps, pytest.MonkeyPatch.context() as patch:
        patch.setenv("OBSERVED_STEPS", script_steps.name)
        yield steps
        steps += [(name, float(rate)) for name, rate in map(str.split, script_steps)]


@cache
def rehearsal(given: Input) -> Trained:
    with observed_steps() as steps:
        trained = given.simulate()
    assert (*steps[0], len(steps)) == STEPS[given.name]
    return trained


def deciding(recipe: dict[str, Any]) -> tuple[Any, ...]:
    carriers = ("overrides", "flower", "first_passes")  # a new recipe has auto, which at one site is FedAvg
    train = {name: value for name, value in recipe["train"].items() if name not in carriers}
    return recipe["rounds"], recipe["metrics"], train


@pytest.fixture(scope="module")
def inputs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Input]]:
    folder = tmp_path_factory.mktemp("ways")
    code = tmp_path_factory.mktemp("code")
    (code / "own.py").write_text(TASK)
    (code / "train.py").write_text(SCRIPT)
    app = Path(__file__).parents[2] / "examples" / "flower"
    make_base(folder / "bases" / "bert", "bert")
    rows = site_options("texts", folder)["file"]
    test_rows = site_options("texts", folder, first=20)["file"]
    text_options = [f"file={rows}", f"test_file={test_rows}", f"bases={folder / 'bases'}"]
    text_model = {"rounds": 2, "task_options": {"base": "bert", "classes": CLASSES}}

    with begun(folder, "") as sites:
        given = [
            Input(sites, "task", f"{code}/own.py:Own", {"rounds": 2}),
            Input(sites, "script", f"{code}/train.py", {}),
            Input(sites, "flower", f"flower:{app}", {}, "--option=node_config={partition-id=0, num-partitions=1}"),
            Input(sites, "texts", "texts", text_model, *(f"--option={option}" for option in text_options)),
        ]
        tasks = [f"--task={each.name}={each.code}" for each in given if each.name != "flower"]
        flower = ("--flower", app, "--node-config", "partition-id=0", "--node-config", "num-partitions=1")
        home = sites.enroll("north", *tasks, *(f"--option=texts.{option}" for option in text_options))
        output("client", "task", "open", "open", "--data", rows, "--dir", home)
        sites.join("north", *flower, policy="require_secure = false\ncreate_models = true")
        sites.until(lambda: sites.told("coordinator", "clients")[0]["info"].get("apps"), "the site's first poll")
        yield {each.name: each for each in given}


@pytest.fixture(autouse=True)
def in_new_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


WAYS = ("compare", "sweep", "tune", "up", "code_alone", "recipe", "python", "form", "clone", "real_tune", "offer")


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("kind", STEPS)
def test_each_way_trains_like_the_simulation_or_says_why_not(inputs: dict[str, Input], kind: str, way: str):
    start = getattr(inputs[kind], way)
    if cause := REFUSALS.get((kind, way)):
        with pytest.raises(Refused, match=cause):
            start()
        return

    expected = rehearsal(inputs[kind])
    trained = start()
    assert trained.loss == pytest.approx(expected.loss, rel=1e-4)
    if trained.recipe:
        assert deciding(trained.recipe) == deciding(expected.recipe)
    if trained.recipe and kind in ("task", "texts"):
        assert (trained.recipe["train"]["optimizer"], trained.recipe["train"]["lr"]) == STEPS[kind][:2]


def test_a_script_has_its_own_settings_and_is_measured_by_a_clone(inputs: dict[str, Input]):
    script = inputs["script"]
    trained = script.code_alone()
    run = script.newest().id
    data = ("--data", script.sites.data)
    for text in (output("run", "show", run, *data), output("model", "card", run, *data)):
        assert "the script's own" in text and "SGD" not in text

    with pytest.raises(Refused, match="such data as `test`"):
        output("model", "export", run, "--onnx", "--out=m", "--task", script.code, *data)
    assert "local differential privacy" in murmur("run", "clone", run, "--set", "dp.mode=local", *data).err
    output("run", "clone", run, "--init", run, "--set", "rounds=0", *script.real)
    assert script.newest().latest["loss"] == pytest.approx(trained.loss)


def test_searches_vary_a_scripts_arguments(inputs: dict[str, Input]):
    script = (inputs["script"].code, "--sites", "1", "--json")
    with observed_steps() as steps:
        trials = json.loads(output("tune", *script, "--set", "args.lr=[0.1, 0.05]", "--pruner", "none"))["trials"]
        output("compare", *script, "fedavg", "--seeds", "1", "--", "--lr", "0.3")
    assert {rate for _, rate in steps} == {0.1, 0.05, 0.3}

    [swept] = json.loads(output("sweep", *script, "--set", "args.lr=[0.1]"))["trials"]
    assert [swept["final"]["loss"]] == [trial["value"] for trial in trials if trial["params"] == swept["params"]]
    tie = murmur("tune", *script[:-1], "--set", "args.typo=[1, 2]", "--dir=b")
    assert "args.typo gave the same result" in tie.err and "the best arguments" not in tie.out
