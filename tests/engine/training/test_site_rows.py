"""An evaluation finds the training rows that have moved to its test data, or says that it can't."""

import numpy as np
import pytest

from murmur.engine.training.site_rows import KnownRows, known_rows
from murmur.engine.training.unseen_examples import Predicted, without_known_people
from murmur.protocol.errors import OperatorError
from murmur.protocol.evaluation.predictions import Predictions
from murmur.protocol.row_hashes import Rows


def rows(values) -> Rows:
    return Rows.of((str(value).encode() for value in values), len(values))


@pytest.mark.parametrize(
    ("trained", "train", "test", "known", "may_be_more"),
    [
        (range(80), range(80), range(80, 100), 0, False),
        (range(80), range(7, 90), [*range(7), *range(90, 103)], 7, False),
        (range(80), range(1, 85), range(100, 120), 0, False),  # a withdrawal
        ("ab" * 40, "ab" * 45, "ab" * 10, 0, False),  # equal patients
        (range(80), range(20, 100), range(1000, 1020), 0, True),  # the test rows have another transform
        (range(80), range(1000, 1083), range(2000, 2020), 0, True),  # the site's own scaler has changed all rows
        (range(80), range(1000, 1080), range(2000, 2020), 0, False),
    ],
)
def test_moved_rows_are_found(trained, train, test, known: int, may_be_more: bool):
    found = known_rows([rows(trained)], rows(train), rows(test), len(test))
    assert (np.flatnonzero(found.is_known).tolist(), found.may_be_more) == ([*range(known)], may_be_more)


def test_rows_that_are_only_counted_warn_if_their_number_has_changed():
    assert [known_rows([Rows(80)], Rows(size), Rows(20), 20).may_be_more for size in (80, 83)] == [False, True]


def test_both_models_lose_all_examples_of_a_person_that_either_has_trained_on():
    predictions = Predictions.joined([Predictions.of("regression", np.arange(5), np.arange(5))], groups=[*"aabcd"])

    def with_known(*places: int) -> Predicted:
        return Predicted(predictions, KnownRows(np.isin(np.arange(5), places)))

    remaining, _ = without_known_people([with_known(0), with_known(3)])
    assert [(one.actual.ravel().tolist(), one.people.tolist()) for one in remaining] == [([2, 4], [0, 1])] * 2
    with pytest.raises(OperatorError, match="evaluate without this site"):
        without_known_people([with_known(0, 2, 3, 4)])
