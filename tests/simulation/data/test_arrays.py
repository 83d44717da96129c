"""`from_arrays`: division of the rows, no copies, and default loss and metrics."""

from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe import Recipe
from murmur.simulation import from_arrays, simulate
from murmur.simulation.partitioning import by_group, iid
from murmur.simulation.search.array_test import ArrayTest

X = np.arange(24.0).reshape(12, 2)  # float64, like NumPy's default
Y = (np.arange(12) % 2).astype(np.uint8)


def model() -> nn.Module:
    return nn.Linear(2, 2)


def held(task: Any, split: str = "train") -> list[list[float]]:
    return torch.stack([x for x, _ in task.data(split)]).tolist()


def test_each_client_has_the_rows_of_its_part_and_keeps_a_share_for_tests() -> None:
    partition = iid(12, 3)
    clients = from_arrays(X, Y, model, partition, test=0.25)
    assert clients.ids == ("client-0", "client-1", "client-2")
    for name, rows in zip(clients.ids, partition.parts, strict=True):
        train, test = (held(clients.task(name), split) for split in ("train", "test"))
        assert (len(train), len(test)) == (3, 1) and sorted(train + test) == X[rows].tolist()


def test_rows_are_in_memory_once_and_groups_name_the_clients() -> None:
    clients = from_arrays(torch.from_numpy(X), torch.from_numpy(Y).long(), model, by_group(["A 1", "b"] * 6))
    assert clients.ids == ("a-1", "b")
    found: list[Any] = [clients.task(name).data("train") for name in clients.ids]
    assert found[0].dataset is found[1].dataset and found[0][1][0].tolist() == X[2].tolist()
    assert found[0][0][0].dtype == torch.float64  # tensors are not converted
    assert clients.task("b").data("test") is None


def test_bytes_are_images_but_classes_where_they_are_targets() -> None:
    clients = from_arrays(np.full((4, 2), 255, np.uint8), np.array([3, 0, 1, 2], np.uint8), model, iid(4, 1))
    data: Any = clients.task("client-0").data("train")
    assert data[0][0].tolist() == [1, 1] and data[0][1].tolist() == 3 and data[0][1].dtype == torch.int64


def test_a_simulation_learns_from_them() -> None:
    generator = np.random.default_rng(0)
    x = generator.normal(size=(400, 2))
    clients = from_arrays(x, (x[:, 0] > x[:, 1]).astype(int), model, iid(400, 8), test=0.2)
    history = simulate(clients, rounds=5, cohort=4, train={"lr": 1.0, "batch_size": 8})
    assert history.backend == "vectorized" and history.final["accuracy"] > 0.9


def test_a_module_is_a_model_too_and_stays_as_it_is() -> None:
    module = model()
    before = {name: t.clone() for name, t in module.state_dict().items()}
    clients = from_arrays(X, Y, module, iid(12, 3))
    history = simulate(clients, rounds=2)
    one, other = clients.task("client-0").model(), clients.task("client-1").model()
    assert one is not other and one is not module
    for name, tensor in module.state_dict().items():
        assert torch.equal(tensor, before[name]) and torch.equal(tensor, one.state_dict()[name])
        assert not torch.equal(tensor, history.state_dict()[name])


@pytest.mark.parametrize(
    "targets", [Y[:, None], Y.astype(float), Y.astype(float)[:, None], torch.from_numpy(Y)[:, None], Y.astype(bool)]
)
def test_classes_are_taken_in_every_form(targets: Any) -> None:
    data: Any = from_arrays(X, targets, model, iid(12, 1)).task("client-0").data("train")
    found = torch.stack([y for _, y in data])
    assert found.dtype == torch.int64 and found.tolist() == Y.tolist()


def test_probabilities_and_targets_of_another_loss_stay_as_they_are() -> None:
    def squared(output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
        return ((output - target) ** 2).sum()

    for loss, targets in ((None, np.full((12, 2), 0.5)), (squared, Y[:, None].astype(float))):
        data: Any = from_arrays(X, targets, model, iid(12, 1), loss=loss).task("client-0").data("train")
        assert data[0][1].dtype == torch.float32 and data[0][1].shape == targets[0].shape


@pytest.mark.slow
def test_all_metrics_of_a_task_are_reported(caplog: pytest.LogCaptureFixture) -> None:
    def measured(output: torch.Tensor, target: torch.Tensor) -> dict[str, Any]:
        return {"first": ((target == 0).sum(), len(target)), "F1": (1, 1)}

    clients = from_arrays(
        X, Y, model, iid(12, 3), metrics=measured, loss=nn.CrossEntropyLoss(reduction="sum"), test=0.5
    )
    assert simulate(clients, rounds=1).final.keys() == {"loss", "first"}
    assert "the metric 'F1' is not reported" in caplog.text
    named = Recipe(name="a", task="a", metrics=("loss",))
    assert simulate(clients, named, rounds=1).final.keys() == {"loss"}
    assert "measures more" not in caplog.text
    assert simulate(clients, Recipe(name="a", task="a"), rounds=1).final.keys() == {"loss", "first"}


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ({"targets": np.where(Y == 1, np.nan, 0.0)}, "6 of 12 targets are missing, the first at index 1"),
        ({"targets": Y + 0.5}, "not classes, which cross entropy needs: give a loss"),
        ({"targets": np.array(["a", 0.5] * 6, object)}, r"not numbers: number the classes .*return_inverse"),
        ({"targets": ["a", np.nan, ""] * 4}, "8 of 12 targets are missing, the first at index 1"),
        ({"targets": Y[:5]}, "12 inputs and 5 targets"),
        ({"by": iid(13, 2)}, "has a row 12, but the last row is 11"),
        ({"by": ["a", "b"] * 6}, r"by is not a Partition: .* by_group\(sites\)"),
        ({"test": 1.0}, "test = 1: a share"),
    ],
)
def test_what_does_not_fit_is_refused(given: dict[str, Any], said: str) -> None:
    settings: dict[str, Any] = {"inputs": X, "targets": Y, "model": model, "by": iid(12, 2)}
    with pytest.raises(OperatorError, match=said):
        from_arrays(**settings | given)


def test_a_model_with_one_output_gets_advice_instead_of_only_an_index() -> None:
    clients = from_arrays(torch.ones(12, 2), torch.arange(12) % 2, nn.Linear(2, 1), by=iid(12, 2))
    with pytest.raises(IndexError, match="BCEWithLogitsLoss"):
        simulate(clients, rounds=1)


def test_pixels_are_classes_and_ignored_ones_do_not_lower_the_accuracy() -> None:
    images = torch.randn(12, 2, 4, 4, generator=torch.Generator().manual_seed(0))
    pixels, same = images.argmax(1), nn.Conv2d(2, 2, 1, bias=False)
    pixels[:, 0] = -100
    nn.init.dirac_(same.weight)
    assert simulate(from_arrays(images, pixels, same, by=iid(12, 2), test=0.5), rounds=0).final["accuracy"] == 1


def of_tokens(output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
    return nn.functional.cross_entropy(output.flatten(0, -2), target.flatten())


def of_one_score(output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
    return nn.functional.binary_cross_entropy_with_logits(output.flatten(), target.flatten().float())


CLASSES = torch.arange(48).reshape(12, 4) * 5 % 7 % 3
SCORES = nn.functional.one_hot(CLASSES).float()  # always right
IGNORED = torch.arange(12) % 4 == 1


@pytest.mark.parametrize(
    ("scores", "targets", "criterion", "accuracy"),
    [
        pytest.param(SCORES, CLASSES, of_tokens, 1, id="tokens"),
        pytest.param(SCORES[:, 0], CLASSES[:, :1], of_tokens, 1, id="a column of labels"),
        pytest.param(SCORES[:, 0], CLASSES[:, 0].masked_fill(IGNORED, -100), None, 1, id="ignored rows"),
        pytest.param(SCORES[:, 0], CLASSES[:, 0] * ~IGNORED, nn.CrossEntropyLoss(ignore_index=0), 1, id="padding"),
        pytest.param(SCORES[:, :3].mT, CLASSES[:, :3], nn.CrossEntropyLoss(), 1, id="classes first"),
        pytest.param(SCORES[:, :3], CLASSES[:, :3], of_tokens, None, id="as many tokens as classes"),
        pytest.param(SCORES[:, 0, :1] - 0.5, (CLASSES[:, 0] == 0).long(), of_one_score, None, id="one score"),
    ],
)
def test_the_default_accuracy_is_right_or_absent(scores: Any, targets: Any, criterion: Any, accuracy: Any) -> None:
    clients = from_arrays(scores, targets, nn.PReLU(init=1), by=iid(12, 2), criterion=criterion, test=0.8)
    assert simulate(clients, rounds=0).final.get("accuracy") == accuracy


@pytest.mark.parametrize(
    ("names", "numbers"),
    [(["virginica", "setosa", "versicolor"], [2, 0, 1]), (["10", "2", "0"], [10, 2, 0])],
)
@pytest.mark.parametrize("dtype", [str, object])
def test_names_of_classes_are_numbered(names: list[str], numbers: list[int], dtype: type) -> None:
    clients = from_arrays(np.zeros((3, 1)), np.array(names, dtype), torch.nn.Linear(1, 11), by=iid(3, 1))
    assert [int(target) for _, target in clients.task("client-0").data("train")] == numbers


def test_a_separate_test_needs_numbers_because_it_could_lack_a_class() -> None:
    with pytest.raises(OperatorError, match="the test's targets are not numbers"):
        ArrayTest.of((np.zeros((2, 1)), np.array(["a", "b"])))
