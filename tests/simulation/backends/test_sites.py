"""A simulated site keeps what an agent keeps, and a shortcut is only taken if its trial gives the same updates."""

import itertools
import logging
from dataclasses import replace
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.data import TensorDataset

from murmur.protocol.errors import OperatorError
from murmur.simulation import from_arrays, simulate
from murmur.simulation.backends import in_memory, sequential, sites
from murmur.simulation.backends.batched import backend
from murmur.simulation.partitioning import iid

from .. import zoo
from ..zoo import CE, ZOO, Balancing, Case, Net

pytestmark = pytest.mark.slow

SHORTCUTS: dict[str, Any] = {"in memory": {"backend": "sequential"}, "turns": {"secure": "ideal"}, "together": {}}


@pytest.fixture(autouse=True)
def shortcuts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sequential, "FEW_JOBS", 0)
    monkeypatch.setattr(sequential, "FEW_CLIENTS", 0)


def trained(tasks: Any, rounds: int = zoo.ROUNDS, **how: Any) -> dict[str, Tensor]:
    how = {"strategy": {"name": "fedavg"}} | how
    return simulate(tasks, rounds=rounds, seed=0, train={"lr": zoo.LR, "epochs": zoo.EPOCHS}, **how).state_dict()


def assert_equals_script(case: Case, rounds: int = zoo.ROUNDS, **how: Any) -> None:
    actual = trained(zoo.sites(case), rounds, **how)
    torch.testing.assert_close(actual, zoo.fedavg(case, rounds)[0], rtol=1e-4, atol=1e-5)


def reasons(caplog: pytest.LogCaptureFixture) -> str:
    return "\n".join(getattr(record, "why", "") for record in caplog.records)


def counts_in_a_slot(_: Any) -> nn.Module:
    """Keeps its state where no snapshot finds it."""

    class Counter:
        __slots__ = ("steps",)

    def forward(net: Any, x: Tensor) -> Tensor:
        net.counter.steps += net.training and len(x) in zoo.SIZES and x.shape != (8, 4)
        return net.head(x * (1 + net.counter.steps / 4))

    net = Net(forward, counter=Counter())
    net.counter.steps = 0
    return net


@pytest.mark.release
@pytest.mark.parametrize("shortcut", ["in memory", "turns"])
def test_a_shortcut_whose_updates_differ_is_not_taken_and_the_log_says_why(
    shortcut: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    caplog.set_level(logging.INFO, "murmur")
    with_trial = trained(zoo.sites(Case(counts_in_a_slot)), **SHORTCUTS[shortcut])
    assert "in a trial with two clients, the update of 'head." in reasons(caplog)

    monkeypatch.setattr(sequential, "FEW_JOBS", 100)
    monkeypatch.setattr(sequential, "FEW_CLIENTS", 100)
    reference = trained(zoo.sites(Case(counts_in_a_slot)), **SHORTCUTS[shortcut])
    torch.testing.assert_close(with_trial, reference, rtol=0, atol=0)


@pytest.mark.release
def test_a_fault_in_the_second_round_of_training_together_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backend, "map_tensors", lambda *_: {})  # the model keeps the first version
    assert_equals_script(Case())
    assert "in a trial with two clients" in simulate(zoo.sites(Case()), rounds=1).unsuited
    with pytest.raises(OperatorError, match=r"in a trial with two clients.*\"auto\""):
        simulate(zoo.sites(Case()), rounds=1, backend="vectorized")


@pytest.mark.release
def test_training_that_amplifies_rounding_errors_still_passes_its_trial() -> None:
    case = Case(zoo.layers(zoo.linear, lambda: nn.LayerNorm(4), zoo.linear, nn.Tanh))
    train = {"optimizer": "Adam", "lr": 0.5, "epochs": 12, "batch_size": 2}
    assert simulate(zoo.sites(case), rounds=1, train=train).backend == "vectorized"


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("name", ["mlp", "max-norm constraint", "random numbers from numpy"])
def test_an_ordinary_task_is_trained_in_memory(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    rounds: list[int] = []
    run_job = sites.run_job
    monkeypatch.setattr(
        sites, "run_job", lambda task, job, **rest: rounds.append(job.round) or run_job(task, job, **rest)
    )
    trained(zoo.sites(ZOO[name]), rounds=3, backend="sequential")
    assert rounds == [1, 1, 2, 2]  # only those of the trial


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize(
    ("rows", "train", "steps"),
    [
        (40, {}, [4, 4, 4, 4]),
        (41, {}, [4, 4, 4, 4, 21]),
        (41, {"steps": 20}, [4, 4, 4, 4]),
        (40, {"epochs": 3}, [4, 4, 4, 4, 21]),
        (12, {}, [6, 6, 6, 6]),
    ],
)
def test_the_trial_of_a_long_round_is_short_and_reaches_an_epochs_end(
    rows: int, train: dict[str, int], steps: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    taken: list[int] = []
    run_job = sites.run_job

    def record(task: Any, job: Any, **arguments: Any) -> Any:
        result = run_job(task, job, **arguments)
        taken.append(result.steps)
        return result

    monkeypatch.setattr(sites, "run_job", record)
    simulate(long_clients(rows), rounds=1, backend="sequential", train={"batch_size": 2} | train)
    assert taken == steps


@pytest.mark.release
@pytest.mark.parametrize(("rows", "differs"), [(40, False), (41, True)])
def test_a_shortcut_that_differs_only_in_an_epochs_last_batch_is_not_taken(
    rows: int, differs: bool, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def without_a_batch_of_one(batches: Any, steps: int) -> Any:
        return (batch for number, batch in enumerate(itertools.islice(batches, steps)) if number != rows // 2)

    caplog.set_level(logging.INFO, "murmur")
    monkeypatch.setattr(in_memory, "islice", without_a_batch_of_one)
    simulate(long_clients(rows), rounds=1, backend="sequential", train={"batch_size": 2})
    assert ("in a trial with two clients, the update" in reasons(caplog)) == differs


def long_clients(rows: int) -> Any:
    x = torch.randn(3 * rows, 4, generator=torch.Generator().manual_seed(0))
    return from_arrays(x, (x[:, 0] > 0).long(), lambda: nn.Linear(4, 2), iid(3 * rows, 3))


def test_a_few_jobs_need_no_trial(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.undo()
    monkeypatch.setattr(sequential, "Trial", None)
    monkeypatch.setattr(in_memory.InMemoryTrainer, "sum_updates", None)
    assert_equals_script(Case(), backend="sequential")


@pytest.mark.release
def test_clients_whose_models_would_not_fit_into_memory_take_turns_with_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.undo()
    modules: list[nn.Module] = []
    run_job = sites.run_job

    def record(task: Any, job: Any, session: Any, **rest: Any) -> Any:
        modules.append(session.module)
        return run_job(task, job, session=session, **rest)

    monkeypatch.setattr(sites, "run_job", record)
    for memory_bytes, models in ((1000, 3), (100, 1)):
        monkeypatch.setattr(sequential, "installed_bytes", lambda size=memory_bytes: size)
        trained(zoo.sites(Case()), secure="ideal")
        assert len(set(modules[-3:])) == models


class Late(nn.Module):
    """Starts to remember something at one site only, which the trial does not use."""

    shift = 0.0

    def forward(self, x: Tensor) -> Tensor:
        if self.training and len(x) == zoo.SIZES[2]:
            self.shift += 0.3
        return x + self.shift


@pytest.mark.release
@pytest.mark.parametrize("shortcut", SHORTCUTS)
def test_state_that_the_trial_does_not_show_stays_with_its_site(shortcut: str) -> None:
    assert_equals_script(Case(zoo.layers(Late)), rounds=3, **SHORTCUTS[shortcut])


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("shortcut", SHORTCUTS)
def test_data_may_set_the_options_of_a_criterion_in_the_body_of_the_class(shortcut: str) -> None:
    def data(task: Any, split: str) -> Any:
        task.criterion.label_smoothing = (0.0, 0.0, 0.6)[task.number]
        return TensorDataset(task.x, task.y)

    assert_equals_script(Case(criterion=nn.CrossEntropyLoss(), members={"data": data}), **SHORTCUTS[shortcut])


@pytest.mark.release
@pytest.mark.parametrize("name", ["state in the task", "criterion with a plain tensor", "penalty on the task's model"])
def test_one_task_for_all_clients_gives_the_model_of_equal_tasks(name: str) -> None:
    one_for_all = [zoo.sites(ZOO[name])[1]] * 3
    equal_tasks = [zoo.sites(ZOO[name])[1] for _ in range(3)]
    torch.testing.assert_close(trained(one_for_all), trained(equal_tasks), rtol=0, atol=0)


@pytest.mark.release
@pytest.mark.parametrize("name", ["state in the task", "criterion with a plain tensor"])
def test_a_second_simulation_with_the_same_tasks_starts_like_the_first(name: str) -> None:
    tasks = zoo.sites(ZOO[name])
    torch.testing.assert_close(trained(tasks), trained(tasks), rtol=0, atol=0)


BALANCING = Balancing()


@pytest.mark.release
def test_each_site_has_its_own_state_of_a_global_criterion() -> None:
    case = Case(criterion=None, members={"criterion": lambda task, output, target: BALANCING(output, target)})
    expected = zoo.fedavg(ZOO["criterion with a plain tensor"])[0]
    torch.testing.assert_close(trained(zoo.sites(case)), expected, rtol=1e-4, atol=1e-5)


def test_lists_to_which_a_task_only_appends_keep_their_records() -> None:
    def criterion(task: Any, output: Tensor, target: Tensor) -> Tensor:
        task.losses.append(1)
        return CE(output, target).sqrt()

    def metrics(task: Any, output: Tensor, target: Tensor) -> Any:
        task.tested += len(target)
        return {"one": (1, 1)}

    tasks = zoo.sites(Case(criterion=None, members={"criterion": criterion, "metrics": metrics, "tested": 0}))
    for task in tasks:
        task.losses = []
    simulate(tasks, rounds=1, backend="sequential")
    assert all(task.losses for task in tasks)
    assert all(task.tested >= 2 * size for task, size in zip(tasks, zoo.SIZES, strict=True))


@pytest.mark.release
def test_a_criterion_follows_a_schedule_that_collate_advances() -> None:
    def collate(task: Any, items: list[Any]) -> Any:
        task.smoothing += 0.2
        return torch.utils.data.default_collate(items)

    def criterion(task: Any, output: Tensor, target: Tensor) -> Tensor:
        return F.cross_entropy(output, target, label_smoothing=task.smoothing)

    def schedule(task: Any, output: Tensor, target: Tensor) -> Tensor:
        task.smoothing += 0.2
        return criterion(task, output, target)

    case = Case(criterion=None, members={"collate": collate, "criterion": criterion, "smoothing": 0.0})
    expected = zoo.fedavg(Case(criterion=None, members={"criterion": schedule, "smoothing": 0.0}))[0]
    torch.testing.assert_close(trained(zoo.sites(case)), expected, rtol=1e-4, atol=1e-5)


class Augmented(torch.utils.data.Dataset[Any]):
    def __init__(self, task: Any, rows: int) -> None:
        self.x, self.y, self.generator = task.x[:rows], task.y[:rows], task.generator

    def __len__(self) -> int:
        return len(self.x)

    def __getitem__(self, row: int) -> Any:
        return self.x[row] + torch.randn(4, generator=self.generator), self.y[row]


@pytest.mark.release
def test_test_data_does_not_advance_a_generator_that_training_uses() -> None:
    def federation(test_rows: int) -> list[Any]:
        def data(task: Any, split: str) -> Any:
            return Augmented(task, len(task.x) if split == "train" else test_rows)

        tasks = zoo.sites(Case(members={"data": data}))
        for task in tasks:
            task.generator = torch.Generator().manual_seed(0)
        return tasks

    torch.testing.assert_close(trained(federation(2)), trained(federation(5)), rtol=0, atol=0)


@pytest.mark.release
@pytest.mark.parametrize("shortcut", SHORTCUTS)
def test_random_data_is_drawn_once_and_does_not_depend_on_the_test_data(shortcut: str) -> None:
    def federation(test_rows: int) -> list[Any]:
        def data(task: Any, split: str) -> Any:
            x = torch.randn(9 if split == "train" else test_rows, 4)
            return TensorDataset(x, (x[:, 0] > 0).long())

        return zoo.sites(Case(members={"data": data}))

    expected = trained(federation(5), backend="sequential")
    torch.testing.assert_close(trained(federation(2), **SHORTCUTS[shortcut]), expected, rtol=1e-4, atol=1e-5)


def test_a_mistake_at_the_last_of_a_few_sites_is_refused_as_its_agent_would(monkeypatch: pytest.MonkeyPatch) -> None:
    def data(task: Any, split: str) -> Any:
        return TensorDataset(task.x, task.x[:, 0] if task.number == 2 else task.x[:, :1])

    monkeypatch.undo()
    case = Case(
        lambda _: nn.Linear(4, 1), lambda output, target: (output - target).square().mean(), members={"data": data}
    )
    with pytest.raises(OperatorError, match="compares each output with every target"):
        trained(zoo.sites(case), backend="sequential")


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("trains", [True, False])
def test_a_parameter_outside_of_the_model_is_named_unless_it_is_a_constant(
    trains: bool, caplog: pytest.LogCaptureFixture
) -> None:
    scale = nn.Parameter(torch.ones(2), requires_grad=trains)
    assert_equals_script(Case(criterion=lambda output, target: CE(output * scale, target)))
    assert caplog.text.count("parameter of shape [2] that is not in the model") == trains


@pytest.mark.release
def test_a_skipped_check_is_noted(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "murmur")
    trained(zoo.sites(ZOO["collate that only takes real batches"]), rounds=1)
    assert "a trial with a few examples failed: AssertionError" in caplog.text


@pytest.mark.release
def test_clients_from_arrays_keep_their_state_in_worker_processes() -> None:
    x = torch.randn(60, 4, generator=torch.Generator().manual_seed(0))
    clients = from_arrays(x, (x[:, 0] > 0).long(), lambda: nn.Linear(4, 2), iid(60, 6), criterion=Balancing())
    torch.testing.assert_close(trained(clients, 4, backend="processes", workers=2), trained(clients, 4))


@pytest.mark.release
@pytest.mark.parametrize("name", ["gradient as output", "collate that only takes real batches"])
def test_metrics_are_found_for_a_task_that_needs_gradients_or_batches(name: str) -> None:
    members = ZOO[name].members | {"metrics": lambda task, output, target: {"ones": (target.sum(), len(target))}}
    history = simulate(zoo.sites(replace(ZOO[name], members=members)), rounds=1)
    assert history.final["ones"] == pytest.approx((2 + 3 + 4) / sum(zoo.SIZES))


SCHEDULE = {"calls": 0}
HISTORY: dict[str, list[int]] = {"rows": []}
calls = 0


def counts_in_a_dict(output: Tensor, target: Tensor) -> Tensor:
    SCHEDULE["calls"] += 1
    HISTORY["rows"].append(1)
    return F.cross_entropy(output, target, label_smoothing=SCHEDULE["calls"] / 10)


def counts_in_a_global(output: Tensor, target: Tensor) -> Tensor:
    global calls
    calls += 1
    HISTORY["rows"].append(1)
    return F.cross_entropy(output, target, label_smoothing=calls / 10)


@pytest.mark.release
@pytest.mark.parametrize("criterion", [counts_in_a_dict, counts_in_a_global])
def test_each_site_has_its_own_global_counter_and_a_global_record_stays(criterion: Any) -> None:
    HISTORY["rows"].clear()
    expected = zoo.fedavg(ZOO["criterion with a schedule"])[0]
    torch.testing.assert_close(trained(zoo.sites(Case(criterion=criterion))), expected, rtol=1e-4, atol=1e-5)
    assert HISTORY["rows"]


@pytest.mark.release
def test_a_counter_in_an_attribute_gives_the_scripts_model() -> None:
    assert_equals_script(ZOO["counter in an attribute"])


class Words(torch.utils.data.Dataset[Any]):
    """Numbers its words in the order in which it reads them, and loads them on first use."""

    def __init__(self, words: str, vocabulary: dict[str, int], loads: list[int]) -> None:
        self.text, self.vocabulary, self.words = words, vocabulary, None
        self.count_load = lambda: loads.append(1)

    def __len__(self) -> int:
        return len(self.text)

    def __getitem__(self, row: int) -> Any:
        if self.words is None:
            self.words = list(self.text)
            self.count_load()
        return torch.eye(4)[self.vocabulary.setdefault(self.words[row], len(self.vocabulary))], row % 2


def test_test_data_does_not_change_what_it_shares_with_the_training_data_which_is_loaded_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.undo()

    def train_with(test_words: str) -> dict[str, Tensor]:
        def data(task: Any, split: str) -> Any:
            return Words("abab", vocabulary, loads) if split == "train" else Words(test_words, vocabulary, [])

        vocabulary, loads = dict[str, int](), list[int]()
        state = trained(zoo.sites(Case(members={"data": data}))[:1], rounds=1, secure=False, backend="sequential")
        assert len(loads) == 1
        return state

    torch.testing.assert_close(train_with("cd"), train_with("ba"), rtol=0, atol=0)
