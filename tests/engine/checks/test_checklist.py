import warnings
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.data import Dataset

from murmur import simulate
from murmur.clients.checks import site_check
from murmur.clients.settings import TaskEntry
from murmur.engine.checks import checklist, loss_check
from murmur.engine.checks.checklist import Check
from murmur.engine.checks.task_trial import TaskTrial
from murmur.engine.compute.ranks import Ranks
from murmur.engine.compute.snapshot import SMALL
from murmur.engine.inspect.inspection import Inspection
from murmur.engine.model.files import initial_model
from murmur.engine.processes.task_runner import TaskRunner
from murmur.engine.session import Session
from murmur.engine.task.check_result import CheckResult, Report, red, yellow
from murmur.engine.task.job import Job
from murmur.engine.task.task import load_task
from murmur.engine.training.loop import run_job
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe import Recipe, parse_recipe
from murmur.simulation.federation import Federation
from tests.recipes import fedavg_recipe

from .. import warning_tasks
from ..warning_tasks import EvalNorm, Healthy, table

pytestmark = pytest.mark.slow


def recipe_with(**train: Any) -> Recipe:
    settings = {"name": "a", "task": "b", "rounds": 2, "metrics": ["loss", "accuracy"], "secure": {"on": False}}
    return fedavg_recipe(settings | {"train": {"batch_size": 8} | train})


def reference_of(name: str) -> str:
    return f"{warning_tasks.__name__}:{name}"


def logged(caplog: pytest.LogCaptureFixture) -> list[str]:
    """Return the warnings since the last call, without the names of simulated clients."""
    messages = [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]
    caplog.clear()
    return sorted(message.removeprefix("client-0: ") for message in messages)


def run_as_agent(reference: str, recipe: Recipe, folder: Path) -> None:
    model = folder / "model"
    initial_model(load_task(reference, {}), recipe.seed, model)
    runner = TaskRunner(Ranks.alone(), reference, {}, {})
    for number in (1, 2):
        settings = {"train": recipe.train, "metrics": recipe.metrics, "mu": 0.0, "seed": 0, "round": number}
        job = Job(id="j", run="r", client="a", kind="train", model=model, update=folder / "update", **settings)
        runner.run(job, report=None, stop=None)


def inspect(reference: str, recipe: Recipe, folder: Path) -> list[str]:
    request = {"reference": reference, "options": {}, "recipe": recipe.model_dump(mode="json", exclude_unset=True)}
    inspection = Inspection(request | {"model": folder / "checked", "limit": 99, "show": False, "world": 1})
    inspection.run()
    return sorted(str(finding) for finding in inspection.findings if finding.level != "green")


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "train", "phrase"),
    [
        ("Healthy", {"micro_batch": 4}, None),
        ("TargetFromCollate", {}, None),
        ("MixupWithoutEffect", {}, None),
        ("SeededNoise", {}, None),
        ("ConstantMetric", {}, None),
        ("RandomTargets", {}, "random test batches"),
        ("RandomTest", {}, "random test batches"),
        ("Healthy", {"batch_size": 64, "drop_last": True}, None),
        ("FrozenNorm", {}, None),
        ("EvalNorm", {}, "undoes that"),
        ("UnusedOptimizer", {"optimizer": "Adam"}, None),
        ("OutsideParameter", {}, "not in the model"),
        ("NoSum", {}, None),
    ],
)
def test_agent_simulation_and_check_report_the_same_once(name, train, phrase, tmp_path, caplog):
    reference = reference_of(name)
    recipe = recipe_with(**train)

    run_as_agent(reference, recipe, tmp_path)
    at_agent = logged(caplog)
    simulate([load_task(reference, {}) for _ in range(3)], recipe=recipe)
    in_simulation = logged(caplog)

    assert [phrase in warning for warning in at_agent] == ([True] if phrase else [])
    assert in_simulation == at_agent
    assert inspect(reference, recipe, tmp_path) == at_agent


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "train", "phrase"),
    [
        ("Overlap", {}, "examples in common"),
        ("UnusedWeights", {}, "has no parameter `split`"),
        ("UnusedOptimizer", {}, "the model has configure_optimizers"),
        ("NoSum", {"micro_batch": 4}, "not the sum of the losses of its parts"),
        ("MeanMetric", {}, "accuracy does not add up"),
        ("MeanOfBatches", {}, "accuracy does not add up"),
        ("AlmostAdditiveMetric", {}, "accuracy does not add up"),
    ],
)
def test_agent_simulation_and_check_refuse_the_same(name, train, phrase, tmp_path):
    reference = reference_of(name)
    recipe = recipe_with(**train)
    with pytest.raises(OperatorError, match=phrase):
        run_as_agent(reference, recipe, tmp_path)
    with pytest.raises(OperatorError, match=phrase):
        simulate([load_task(reference, {}) for _ in range(3)], recipe=recipe)
    assert phrase in inspect(reference, recipe, tmp_path)[0]


def test_the_task_can_take_the_optimizer_of_its_model(monkeypatch):
    task_class = warning_tasks.UnusedOptimizer
    monkeypatch.setattr(task_class, "optimizer", lambda self, model: model.configure_optimizers(), raising=False)
    assert "Adam" in simulate([task_class()], recipe=recipe_with()).optimizer


def test_a_metric_that_does_not_add_up_can_be_a_score():
    class Scored(Healthy):
        def scores(self, outputs: Tensor, targets: Tensor) -> dict[str, float]:
            return {"largest": float(targets.max())}

    assert simulate([Scored(), Scored()], rounds=1).final["largest"] == 1


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "how"),
    [
        ("RandomTest", {"backend": "sequential"}),
        ("RandomTest", {"backend": "auto"}),
        ("EvalNorm", {"backend": "processes", "workers": 2}),
        ("EvalNorm", {"baselines": True}),
    ],
)
def test_many_simulated_clients_get_one_warning(name, how, caplog):
    simulate([load_task(reference_of(name), {}) for _ in range(10)], recipe=recipe_with(), **how)
    assert len(logged(caplog)) == 1


@pytest.mark.release
def test_a_sites_check_also_shows_what_only_a_training_reveals():
    entry = TaskEntry(reference=f"{warning_tasks.__file__}:UnsavedStatistic")
    report = Report()
    site_check.check(site_check.SiteUnderCheck(entry=entry, recipe=recipe_with()), report)
    [error] = [finding for finding in report.findings if finding.level == "red"]
    assert "persistent=True" in error.said


@pytest.mark.release
def test_a_new_check_needs_a_function_and_a_line(tmp_path, caplog, monkeypatch):
    def check_bias(trial: TaskTrial) -> Iterator[CheckResult]:
        with torch.no_grad():
            trial.session.module[0].bias.add_(torch.rand(()))  # the list undoes this
        yield yellow("model", "it has a bias", "remove it")

    expected = simulate([Healthy() for _ in range(3)], recipe=recipe_with()).state_dict()
    line = Check("model", "the model has no bias", lambda trial: trial.trains, check_bias)
    monkeypatch.setattr(checklist, "CHECKS", (*checklist.CHECKS, line))

    trained = simulate([Healthy() for _ in range(3)], recipe=recipe_with()).state_dict()
    torch.testing.assert_close(trained, expected, rtol=0, atol=0)
    assert logged(caplog) == inspect(reference_of("Healthy"), recipe_with(), tmp_path) == ["it has a bias: remove it"]


def test_a_red_result_stops_the_job(tmp_path, monkeypatch):
    line = Check("model", "it is small", lambda _: True, lambda _: [red("model", "it is large", "shrink it")])
    monkeypatch.setattr(checklist, "CHECKS", (line,))
    with pytest.raises(OperatorError, match="it is large: shrink it"):
        run_as_agent(reference_of("Healthy"), recipe_with(), tmp_path)


def test_warnings_of_trial_passes_are_not_shown_but_those_of_real_ones_are(tmp_path):
    for batch_size, is_shown in ((8, False), (4, True)):
        with warnings.catch_warnings(record=True, action="always") as caught:
            run_as_agent(reference_of("WarnsOfSmallBatches"), recipe_with(batch_size=batch_size), tmp_path)
        assert bool(caught) == is_shown


@pytest.mark.release
def test_a_second_simulation_of_a_federation_warns_again(caplog):
    federation = Federation([EvalNorm() for _ in range(3)])
    for _ in range(2):
        simulate(federation, recipe=recipe_with())
        assert len(logged(caplog)) == 1


def reweighted(hardness: Tensor, output: Tensor, target: Tensor) -> tuple[Tensor, Tensor]:
    """Return the new running mean of each class's loss, and a loss that is weighted by it."""
    losses = F.cross_entropy(output, target, reduction="none")
    hardness = 0.9 * hardness + 0.1 * torch.zeros(2).index_add(0, target, losses.detach())
    return hardness, (losses * hardness.softmax(0)[target]).mean()


class Hardness:
    def __init__(self, has_test: bool) -> None:
        self.has_test = has_test
        self.hardness = torch.zeros(2)
        self.scores = torch.zeros(2)

    def model(self) -> nn.Module:
        return nn.Linear(4, 2)

    def data(self, split: str) -> Any:
        return table(32, seed=len(split)) if split == "train" or self.has_test else None

    def criterion(self, output: Tensor, target: Tensor) -> Tensor:
        self.hardness, loss = reweighted(self.hardness, output, target)
        return loss


class NamedLikeAMethod(Hardness):
    def criterion(self, output: Tensor, target: Tensor) -> Tensor:
        self.scores, loss = reweighted(self.scores, output, target)
        return loss


class NotNamed(Hardness):
    def criterion(self, output: Tensor, target: Tensor) -> Tensor:
        vars(self)["hardness"], loss = reweighted(vars(self)["hardness"], output, target)
        return loss


@pytest.mark.release
@pytest.mark.parametrize("clients", [3, 10])
@pytest.mark.parametrize("task", [NamedLikeAMethod, NotNamed])
def test_test_data_does_not_change_the_model_however_the_loss_reaches_its_state(task, clients, caplog):
    def trained(task_class: type[Hardness], has_test: bool) -> dict[str, Tensor]:
        return simulate([task_class(has_test) for _ in range(clients)], rounds=2, train={"lr": 0.5}).state_dict()

    expected = trained(Hardness, has_test=False)
    for has_test in (False, True):
        torch.testing.assert_close(trained(task, has_test), expected, rtol=0, atol=0)
    assert not logged(caplog)


class PreparesOnce(Healthy):
    """Scales its large table in place, when the first example is read."""

    def __init__(self) -> None:
        self.pixels = torch.full((32, 4, 1000), 255.0)
        self.is_scaled = False
        self.scale = 1.0

    def data(self, split: str) -> Any:
        return OnDemand(self)

    def criterion(self, output: Tensor, target: Tensor) -> Tensor:
        return self.scale * F.cross_entropy(output, target)


class OnDemand(Dataset):
    def __init__(self, task: PreparesOnce) -> None:
        self.task = task

    def __len__(self) -> int:
        return 32

    def __getitem__(self, row: int) -> Any:
        if not self.task.is_scaled:
            self.task.pixels /= 255
            self.task.is_scaled = True
        return self.task.pixels[row, :, 0], row % 2


class Meter(nn.Module):
    examples = 0


class Counts(Healthy):
    def __init__(self) -> None:
        self.meter = Meter()
        self.targets: list[int] = []

    def metrics(self, output: Tensor, target: Tensor) -> Any:
        self.meter.examples += len(target)
        self.targets.append(len(target))
        return super().metrics(output, target)


class WithPenalty(nn.Linear):
    def forward(self, inputs: Tensor) -> Any:
        logits = super().forward(inputs)
        return logits, logits.square().sum()


class ReportsPenalty(Healthy):
    def model(self) -> nn.Module:
        return WithPenalty(4, 2)

    def loss(self, output: Any, target: Tensor) -> Tensor:
        return F.cross_entropy(output[0], target, reduction="sum")

    def metrics(self, output: Any, target: Tensor) -> Any:
        return {"accuracy": (output[1], len(target))}


def run_once(task: Any, folder: Path) -> tuple[Session, Job]:
    initial_model(task, 0, folder / "model")
    settings = {"train": recipe_with().train, "metrics": ("loss", "accuracy"), "mu": 0.0, "seed": 0, "round": 1}
    session = Session()
    job = Job(id="j", client="a", kind="train", model=folder / "model", update=folder / "update", **settings)
    run_job(task, job, session=session)
    return session, job


def test_what_a_task_sets_up_when_examples_are_read_is_set_up_once(tmp_path):
    task = PreparesOnce()
    run_once(task, tmp_path)
    assert task.pixels.unique().tolist() == [1.0]


def test_a_task_that_keeps_what_it_measures_sees_only_the_real_evaluation(tmp_path):
    task = Counts()
    run_once(task, tmp_path)
    assert task.meter.examples == sum(task.targets) == 32


def test_a_sum_that_the_model_returns_is_a_correct_metric(tmp_path, caplog):
    run_once(ReportsPenalty(), tmp_path)
    assert not logged(caplog)


def test_checks_in_the_middle_of_a_step_keep_its_gradients(tmp_path):
    session, job = run_once(Healthy(), tmp_path)
    session.checked.done.clear()
    for parameter in session.module.parameters():
        parameter.grad = torch.ones_like(parameter)

    checklist.run_checks(session, job, trains=True, measured=session.data("test"))
    assert all(parameter.grad.unique().tolist() == [1.0] for parameter in session.module.parameters())


def test_a_check_asks_only_for_metrics_that_the_recipe_names(tmp_path, monkeypatch):
    monkeypatch.delattr(Healthy, "metrics")
    assert inspect(reference_of("Healthy"), parse_recipe({"name": "a", "task": "b"}), tmp_path) == []
    [warning] = inspect(reference_of("Healthy"), recipe_with(), tmp_path)
    assert "the task measures loss, but the recipe also has the metrics accuracy" in warning


def test_a_split_model_that_is_too_large_for_the_step_checks_is_noted(tmp_path, monkeypatch):
    session, job = run_once(Healthy(), tmp_path)
    monkeypatch.setattr(session.model, "placement", SimpleNamespace(size=SMALL + 1))

    checklist.run_checks(session, job, trains=True)
    [note] = session.findings.findings
    assert note.level == "green" and "not compared with a script's" in note.said


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize(("is_divided", "loss_checks"), [(True, 1), (False, 3)])
def test_shares_of_one_task_check_its_loss_once_and_each_its_data(
    is_divided: bool, loss_checks: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    subjects: list[str] = []

    def recording(subject: str) -> Check:
        return Check(subject, subject, lambda trial: trial.trains, lambda _: subjects.append(subject))

    monkeypatch.setattr(checklist, "CHECKS", (recording("loss"), recording("data")))
    federation = Federation([Healthy] * 3)
    federation.is_divided = is_divided
    simulate(federation, recipe_with(), backend="sequential")
    assert (subjects.count("loss"), subjects.count("data")) == (loss_checks, 3)


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize(("probe_bytes", "passes"), [(1, 1), (1 << 20, 4)])
def test_the_model_runs_only_until_the_loss_has_enough_outputs(
    probe_bytes: int, passes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    batch_sizes: list[int] = []

    def check_and_count(trial: TaskTrial) -> Iterator[CheckResult]:
        with trial.session.module.register_forward_hook(lambda _, __, output: batch_sizes.append(len(output))):
            yield from loss_check.check_loss(trial)

    monkeypatch.setattr(checklist, "CHECKS", (Check("loss", "adds up", lambda trial: trial.trains, check_and_count),))
    monkeypatch.setattr(loss_check, "PROBE_BYTES", probe_bytes)
    simulate([Healthy], recipe_with(batch_size=2), backend="sequential")
    assert batch_sizes == [2] * passes


@pytest.mark.parametrize(("is_built_in", "expected_runs"), [(True, 0), (False, 1)])
def test_a_simulation_looks_for_hidden_state_only_in_a_users_task(
    is_built_in: bool, expected_runs: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    trials: list[TaskTrial] = []
    check = Check("loss", checklist.STATE_IS_KNOWN, lambda trial: trial.trains, trials.append)
    monkeypatch.setattr(checklist, "CHECKS", (check,))
    monkeypatch.setattr(Healthy, "is_built_in", is_built_in, raising=False)
    simulate([Healthy], recipe_with(), backend="sequential")
    assert len(trials) == expected_runs
