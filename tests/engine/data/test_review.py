"""The review of a site's data finds its names, and warns about splits that disagree or overlap."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import ConcatDataset, Dataset, Subset, TensorDataset, random_split

from murmur import Contract
from murmur.engine.data.contract_check import check_contract
from murmur.engine.data.names import HOW_TO_ALIGN
from murmur.engine.data.review import review_data
from murmur.engine.data.sources import Sets
from murmur.engine.model.tensor_roles import shared_kinds
from murmur.engine.task_share import create_share
from murmur.protocol.errors import ContractViolated

INPUTS = torch.randn(200, 3, generator=torch.Generator().manual_seed(0))
LABELS = torch.arange(200) % 3


def table(rows=slice(None), labels=LABELS, **attributes):
    dataset = TensorDataset(INPUTS[rows], labels[rows])
    vars(dataset).update(attributes)
    return dataset


def reviewed(train, test=None, **contract):
    return review_data(SimpleNamespace(contract=Contract(**contract) if contract else None), train, test)


def problems(train, test=None, **contract):
    review = reviewed(train, test, **contract)
    return [warning.said for warning in review.warnings] + ([review.obstacle] if review.obstacle else [])


class Folder(Dataset):
    """Like an ImageFolder, whose examples can't be compared."""

    def __init__(self, name):
        self.samples = [(f"{name}/{number}.png", 0) for number in range(200)]

    def __len__(self):
        return 200

    def __getitem__(self, row):
        return object(), 0


@pytest.mark.parametrize(
    "dataset",
    [
        table(classes=["cat", "dog"], class_to_idx={"cat": 0, "dog": 1}, target_transform=None),
        table(classes=np.array(["cat", "dog"])),
        table(features={"label": SimpleNamespace(names=["cat", "dog"])}),
        Subset(Subset(table(classes=["cat", "dog"]), range(9)), range(3)),
        ConcatDataset([table(classes=["cat"]), table(classes=["cat", "dog"])]),
        Sets({"a": table(), "b": table(classes=["cat", "dog"])}),
    ],
)
def test_classes_are_found_in_common_data_sets(dataset):
    review = reviewed(dataset)
    assert (review.names, review.warnings) == ({"classes": ("cat", "dog")}, ())


@pytest.mark.parametrize(
    "dataset",
    [
        table(classes=3, columns=lambda: ["age"]),
        table(classes=np.unique(LABELS), columns={"age", "sex"}),
        table(classes=["cat", "dog", "cat"], columns="age"),
        table(classes=["cat", "dog"], class_to_idx={"cat": 1, "dog": 2}),
        table(classes=["cat", "dog"], target_transform=lambda label: label + 1),
        Sets({"a": table(classes=["cat"]), "b": table(classes=["dog"])}, adds_set_names=True),
    ],
)
def test_attributes_that_may_mean_something_else_are_not_names(dataset):
    assert not reviewed(dataset).names


def test_a_subset_can_name_classes_that_a_transform_has_renumbered():
    subset = Subset(table(classes=["dog"], target_transform=lambda label: label + 1), range(200))
    subset.classes = ["cat", "dog"]
    assert reviewed(subset).names == {"classes": ("cat", "dog")}


def test_a_share_of_the_data_keeps_its_names():
    task = create_share(lambda: SimpleNamespace(data=lambda split: table(columns=[*"xyz"])), "1/2")
    assert len(task.data("train")) == 100 and reviewed(task.data("train")).names == {"columns": tuple("xyz")}


@pytest.mark.parametrize(
    ("kind", "test_names", "differ"),
    [
        ("columns", "XYZ", False),
        ("columns", "xzy", True),
        ("classes", "yz", True),
        ("classes", "xy", False),
        ("classes", "uvw", False),  # other people, as in face recognition
    ],
)
def test_training_and_test_data_must_mean_the_same(kind, test_names, differ):
    found = problems(table(**{kind: [*"xyz"]}), table(**{kind: [*test_names]}))
    assert found == [f"the training and test data differ in their {kind}: {HOW_TO_ALIGN[kind]}"] * differ


def test_joined_data_sets_must_mean_the_same():
    joined = ConcatDataset([table(classes=[*"xyz"]), table(classes=[*"yz"])])
    assert reviewed(joined).obstacle.startswith("the parts of the training data differ in their classes")


def test_parts_with_translated_columns_only_get_a_warning():
    review = reviewed(table(columns=[*"xyz"]), table(columns=[*"xyq"]))
    assert len(review.warnings) == 1 and not review.obstacle


@pytest.mark.parametrize(("classes", "rule"), [("yz", "others"), ("wxyz", "others"), ("zyx", "in another order")])
def test_a_contract_refuses_other_classes_behind_a_subset(classes, rule):
    task = SimpleNamespace(contract=Contract(classes=tuple("xyz")))
    check_contract(task, "train", Subset(table(classes=[*"xy"]), range(9)))
    with pytest.raises(ContractViolated, match=f"the data's classes are {rule} than the contract's"):
        check_contract(task, "train", Subset(table(classes=[*classes]), range(9)))


def test_a_missing_label_warns_only_if_it_can_hide_renumbered_classes():
    (warning,) = reviewed(table(labels=LABELS % 2), labels=(0, 1, 2)).warnings
    assert "lacks the contract's highest label" in warning.said and "dataset.classes" in warning.todo
    assert not problems(table(labels=LABELS % 2, classes=[*"xyz"]), labels=(0, 1, 2))
    assert not problems(table(labels=LABELS % 2 * 2), labels=(0, 1, 2))
    assert not problems(table(), labels=(0, 1, 2))


@pytest.mark.parametrize(
    ("local", "kinds"),
    [
        ((), ("columns", "classes")),
        (("1.*",), ("columns", "classes")),
        (("0.*",), ("classes",)),
        (("2.*",), ("columns",)),
    ],
)
def test_a_local_first_or_last_layer_may_have_its_own_names(local, kinds):
    module = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 3))
    assert shared_kinds(SimpleNamespace(local=local), module) == kinds


def order(seed):
    return torch.randperm(200, generator=torch.Generator().manual_seed(seed))


def parts(dataset, seed):
    return random_split(dataset, [0.8, 0.2], generator=torch.Generator().manual_seed(seed))


@pytest.mark.parametrize(
    "split",
    [
        lambda seed: parts(table(), seed),
        lambda seed: parts(Folder("a"), seed),
        lambda seed: parts(Subset(Folder("a"), order(seed)), 0),
        lambda seed: [Sets({"a": part}) for part in parts(table(), seed)],
        lambda seed: (table(order(seed)[:160]), table(order(seed)[160:])),
    ],
)
def test_splits_that_were_drawn_with_different_seeds_overlap(split):
    obstacle = reviewed(split(1)[0], split(2)[1]).obstacle
    assert "examples in common" in obstacle and "fixed seed" in obstacle
    assert not problems(split(1)[0], split(1)[1])


def test_equal_splits_and_rows_that_are_equal_by_chance_are_no_overlap():
    assert not problems(table(), table(order(1)))
    assert not problems(Subset(table(), range(50)), Subset(table(), range(50)))
    assert not problems(Subset(Folder("train"), range(50)), Subset(Folder("test"), range(20)))

    answers = torch.randint(2, (400, 9), generator=torch.Generator().manual_seed(0))
    assert not problems(TensorDataset(answers[:200], LABELS), TensorDataset(answers[200:], LABELS))


def test_data_that_cannot_be_compared_is_not_refused():
    without_length = dict(enumerate(table())).get
    assert not problems(Subset(without_length, [0, 1]), Subset(without_length, [1, 2]))
