"""Each kind of shared value tells the site's journal which rows it is computed from."""

from collections import Counter

import numpy as np
import pytest
from scipy import sparse
from sklearn.feature_extraction.text import CountVectorizer
from sklearn.preprocessing import MaxAbsScaler, OneHotEncoder, StandardScaler

import murmur
from murmur.engine.shared.row_sketches import sketch_counts
from murmur.engine.shared.tasks import sharer_of
from murmur.protocol.row_sketch import RowSketch

pytestmark = pytest.mark.slow


class Task:
    def __init__(self, kind: str, rows: int):
        self.kind, self.rows = kind, rows

    def data(self, split):
        x = np.arange(2.0 * self.rows).reshape(-1, 2)
        labels = ["asthma", "diabetes"] * 10 + ["asthma"] * (self.rows - 20)
        match self.kind:
            case "scaler":
                murmur.shared(StandardScaler(), "value").fit(x)
            case "sparse":
                murmur.shared(MaxAbsScaler(), "value").fit(sparse.csr_matrix(x))
            case "table":
                murmur.shared(OneHotEncoder(), "value").fit(np.array([[label, 1] for label in labels], object))
            case "texts":
                murmur.shared(CountVectorizer(), "value").fit(labels)
            case "median":
                murmur.shared(np.median(x, 0), "value")
            case "counts":
                murmur.shared(Counter(labels), "value")
            case "classes":
                murmur.shared(sorted(set(labels)), "value")
            case "mean":
                murmur.shared(x.sum() / self.rows, "value", mean_of=self.rows)


def first_sketch(kind: str, rows: int) -> RowSketch:
    return RowSketch.model_validate_json(sharer_of(Task(kind, rows)).next_summand("", [], 5).rows())


@pytest.mark.parametrize("kind", ["scaler", "sparse", "table", "texts", "median", "counts", "classes", "mean"])
def test_one_more_patient_is_one_changed_row(kind: str):
    before, after = first_sketch(kind, 30), first_sketch(kind, 31)
    assert (before.name, before.rows, after.rows) == ("value", 30, 31)
    assert after.changed_rows(before) == (None if kind == "mean" else 1)


def test_one_patient_with_five_diagnoses_is_one_change():
    counts = Counter(dict.fromkeys("ABCDE", 20))
    assert sketch_counts(counts + Counter("ABCDE")).changed_rows(sketch_counts(counts)) == 1
