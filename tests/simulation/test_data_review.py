"""A simulation names the clients whose data means something else, before round 1 and with every backend."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset, random_split

from murmur import Contract, simulate
from murmur.protocol.errors import ContractViolated, OperatorError
from murmur.simulation.data_review import review_clients
from murmur.simulation.federation import Federation

COLUMNS = ["age", "bp", "sex"]


class Table:
    """A file with the columns in `header`, of which the task reads `selected`."""

    criterion = nn.CrossEntropyLoss()

    def __init__(self, header=COLUMNS, selected=None, classes=2, contract=None):
        self.header, self.selected, self.classes, self.contract = header, selected or header, classes, contract

    def model(self):
        return nn.Linear(3, 3)

    def rows(self):
        values = torch.arange(60.0).reshape(20, 3).sin()
        return TensorDataset(values[:, [*map(COLUMNS.index, self.selected)]], torch.arange(20) % self.classes)

    def data(self, split):
        dataset = self.rows()
        dataset.columns = self.selected
        return dataset


class Nameless(Table):
    def data(self, split):
        return self.rows()


@pytest.mark.matrix(at_most=1)
@pytest.mark.slow
@pytest.mark.parametrize("backend", ["sequential", "vectorized", "processes"])
def test_a_client_with_another_order_stops_the_run_before_round_1(backend):
    clients = {"a": Table(["bp", "age", "sex"]), "b": Table(), "c": Table}
    with pytest.raises(
        OperatorError, match=r"at a are in another order than at b, c \(number 0 is 'bp' at a and 'age'"
    ):
        simulate(clients, rounds=2, cohort=1, backend=backend, on_round=pytest.fail)


@pytest.mark.slow
def test_selecting_the_columns_by_name_gives_the_model_of_equal_files(caplog):
    models = [
        simulate([Table(header, selected=COLUMNS), Table()], rounds=1, backend="sequential").state_dict()
        for header in (["bp", "age", "sex"], COLUMNS)
    ]
    assert torch.equal(models[0]["weight"], models[1]["weight"]) and not caplog.messages


def test_a_contract_refuses_another_order_before_round_1():
    contract = Contract(columns=tuple(COLUMNS))
    clients = {"a": Table(contract=contract), "b": Table(COLUMNS[::-1], contract=contract)}
    with pytest.raises(ContractViolated, match=r"b: .* the data's columns are in another order"):
        review_clients(Federation(clients))


def test_many_clients_that_lack_a_class_cause_one_warning(caplog):
    contract = Contract(labels=(0, 1, 2))
    review_clients(Federation([Nameless(classes=2 if number else 3, contract=contract) for number in range(30)]))
    (warning,) = caplog.messages
    assert warning.startswith("client-01, client-02, client-03 and 26 more: the training data lacks the contract's")


def test_a_client_with_its_own_head_may_have_its_own_classes(caplog):
    class Personal(Table):
        def model(self):
            return nn.Sequential(nn.Linear(3, 3), nn.Linear(3, 2))

        def data(self, split):
            dataset = self.rows()
            dataset.classes = self.header[:2]
            return dataset

    for Personal.local, warnings in ((("1.*",), 0), ((), 1)):
        review_clients(Federation([Personal(), Personal(COLUMNS[::-1])]))
        assert len(caplog.messages) == warnings


def test_a_new_split_in_each_call_is_refused_and_a_split_in_init_is_not(caplog):
    class Leaky(Table):
        def data(self, split):
            return random_split(self.rows(), [10, 10])[split == "test"]

    class SplitOnce(Table):
        def __init__(self):
            super().__init__()
            self.parts = random_split(self.rows(), [10, 10])

        def data(self, split):
            return self.parts[split == "test"]

    review_clients(Federation([SplitOnce, SplitOnce]))
    assert not caplog.messages
    with pytest.raises(OperatorError, match="examples in common"):
        review_clients(Federation([Leaky, Leaky]))


def test_without_names_only_the_first_client_is_read_and_its_generator_is_unchanged():
    class Generated(Table):
        def data(self, split):
            return TensorDataset(torch.tensor(self.generator.normal(size=(4, 3))), torch.zeros(4))

    first = Generated()
    first.generator = np.random.default_rng(0)
    review_clients(Federation([first, lambda: pytest.fail("the second client was created")]))
    assert first.generator.normal() == np.random.default_rng(0).normal()


def test_omitted_examples_are_counted_at_all_clients(caplog):
    class Omitting(Table):
        def data(self, split):
            return TensorDataset(*super().data(split).tensors)  # without names

        def omitted(self):
            return {"left_out": self.classes - 2, "cut": 0}

    review_clients(Federation({"a": Omitting(), "b": Omitting(classes=3), "c": Omitting(classes=4)}))
    assert "b, c: the task left out 3 examples" in caplog.text and "task cut" not in caplog.text

    divided = Federation({"a": Omitting(classes=5), "b": Omitting()})
    divided.is_divided = True
    review_clients(divided)
    assert "all clients together: the task left out 3 examples" in caplog.text
