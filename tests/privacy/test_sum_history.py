"""The rule for weights and rows. tests/clients/agent/test_peer_journal.py has that for sites."""

import json

import pytest

from murmur.privacy.sum_history import SumHistory, entries_of_sum
from murmur.protocol.algorithms import CustomAlgorithm
from murmur.protocol.errors import PrivacyRefusal
from murmur.protocol.messages import Assignment, Kind, SecureTerms
from murmur.protocol.recipes.rounds import MAX_WEIGHT, NARROW_MAX_WEIGHT
from murmur.protocol.recipes.timetable import Timetable
from murmur.protocol.recipes.training import Train
from murmur.protocol.row_sketch import RowSketch
from murmur.protocol.run_kinds import SHARED

TERMS = SecureTerms(cohort=tuple("abcd"), threshold=3, min_clients=3, clip_value=1)
FIRST = Assignment(
    id="x", fence=1, run="first", round=3, attempt=1, kind=Kind.TRAIN, task="t", model="0" * 64, model_bytes=1,
    train=Train(), mu=0, weighting="examples", max_weight=MAX_WEIGHT, metrics=(), seed=0, patience_s=1, secure=TERMS,
)  # fmt: skip
CLONE = FIRST.model_copy(update={"run": "clone", "round": 1})
STATISTIC = {"custom": CustomAlgorithm(name=SHARED, sha256="a" * 64, model=())}


def sketch(rows, name: str = "") -> RowSketch:
    return RowSketch.of((str(row).encode() for row in rows), len(rows)).model_copy(update={"name": name})


def history_of(*sums: tuple[Assignment, RowSketch]) -> SumHistory:
    """Return the history of these sums, as it is after a restart."""
    history = SumHistory()
    for assignment, rows in sums:
        history.add(entries_of_sum(assignment, "abcd", rows))
    restarted = SumHistory()
    restarted.add(json.loads(json.dumps(history.as_entries())))
    return restarted


def refusal(history: SumHistory, assignment: Assignment, rows: RowSketch, sites: str = "abcd") -> str:
    try:
        history.check(assignment, sites)
        history.check_rows(assignment, rows)
    except PrivacyRefusal as error:
        return error.reason
    return ""


@pytest.mark.parametrize(
    ("changes", "examples", "is_refused"),
    [
        ({"max_weight": 250}, 1000, True),
        ({"weighting": "uniform"}, 1000, True),
        ({"algorithm": "fednova"}, 1000, True),
        ({"train": Train(steps=10)}, 1000, True),
        ({"secure": TERMS.model_copy(update={"clip_value": 0.1})}, 1000, True),
        ({"custom": CustomAlgorithm(name="qfedavg", sha256="a" * 64)}, 1000, True),
        ({"train": Train(batch_size=64)}, 639, True),
        ({"train": Train(batch_size=64)}, 640, False),
        ({"train": Train(drop_last=True)}, 100, True),
        ({"max_weight": NARROW_MAX_WEIGHT}, NARROW_MAX_WEIGHT + 1, True),
        ({"max_weight": NARROW_MAX_WEIGHT}, NARROW_MAX_WEIGHT, False),
        ({"train": Train(lr=1, epochs=3), "mu": 0.1, "algorithm": "auto"}, 100, False),
    ],
)
@pytest.mark.parametrize("later", [CLONE, FIRST.model_copy(update={"attempt": 2})], ids=["clone", "attempt"])
def test_a_sum_from_the_same_model_needs_the_same_weights(later, changes, examples: int, is_refused: bool):
    rows = RowSketch(rows=examples)
    history = history_of((FIRST, rows))
    assert refusal(history, later.model_copy(update=changes), rows) == ("other_weights" if is_refused else "")
    assert not refusal(history, CLONE.model_copy(update=changes | {"model": "1" * 64}), rows)

    with_other_seed = CLONE.model_copy(update=changes | {"seed": 1})
    assert not refusal(history, with_other_seed, rows)
    history.require(3, (), is_strict=True)
    assert bool(refusal(history, with_other_seed, rows)) == is_refused


@pytest.mark.parametrize(
    ("later_rows", "is_refused"),
    [
        (sketch(range(100)), False),
        (sketch(range(101)), True),
        (sketch(range(1, 100)), True),
        (sketch(range(4, 104)), True),  # four edits
        (sketch(range(105)), False),
        (sketch(range(8, 110)), False),  # the number of rows changes by only two
        (sketch(range(1000, 1101)), True),  # the site's own scaler has changed all values
        (RowSketch(rows=101), True),
        (RowSketch(rows=100), False),
    ],
)
def test_a_statistics_rows_are_the_same_or_differ_by_a_group(later_rows: RowSketch, is_refused: bool):
    history = history_of((FIRST.model_copy(update=STATISTIC), sketch(range(100))))
    assert refusal(history, CLONE.model_copy(update=STATISTIC), later_rows) == ("changed_rows" if is_refused else "")


def test_rows_are_compared_with_every_earlier_sum():
    first, second = (assignment.model_copy(update=STATISTIC) for assignment in (FIRST, CLONE))
    history = history_of((first, sketch(range(100))), (second, sketch(range(110))))
    assert refusal(history, second.model_copy(update={"run": "third"}), sketch(range(101))) == "changed_rows"


@pytest.mark.parametrize(
    ("before", "after", "is_refused"),
    [
        (sketch(range(100), "scaler"), sketch(range(1000, 1101), "x_scaler"), True),
        (sketch(range(100), "scaler"), sketch(range(1000, 1100), "x_scaler"), False),
        (RowSketch(rows=100, digest="a", name="line_7"), RowSketch(rows=100, digest="b", name="line_8"), True),
        (RowSketch(rows=100, digest="a", name="line_7"), RowSketch(rows=100, digest="a", name="line_8"), False),
    ],
)
def test_an_edit_that_renames_a_value_hides_no_changed_row(before: RowSketch, after: RowSketch, is_refused: bool):
    history = history_of((FIRST.model_copy(update=STATISTIC), before))
    assert bool(refusal(history, CLONE.model_copy(update=STATISTIC), after)) == is_refused


def test_another_task_or_name_is_no_way_around_for_a_statistic():
    history = history_of((FIRST.model_copy(update=STATISTIC), sketch(range(100), "scaler")))
    other_task = CLONE.model_copy(update=STATISTIC | {"task": "u"})
    assert refusal(history, other_task, sketch(range(101), "standardizer")) == "changed_rows"
    assert not refusal(history, other_task, sketch(range(1000, 1101), "scaler"))


def test_the_values_of_one_run_may_have_similar_rows_and_can_be_repeated():
    first, second = (assignment.model_copy(update=STATISTIC) for assignment in (FIRST, CLONE))
    all_rows, complete_rows = sketch(range(100), "mean"), sketch(range(98), "scaler")
    assert not refusal(history_of((first, all_rows)), first.model_copy(update={"round": 5}), complete_rows)
    assert not refusal(history_of((first, all_rows), (first, complete_rows)), second, complete_rows)


def test_another_task_with_the_same_table_and_model_is_no_way_around():
    history = history_of((FIRST, sketch(range(100))))
    other_task = CLONE.model_copy(update={"task": "u"})
    capped = other_task.model_copy(update={"max_weight": 50})
    assert refusal(history, capped, sketch(range(100))) == "other_weights"
    assert not refusal(history, capped, sketch(range(1000, 1101)), sites="abc")


def test_a_corrected_mean_is_a_changed_row():
    first, second = (assignment.model_copy(update=STATISTIC) for assignment in (FIRST, CLONE))
    history = history_of((first, RowSketch(rows=100, digest="a")))
    assert refusal(history, second, RowSketch(rows=100, digest="b")) == "changed_rows"
    assert not refusal(history, second, RowSketch(rows=105, digest="b"))


@pytest.mark.parametrize(("examples", "expected"), [(2000, "other_weights"), (1500, "")])
def test_a_large_site_refuses_a_short_first_round_of_auto_from_the_model_of_a_whole_one(examples: int, expected: str):
    rows = RowSketch(rows=examples)
    timetable = Timetable(rounds_per_epoch=16)
    changes = {"train": Train(total_epochs=1), "round": 1, "rounds": 16, "algorithm": "auto", "timetable": timetable}
    assert refusal(history_of((FIRST, rows)), CLONE.model_copy(update=changes), rows) == expected
