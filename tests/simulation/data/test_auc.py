"""Arrays from frames, and their AUC."""

import numpy as np
import pytest
import torch

from murmur import compare
from murmur.protocol.errors import OperatorError
from murmur.simulation import from_arrays
from murmur.simulation.data.auc import auc
from murmur.simulation.partitioning import iid

pytestmark = pytest.mark.slow


def test_the_auc_is_the_share_of_pairs_in_the_right_order_with_ties_as_half():
    logits = torch.tensor([50.0, 60.0, 60.0, 70.0])
    labels = torch.tensor([0, 1, 0, 1])
    assert auc(logits, labels) == {"auc": 3.5 / 4}
    assert auc(torch.stack([-logits, logits], 1), labels) == {"auc": 3.5 / 4}
    assert np.isnan(auc(logits, torch.zeros(4))["auc"])


@pytest.mark.release
@pytest.mark.parametrize("has_central_test", [False, True])
def test_numbers_with_dummies_are_compared_by_auc(has_central_test: bool):
    age = np.linspace(-2, 2, 200)
    table = np.array([[years, row % 2 == 0] for row, years in enumerate(age)], object)
    clients = from_arrays(table, age > 0, lambda: torch.nn.Linear(2, 2), by=iid(200, 4), test=0.2)
    test = (table, age > 0) if has_central_test else None
    comparison = compare(clients, ["fedavg"], seeds=1, metric="auc", train={"lr": 0.5}, test=test, progress=False)
    assert comparison.results[0].final["auc"] > 0.95


def test_text_in_a_frame_is_named():
    with pytest.raises(OperatorError, match=r"'F' at \[1, 0\] is not a number"):
        from_arrays(np.array([[1.0], ["F"]], object), [0, 1], torch.nn.Linear(1, 2), by=iid(2, 1))
