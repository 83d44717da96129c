"""Reviews, trials and changes of the backend leave a task as an agent would have it."""

from dataclasses import replace
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.utils.data import IterableDataset, TensorDataset, default_collate

from murmur.engine.inspect import extra_calls
from murmur.protocol.errors import OperatorError
from murmur.simulation import CentralTest, from_arrays, simulate
from murmur.simulation.backends import sequential
from murmur.simulation.partitioning import iid

from . import zoo
from .zoo import CE, ZOO, Case, Net

pytestmark = pytest.mark.slow

WAYS: dict[str, Any] = {"auto": {}, "sequential": {"backend": "sequential"}, "masked": {"secure": "ideal"}}
TRAIN = {"lr": zoo.LR, "epochs": zoo.EPOCHS}


@pytest.fixture(autouse=True)
def shortcuts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sequential, "FEW_JOBS", 0)
    monkeypatch.setattr(sequential, "FEW_CLIENTS", 0)


def assert_equals_script(case: Case, rounds: int = zoo.ROUNDS, script: Case | None = None, **how: Any) -> None:
    how["strategy"] = {"name": "fedavg"}
    actual = simulate(zoo.sites(case), rounds=rounds, train=TRAIN | case.train, **how).state_dict()
    expected = zoo.fedavg(script or case, rounds)[0]
    torch.testing.assert_close(actual, {name: expected[name] for name in actual}, rtol=1e-4, atol=1e-5)


def scales_in_place(task: Any, split: str) -> Any:
    if split == "train":
        task.x /= 4
        return TensorDataset(task.x, task.y)
    return None


@pytest.mark.release
@pytest.mark.parametrize("way", WAYS)
def test_data_that_changes_the_task_takes_effect_once(way: str) -> None:
    assert_equals_script(Case(members={"data": scales_in_place}), **WAYS[way])


@pytest.mark.release
def test_a_large_array_that_data_changes_gets_a_warning_and_a_single_change_is_right(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def scales_once(task: Any, split: str) -> Any:
        if not task.scaled:
            task.x /= 4
            task.scaled = True
        return TensorDataset(task.x, task.y)

    monkeypatch.setattr(extra_calls, "MAX_COPIED_VALUES", 20)
    assert_equals_script(Case(members={"data": scales_once, "scaled": False}), backend="sequential")
    assert "changes a large array" in caplog.text


@pytest.mark.release
def test_an_optimizer_that_a_task_keeps_still_has_the_sites_own_model() -> None:
    def train(task: Any, context: Any) -> None:
        if context.round >= 3:  # after the trial
            task.optimizer = task.optimizer or torch.optim.SGD(context.model.parameters(), zoo.LR)
        optimizer = task.optimizer or torch.optim.SGD(context.model.parameters(), zoo.LR)
        for _ in range(zoo.EPOCHS):
            optimizer.zero_grad()
            CE(context.model(task.x), task.y).backward()
            optimizer.step()

    script = ZOO["attribute of the site"]
    assert_equals_script(replace(script, members={"train": train, "optimizer": None}), rounds=4, script=script)


@pytest.mark.release
def test_local_parts_of_one_module_for_all_tasks_start_as_model_made_them() -> None:
    def trained(model: Any) -> dict[str, Tensor]:
        return simulate(zoo.sites(Case(model, members={"local": ("2.*",)})), rounds=2, train=TRAIN).state_dict()

    new_module = zoo.layers(zoo.linear)
    one_module = zoo.sites(Case(new_module))[0].model()
    torch.testing.assert_close(trained(lambda _: one_module), trained(new_module))


@pytest.mark.release
def test_checks_do_not_advance_a_streams_own_counter() -> None:
    class Shifted(IterableDataset[Any]):
        def __init__(self, task: Any) -> None:
            self.x, self.y, self.readings = task.x, task.y, 0

        def __len__(self) -> int:
            return len(self.x)

        def __iter__(self) -> Any:
            self.readings += 1
            return zip(self.x + self.readings - 1, self.y, strict=True)

    case = Case(members={"data": lambda task, split: Shifted(task) if split == "train" else None})
    actual = simulate(zoo.sites(case), rounds=1).state_dict()
    torch.testing.assert_close(actual, simulate(zoo.sites(Case()), rounds=1).state_dict())


def test_the_central_test_measures_each_client_with_its_own_model() -> None:
    tasks = zoo.sites(ZOO["buffer of the site"])
    history = simulate(tasks, rounds=1, test=CentralTest(clients=2))
    held_out = [task for task in tasks if f"client-{task.number}" not in history.rounds[0].cohort]
    losses = []
    for task in held_out:
        model = task.model()
        model.load_state_dict(history.state_dict())
        losses.append(len(task.x) * CE(model(task.x), task.y).item())
    assert history.tests[1]["loss"] == pytest.approx(sum(losses) / sum(len(task.x) for task in held_out))


def test_the_central_test_says_that_it_cannot_measure_local_parts() -> None:
    with pytest.raises(OperatorError, match="stay at each site"):
        simulate(zoo.sites(Case(members={"local": ("bias",)})), rounds=1, test=CentralTest(clients=1))


def mixup(items: list[Any]) -> Any:
    x, y = default_collate(items)
    return x.lerp(x.roll(1, 0), torch.rand(())), y


def stacked_views(items: list[Any]) -> Any:
    x, y = default_collate(items)
    return torch.cat([x, x + torch.randn(4)]), torch.cat([y, y])


def separate_views(items: list[Any]) -> Any:
    x, y = default_collate(items)
    return (x, x + torch.randn(4)), y


def agreement(output: Any, target: Tensor) -> Tensor:
    first, second = output.chunk(2) if isinstance(output, Tensor) else output
    return (first - second).square().mean()


TWO_VIEWS = Case(lambda _: Net(lambda net, views: [net.head(view) for view in views]), agreement)


def with_collate(case: Case, collate: Any) -> Any:
    def data(task: Any, split: str) -> Any:
        return TensorDataset(task.x, task.y) if split == "train" else None

    return zoo.sites(replace(case, members={"collate": staticmethod(collate), "data": data}))


@pytest.mark.release
@pytest.mark.parametrize(
    ("case", "collate", "micro_batch"),
    [
        (Case(), mixup, 2),
        (Case(criterion=lambda output, _: output.std()), stacked_views, 2),  # the order of rows doesn't matter
        (Case(criterion=agreement), stacked_views, 0),
        (TWO_VIEWS, separate_views, 2),
    ],
)
def test_a_random_collate_trains_without_a_warning(
    case: Case, collate: Any, micro_batch: int, caplog: pytest.LogCaptureFixture
) -> None:
    simulate(with_collate(case, collate), rounds=1, train={"micro_batch": micro_batch})
    assert not caplog.messages


def test_randomly_stacked_views_are_refused_in_micro_batches() -> None:
    with pytest.raises(OperatorError, match=r"adds rows at random.*each view as a tensor.*micro_batch = 0"):
        simulate(with_collate(Case(criterion=agreement), stacked_views), rounds=1, train={"micro_batch": 2})


def test_stacked_views_of_randomly_transformed_examples_are_refused_in_micro_batches() -> None:
    class Transformed(TensorDataset):
        def __getitem__(self, index: Any) -> Any:
            x, y = super().__getitem__(index)
            return x + torch.randn(4), y

    case = Case(criterion=agreement, data=Transformed, members={"collate": staticmethod(zoo.twice)})
    with pytest.raises(OperatorError, match="other gradients in parts"):
        simulate(zoo.sites(case), rounds=1, train={"micro_batch": 2})


@pytest.mark.release
def test_baselines_are_measured_on_the_random_test_data_of_the_run() -> None:
    def data(task: Any, split: str) -> Any:
        x = torch.randn(40, 4)
        return TensorDataset(x, (x[:, 0] > 0).long())

    def metrics(task: Any, output: Tensor, target: Tensor) -> Any:
        seen.add(tuple(target.tolist()))
        return {"one": (1, 1)}

    def predictions(task: Any, output: Tensor, target: Tensor) -> Any:
        compared.add(tuple(target.tolist()))
        return "classes", output, target

    seen, compared = set[Any](), set[Any]()
    members = {"data": data, "metrics": metrics, "predictions": predictions}
    simulate(zoo.sites(Case(members=members)), rounds=1, train={"batch_size": 40}, baselines=True)
    assert len(compared) == 3
    assert compared <= seen


def test_counting_a_clients_examples_copies_no_shared_data(monkeypatch: pytest.MonkeyPatch) -> None:
    federation = from_arrays(torch.randn(40, 4), torch.arange(40) % 2, torch.nn.Linear(4, 2), by=iid(40, 4), test=0.2)
    tasks = {client: federation.task(client) for client in federation.ids}
    monkeypatch.setattr(extra_calls, "Snapshot", lambda parts: pytest.fail("the state was saved"))
    assert [extra_calls.count_training_examples(*item) for item in tasks.items()] == [8] * 4
