"""A task's data may be a DataLoader, and its examples may have more than an input and a target."""

from pathlib import Path
from textwrap import dedent
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import (
    DataLoader,
    IterableDataset,
    Sampler,
    SubsetRandomSampler,
    TensorDataset,
    WeightedRandomSampler,
    default_collate,
)

from murmur import simulate
from murmur.engine.compute.devices import CPU
from murmur.engine.loaded_task import LoadedTask
from murmur.engine.task_share import create_share
from murmur.protocol.errors import OperatorError

pytestmark = pytest.mark.slow

X = torch.randn(8, 4, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()
ROWS = TensorDataset(X, Y)


class Task:
    criterion = nn.CrossEntropyLoss()

    def __init__(self, examples: Any, network: Any = nn.Linear) -> None:
        self.examples_or_loader = examples
        self.network = network

    def model(self) -> nn.Module:
        torch.manual_seed(0)
        return self.network(4, 2)

    def data(self, split: str) -> Any:
        return self.examples_or_loader

    def metrics(self, output: Any, target: Any) -> Any:
        return {"accuracy": ((output.argmax(1) == target).sum(), len(target))}


def assert_takes_steps(task: Any, inputs: Any = X, target: Any = Y, steps: int = 1, **train: Any) -> None:
    """Compare a round with a plain loop that takes these steps on one batch."""
    model = Task(None).model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    for _ in range(steps):
        optimizer.zero_grad()
        Task.criterion(model(inputs), target).backward()
        optimizer.step()

    history = simulate([task], rounds=1, train={"lr": 0.5} | train)
    torch.testing.assert_close(history.state_dict(), model.state_dict())
    assert "accuracy" in history.final


def doubled(items: list[Any]) -> Any:
    inputs, target = default_collate(items)
    return 2 * inputs, target


class Rows(IterableDataset[Any]):
    def __iter__(self) -> Any:
        return zip(X, Y, strict=True)

    def __len__(self) -> int:
        return len(X)


def test_a_loaders_collate_and_sampler_are_used(caplog: Any) -> None:
    assert_takes_steps(Task(DataLoader(ROWS, 8, collate_fn=doubled)), 2 * X)
    assert_takes_steps(Task(DataLoader(Rows(), 8, collate_fn=doubled)), 2 * X)
    assert_takes_steps(Task(DataLoader(ROWS, 8, sampler=SubsetRandomSampler([1, 2, 5]))), X[[1, 2, 5]], Y[[1, 2, 5]])
    only_first = WeightedRandomSampler([1.0] + [0.0] * 7, 8)
    task = Task(DataLoader(ROWS, 8, sampler=only_first))
    task.data = lambda split: task.examples_or_loader if split == "train" else ROWS
    assert_takes_steps(task, X[:1], Y[:1])
    assert not caplog.messages


def test_a_loaders_batches_are_used_unless_the_recipe_has_its_own(caplog: Any) -> None:
    task = Task(DataLoader(TensorDataset(X[:1].repeat(8, 1), Y[:1].repeat(8)), 3, drop_last=True))
    assert_takes_steps(task, X[:1], Y[:1], steps=2)
    assert_takes_steps(task, X[:1], Y[:1], steps=1, batch_size=32, drop_last=False)
    assert not caplog.messages


def test_an_unknown_sampler_keeps_its_rows(caplog: Any) -> None:
    class Even(Sampler[int]):
        def __iter__(self) -> Any:
            return iter(range(0, 8, 2))

        def __len__(self) -> int:
            return 4

    assert_takes_steps(Task(DataLoader(ROWS, 8, sampler=Even())), X[::2], Y[::2])
    assert not caplog.messages


def test_weights_without_replacement_only_shuffle() -> None:
    assert_takes_steps(Task(DataLoader(ROWS, 8, sampler=WeightedRandomSampler([99.0] + [1.0] * 7, 8, False))))


class Undersampling(Sampler[int]):
    def __iter__(self) -> Any:
        return iter(torch.randperm(8)[:4].tolist())

    def __len__(self) -> int:
        return 4


class Doubling(DataLoader[Any]):
    def __iter__(self) -> Any:
        return ((2 * inputs, target) for inputs, target in super().__iter__())


@pytest.mark.parametrize(
    ("loader", "message"),
    [
        (DataLoader(ROWS, 8, sampler=Undersampling()), r"the Undersampling of .*sampling_weights\(split\)"),
        (DataLoader(ROWS, 8, sampler=[0, 0, 0, 1]), "does not draw the same examples once in each pass"),
        (Doubling(ROWS, 8), r"has its own __iter__.*collate\(items\)"),
    ],
)
def test_a_loader_that_would_train_on_other_batches_is_refused(loader: Any, message: str) -> None:
    with pytest.raises(OperatorError, match=message):
        simulate([Task(loader)], rounds=1)


def test_shares_divide_a_loaders_rows_and_keep_its_settings() -> None:
    loader = DataLoader(ROWS, 2, sampler=SubsetRandomSampler(range(6)), collate_fn=doubled)
    shares = [LoadedTask(create_share(lambda: Task(loader), f"{number}/2"), CPU) for number in (1, 2)]
    batches = [inputs for share in shares for inputs, _ in share.own_data("train")]
    assert [len(inputs) for inputs in batches] == [2, 1, 2, 1]
    torch.testing.assert_close(torch.cat(batches)[:, 0].sort().values, 2 * X[:6, 0].sort().values)
    assert LoadedTask(Task(loader), CPU).own_data("train") is loader
    streaming = DataLoader(Rows(), 2)
    assert LoadedTask(Task(streaming), CPU).own_data("train") is streaming


@pytest.mark.release
def test_the_pooled_baseline_uses_the_loaders_collate() -> None:
    tasks = [Task(DataLoader(ROWS, 16, collate_fn=doubled)) for _ in range(2)]
    baselines = simulate(tasks, rounds=2, train={"lr": 0.5}, baselines=True).baselines
    assert baselines is not None
    pooled = {name: estimate.value for name, estimate in baselines.overall.metrics["pooled"].items()}
    federated = {name: estimate.value for name, estimate in baselines.overall.metrics["federated"].items()}
    assert pooled == pytest.approx(federated, abs=1e-5)  # all have the same whole batch


def test_collate_fn_is_a_name_for_collate() -> None:
    assert_takes_steps(type("Doubling", (Task,), {"collate_fn": doubled})(ROWS), 2 * X)


class TakesDict(nn.Linear):
    def forward(self, input: Any) -> Any:
        return super().forward(input["image"])


class TakesTwo(nn.Linear):
    def forward(self, image: Any, shift: Any) -> Any:
        return super().forward(image + shift)


@pytest.mark.release
def test_further_texts_and_keys_are_left_out(caplog: Any) -> None:
    assert_takes_steps(Task([(x, y, Path("a.png")) for x, y in ROWS]))
    dicts = [{"image": x, "label": y, "path": "a.png", "number": 3} for x, y in ROWS]
    assert_takes_steps(Task(dicts))
    assert_takes_steps(Task(DataLoader(dicts, 8)))
    assert_takes_steps(Task(dicts, TakesDict))
    assert_takes_steps(Task([example | {"shift": torch.ones(4)} for example in dicts], TakesTwo), X + 1)
    assert not caplog.messages


@pytest.mark.parametrize(
    ("examples", "network", "inputs"),
    [
        (TensorDataset(X, X, Y), TakesTwo, 2 * X),
        ([{"image": x, "path": "a.png", "diagnosis": y} for x, y in ROWS], nn.Linear, X),
        ([{"image": x, "box": torch.ones(3), "label": y} for x, y in ROWS], nn.Linear, X),
    ],
)
def test_the_collate_of_the_message_can_be_pasted(examples: Any, network: Any, inputs: Any) -> None:
    with pytest.raises(OperatorError, match="Add this to the task") as error:
        simulate([Task(examples, network)], rounds=1)
    members: dict[str, Any] = {}
    exec(dedent(error.value.detail.partition("\n\n")[2]), members)
    assert_takes_steps(type("Pasted", (Task,), {"collate": members["collate"]})(examples, network), inputs)


def test_the_collate_to_paste_keeps_the_padding_of_the_loaders_own():
    def pad(items):
        sequences = [sequence for sequence, _ in items]
        lengths = torch.tensor([len(sequence) for sequence in sequences])
        return torch.nn.utils.rnn.pad_sequence(sequences, True), torch.tensor([label for _, label in items]), lengths

    def first_batch(task):
        loaded = LoadedTask(task, CPU)
        return next(loaded.batches(loaded.data("train"), iter([torch.arange(2)])))

    task = Task(DataLoader([(torch.ones(1), 0), (torch.ones(2), 1)], 2, collate_fn=pad))
    with pytest.raises(OperatorError, match="the task's pad returns a tuple of 3") as refusal:
        first_batch(task)
    names = {"pad": pad, "Task": Task}
    exec("class Pasted(Task):\n" + refusal.value.detail.partition("\n\n")[2], names)
    (padded, lengths), labels = first_batch(names["Pasted"](task.data("train")))
    assert (padded.tolist(), lengths.tolist(), labels.tolist()) == ([[1, 0], [1, 1]], [1, 2], [0, 1])


def test_a_custom_loop_gets_its_loader():
    batch_sizes = []
    task = SimpleNamespace(
        model=lambda: torch.nn.Linear(1, 1),
        data=lambda split: DataLoader(range(5), 2) if split == "train" else None,
        train=lambda context: batch_sizes.extend(map(len, context.data)),
    )
    simulate({"a": task}, rounds=1)
    assert batch_sizes == [2, 2, 1]
