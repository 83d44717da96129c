"""After the sites have changed, a column that they have summed keeps its result, and only new ones are summed."""

import numpy as np
import pytest
from sklearn.preprocessing import MinMaxScaler, RobustScaler, StandardScaler

import murmur
from murmur.engine.shared.summands import History, read_headers, read_result
from murmur.engine.shared.tasks import sharer_of
from murmur.protocol.errors import OperatorError, ValuesMissing

TABLES = {name: np.random.default_rng(seed).normal(seed, 1 + seed, (200, 3)) for seed, name in enumerate("abcd")}


class Task:
    def __init__(self, table, function) -> None:
        self.table = table
        self.function = function

    def data(self, split):
        if isinstance(self.function, type):
            scaler = murmur.shared(self.function())
            return scaler.fit(self.table)
        if self.function == "mean":
            centre = murmur.shared(self.table.mean(0))
        elif self.function == "median":
            centre = murmur.shared(np.median(self.table, axis=0))
        else:
            centre = murmur.shared(self.table.sum(0), "total", sum_of=len(self.table))
        return centre


class Federation:
    def __init__(self) -> None:
        self.columns: dict[str, str] = {}
        self.values: str | None = None

    def share(self, tables, function="mean"):
        """Return what the task gets. The sums are by column from the second call on."""
        tasks = {name: Task(table, function) for name, table in tables.items()}
        totals = []
        while True:
            histories = {name: History(self.columns.get(name, ""), self.values) for name in tasks}
            summands = {name: sharer_of(tasks[name]).next_summand("", totals, 5, histories[name]) for name in tasks}
            next_sum = read_headers(sum(summand.header() for summand in summands.values()))
            totals.append(sum(summand.numbers for summand in summands.values()))
            if next_sum.is_result:
                break
        self.columns |= {name: summand.columns for name, summand in summands.items()}
        self.values = read_result(totals[-1], next_sum.sites)
        return self.use(next(iter(tasks.values())))

    def use(self, task: Task):
        sharer_of(task).use_values(self.values)
        return task.data("train")


def at(sites: str, change) -> dict[str, np.ndarray]:
    return {name: change(TABLES[name]) for name in sites}


def pooled_mean(sites: str) -> np.ndarray:
    return np.vstack([TABLES[name] for name in sites]).mean(0)


@pytest.mark.parametrize(("before", "after"), [("abc", "abcd"), ("abcd", "abc")])
def test_a_new_column_is_summed_and_moved_reordered_or_rescaled_ones_are_not(before: str, after: str):
    federation = Federation()
    federation.share(at(before, lambda table: table[:, :2]))
    means = federation.share(at(after, lambda table: np.c_[table[:, 2], 5 - 12 * table[:, 1], table[:, 0]][::-1]))
    old = pooled_mean(before)
    assert means == pytest.approx([pooled_mean(after)[2], 5 - 12 * old[1], old[0]])


def test_a_column_keeps_its_result_if_all_sites_have_other_rows_too():
    federation = Federation()
    old = federation.share(at("abcd", lambda table: table[:190, :2]))
    assert federation.share(at("abc", lambda table: table)) == pytest.approx([*old, pooled_mean("abc")[2]])


def test_moved_columns_are_not_summed_again_if_no_site_can_recognize_them():
    federation = Federation()
    federation.share(at("abc", lambda table: table[:199, :2]))
    with pytest.raises(ValuesMissing):
        federation.share(at("abc", lambda table: 12 * table[:, ::-1] + 100))


@pytest.mark.parametrize("scaler", [StandardScaler, MinMaxScaler, RobustScaler])
def test_a_scaler_transforms_a_rescaled_column_as_before(scaler: type):
    federation = Federation()
    old = federation.share(at("abcd", lambda table: table[:, :2]), scaler)
    new = federation.share(at("abc", lambda table: table * 12), scaler)
    assert new.transform(12 * TABLES["a"])[:, :2] == pytest.approx(old.transform(TABLES["a"][:, :2]))


def test_other_sums_keep_their_earlier_value_or_are_refused():
    federation = Federation()
    old = federation.share(at("abcd", np.copy), "total")
    assert federation.share(at("abc", np.copy), "total") == pytest.approx(old)

    federation = Federation()
    federation.share(at("abcd", np.copy), StandardScaler)
    with pytest.raises(OperatorError, match="another statistic of a column"):
        federation.share(at("abc", np.copy), "median")


@pytest.mark.parametrize("function", ["mean", "total", StandardScaler])
def test_no_code_gets_values_of_another_shape(function):
    federation = Federation()
    federation.share(at("abc", lambda table: table[:, :2]), function)
    with pytest.raises(ValuesMissing, match="other columns"):
        federation.use(Task(TABLES["a"], function))
