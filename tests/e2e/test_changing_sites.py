"""A week of four hospitals that share their totals. One is late, then away; a fifth joins; and one leaves."""

import json
import re
import runpy
import shlex
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from sklearn.metrics import roc_auc_score

from murmur import Client, load_model, tune
from murmur.client import find_access
from murmur.commands.run.first_model import first_model
from murmur.protocol.reasons import Why
from murmur.protocol.views import RunDetail

from ..command import Done, murmur
from .sites import Sites, begun

pytestmark = pytest.mark.slow

TASK = """
import torch
class Risk:
    criterion = torch.nn.BCEWithLogitsLoss()
    def __init__(self, seed=0): self.seed = int(seed)
    def model(self): return torch.nn.Linear(2, 1)
    def data(self, split):
        x = torch.randn(80, 3, generator=torch.Generator().manual_seed(2 * self.seed + (split == "test")))
        return torch.utils.data.TensorDataset(x[:, :2], (x.sum(1, keepdim=True) > 0).float())
"""
RECIPE = 'name = "risk"\ntask = "t"\nrounds = 1\nmetrics = ["loss"]\ntrain.lr = 0.5'


class Week:
    """The actions of an admin, by their commands. `stopped` has the reason of each one that a guard has stopped."""

    def __init__(self, sites: Sites, client: Client) -> None:
        self.sites = sites
        self.client = client
        self.task = sites.folder / "task.py"
        self.task.write_text(TASK)
        self.stopped: list[str] = []
        self.output = ""

    def add(self, name: str, answer: str = "yes") -> None:
        options = ("--task", f"t={self.task}:Risk", "--option", f"t.seed={ord(name)}", "--share-totals", answer)
        self.sites.enroll(name, *options)
        self.sites.join(name)

    def expect_present(self, names: str) -> None:
        def present() -> set[str]:
            return {
                site.id for site in self.client.clients() if site.state == "active" and site.online and not site.waits
            }

        self.sites.until(lambda: present() == {*names}, f"exactly {names}")

    def start(self, *options: str | Path) -> str:
        return self.run("start", self.sites.recipe, *options)

    def run(self, *words: str | Path) -> str:
        """Run a command of `murmur run` to its end, and return the run's id. If it is stopped, follow the remedy."""
        done = murmur("run", *words, "--data", self.sites.data)
        self.output = done.out + done.err
        if done.code:
            self.stopped.append(done.err)
            (command,) = re.findall(r"for example: murmur run (.*)", done.err)
            return self.run(*shlex.split(command))

        (run,) = re.findall(r"run (\S+) started", done.out)
        self.sites.until(lambda: self._has_settled(self.client.run(run, rounds=1)), f"the end of {run}")
        detail = self.client.run(run, rounds=1)
        if detail.run.over:
            assert detail.run.state == "finished", detail.run.reason
            return run

        assert detail.current
        self.stopped.append(detail.current.reason)
        (command,) = re.findall(r"to continue now: murmur run (.*)", self._murmur("run", "show", run))
        self.client.stop_run(run)
        return self.run(*shlex.split(command))

    def trained_by(self, run: str) -> str:
        return "".join(self.client.version(run).who)

    def evaluate(self, run: str, *options: str, at: str) -> dict[str, Any]:
        """Evaluate a run's model, and compare its AUC with that of the test data of these sites in one place."""
        evaluation = json.loads(self._murmur("model", "evaluate", run, *options, "--json"))
        assert evaluation["sites"] == [*at]

        tasks = [runpy.run_path(str(self.task))["Risk"](ord(name)) for name in at]
        inputs, labels = map(torch.cat, zip(*(task.data("test").tensors for task in tasks), strict=True))
        self.client.pull(evaluation["model"], file := self.sites.folder / "model.safetensors")
        auc = roc_auc_score(labels, load_model(tasks[0], file)(inputs).detach())
        assert evaluation["pooled"]["metrics"][0]["value"] == pytest.approx(auc, abs=5e-4)
        assert evaluation["pooled"]["outcomes"] == [(labels == 0).sum(), (labels == 1).sum()]
        assert [*evaluation["by_site"]] == [*at]
        return evaluation

    def _murmur(self, *words: str) -> str:
        done = murmur(*words, "--data", self.sites.data)
        assert done.code == 0, done.err
        self.output = done.out + done.err
        return done.out

    @staticmethod
    def _has_settled(detail: RunDetail) -> bool:
        return detail.run.over or bool(detail.current and detail.current.why.code is Why.EARLIER_CLIENTS_NEEDED)


@pytest.fixture
def week(tmp_path: Path) -> Iterator[Week]:
    with begun(tmp_path, RECIPE) as sites, Client(find_access(sites.data)) as client:
        yield Week(sites, client)


def test_no_action_is_stopped_when_sites_come_and_go(week: Week, caplog: pytest.LogCaptureFixture):
    with_task = ("--task", f"{week.task}:Risk")
    for name in "abc":
        week.add(name)
    week.expect_present("abc")
    of_three = week.start()
    week.evaluate(of_three, at="abc")
    assert "This is the task's first evaluation" in week.output

    week.add("d")  # it is late
    week.expect_present("abcd")
    of_four = week.start(*with_task, "--set", "rounds=2", "--set", "seed=7")
    week.evaluate(of_four, "--against", of_three, at="abcd")
    assert week.trained_by(week.run("clone", of_three)) == "abcd"

    week.sites.end("d")  # it is away
    week.expect_present("abc")
    without_d = week.start()
    week.evaluate(without_d, at="abc")
    clone = week.run("clone", of_four, "--set", "rounds=1")
    assert week.trained_by(clone) == "abc"
    week.start("--init", of_four)
    week.start("--init", f"{of_four}@1")
    with_fixed_seed = [week.start(*with_task, "--set", "seed=7") for _ in range(2)]
    assert len({week.client.version(f"{run}@0").sha256 for run in (of_four, *with_fixed_seed)}) == 1
    assert len({week.client.run(run).run.recipe.seed for run in with_fixed_seed} - {7}) == 1
    assert week.evaluate(of_four, at="abc")["left_out"].keys() == {"d"}
    week.client.resume_run(without_d, rounds=2)
    [*week.client.watch(without_d, timeout_s=120)]

    week.sites.start_agent("d")  # it is back
    week.expect_present("abcd")
    week.evaluate(clone, at="abc")
    assert week.trained_by(week.start("--init", of_four, "--set", "cohort.min=4")) == "abcd"

    week.add("e")  # it is new
    week.expect_present("abcde")
    of_five = week.start("--set", "rounds=2", "--set", "seed=8")
    week.evaluate(of_five, at="abcde")
    assert week.trained_by(week.run("clone", of_four)) == "abcde"

    week.client.revoke("d")  # it leaves
    week.sites.end("d")
    week.expect_present("abce")
    week.evaluate(week.start(), at="abce")
    week.run("clone", of_five, "--set", "rounds=1")
    week.start("--init", f"{of_five}@1")
    week.evaluate(of_five, at="abce")
    assert "d was left out: an admin has revoked it" in week.output
    assert week.trained_by(week.start("--set", "seed=8")) == "abce"

    def send_e_away(_trial: object) -> None:
        week.sites.end("e")

    search = tune(
        week.sites.recipe,
        space={"train.lr": [0.1, 0.2], "seed": 9},
        folder=week.sites.folder / "search",
        coordinator=week.client,
        first_model=lambda recipe: first_model(f"{week.task}:Risk", {}, recipe, None),
        on_trial=send_e_away,
    )
    assert (search.metric, [trial.state for trial in search.trials]) == ("loss", ["complete", "complete"])
    assert "trial 2 was measured at a, b, c, and the one before at a, b, c, e" in caplog.text
    assert ["".join(trial.sites) for trial in search.trials] == ["abce", "abc"]
    assert "To continue without waiting" not in caplog.text
    assert week.stopped == []


@pytest.mark.release
def test_a_site_changes_its_answer_and_the_others_follow(week: Week, caplog: pytest.LogCaptureFixture):
    def evaluate(run: str) -> Done:
        return murmur("model", "evaluate", run, "--data", week.sites.data)

    def answer(text: str) -> None:
        def is_recorded() -> bool:
            return week.client.audit()[0].details.get("answer") == text

        murmur("client", "totals", text, "--dir", week.sites.folder / "d")
        week.sites.until(is_recorded, "the answer")

    for name in "abcd":
        week.add(name, "no")
    week.expect_present("abcd")
    of_four = week.start()
    assert "Later ones can't leave out a, b, c, d" in evaluate(of_four).err
    of_three = week.start("--set", 'cohort.clients=["a", "b", "c"]')
    assert "ask d to agree with `murmur client totals coordinator`" in evaluate(of_three).err

    answer("coordinator")
    withheld = evaluate(of_three)
    assert "would reveal the totals of d" in withheld.out and "240" not in withheld.out
    (evaluation_run,) = re.findall(r"Started (\S+)\.", withheld.err)
    assert all(version.deleted for version in week.client.versions(evaluation_run))

    week.sites.end("d")
    week.expect_present("abc")
    waiting_run = week.client.start_evaluation(of_four)
    with pytest.raises(TimeoutError):
        week.client.evaluation(waiting_run, timeout_s=2)
    assert "waiting for d: " in caplog.text
    week.client.stop_run(waiting_run)

    week.client.revoke("d")
    (command,) = re.findall(r"`murmur run (.*)`", evaluate(of_four).err)
    assert "AUC" in evaluate(week.run(*shlex.split(command))).out


@pytest.mark.release
def test_an_evaluation_continues_without_a_site_that_hangs(week: Week):
    for name in "abcd":
        week.add(name)
    week.expect_present("abcd")
    run = week.start()

    week.sites.send_signal("d", signal.SIGSTOP)
    try:
        done = murmur("model", "evaluate", run, "--data", week.sites.data)
    finally:
        week.sites.send_signal("d", signal.SIGCONT)
    assert "d went offline" in done.err and "d was left out" in done.err and "AUC" in done.out
