"""`murmur.shared` gives the value of the pooled data, keeps small groups at their sites, and is stored with a model."""

import pickle  # noqa: TID251 (scripts pickle their scalers; nothing is loaded)
import tracemalloc
from collections import Counter
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from scipy import sparse
from sklearn import preprocessing as pre
from sklearn.base import clone
from sklearn.compose import ColumnTransformer
from sklearn.decomposition import PCA
from sklearn.feature_extraction.text import CountVectorizer, TfidfVectorizer
from sklearn.impute import SimpleImputer
from sklearn.pipeline import make_pipeline

import murmur
from murmur.engine.shared.calls import current_values
from murmur.engine.shared.name_table import NameTable
from murmur.engine.shared.tasks import sharer_of
from murmur.engine.shared.values import Values
from murmur.protocol.errors import OperatorError
from murmur.protocol.shared_values import parse_values, without_sums
from murmur.protocol.site_errors import USUAL_CAUSES
from murmur.protocol.tensors import Layout, read_layout, write_file
from murmur.simulation.shared_values import pool

RANDOM = np.random.default_rng(0)
NUMBERS = [RANDOM.normal(site, 1 + site, (41 + 20 * site, 3)) * [1, 1e-9, 100] + [0, 0, 1e9] for site in range(3)]
GAPS = [np.where(RANDOM.random(table.shape) < [0.2, site == 0, 0], np.nan, table) for site, table in enumerate(NUMBERS)]
CODES = [np.repeat([[site - 4, 0], [site, 1], [9, 1]], 7, 0) for site in range(3)]
LABELS = [np.repeat(names, 6) for names in (["copd", "asthma"], ["copd", "肺炎"], ["copd", "a long name" * 9])]
MIXED = [np.array([[label, row + site, row] for row, label in enumerate(LABELS[site])], object) for site in range(3)]
TEXTS = [np.array([f"the {word} hurts"] * 5 + ["the end", "knee knee"] * 6) for word in ("arm", "leg", "knee")]


class Site:
    def __init__(self, share, rows) -> None:
        self.share = share
        self.rows = rows

    def data(self, split: str):
        return self.share(self.rows)


@pytest.fixture
def pooled(tmp_path: Path):
    def compute(share, rows_by_site):
        """Return the first site's value, and the values in a model's file."""
        sites = [Site(share, rows) for rows in rows_by_site]
        first = sharer_of(sites[0])
        values = pool(dict(enumerate(map(sharer_of, sites))), without_sums(first.shared_values()))
        first.use_values(values)
        write_file(tmp_path / "model", {}, Layout((), shared=values))
        return sites[0].data("train"), murmur.load_shared(tmp_path / "model")

    return compute


def dense(table):
    return np.asarray(table.toarray() if hasattr(table, "toarray") else table)


def test_without_murmur_it_returns_its_argument():
    assert murmur.shared(LABELS, mean_of=3) is LABELS


BY_COLUMN = [("kind", pre.OneHotEncoder(), [0]), ("age", make_pipeline(SimpleImputer(), pre.StandardScaler()), [1])]


@pytest.mark.filterwarnings("ignore:Skipping features|invalid value")  # of the site that lacks a column
@pytest.mark.parametrize(
    ("estimator", "tables"),
    [
        (pre.StandardScaler(), GAPS),
        (pre.StandardScaler(with_mean=False), CODES),
        (pre.MinMaxScaler((-1, 1)), CODES),
        (pre.MaxAbsScaler(), CODES),
        (pre.RobustScaler(unit_variance=True), CODES),
        (SimpleImputer(add_indicator=True), GAPS),
        (SimpleImputer(strategy="median", missing_values=-4), CODES),
        (SimpleImputer(strategy="most_frequent", missing_values=0), CODES),
        (SimpleImputer(strategy="constant", fill_value=7), GAPS),
        (pre.LabelEncoder(), LABELS),
        (pre.LabelBinarizer(), LABELS),
        (pre.MultiLabelBinarizer(), CODES),
        (pre.OneHotEncoder(drop="first", dtype=np.float32), CODES),
        (pre.OrdinalEncoder(), [labels[:, None] for labels in LABELS]),
        (CountVectorizer(max_features=3), TEXTS),
        (TfidfVectorizer(ngram_range=(1, 2), max_df=0.5), TEXTS),
        (make_pipeline(SimpleImputer(), pre.StandardScaler(), pre.FunctionTransformer(np.tanh)), GAPS),
        (ColumnTransformer(BY_COLUMN, remainder="passthrough"), MIXED),
        (ColumnTransformer([BY_COLUMN[0], ("id", "drop", [1])], remainder="passthrough"), MIXED),
        (make_pipeline(ColumnTransformer(BY_COLUMN, sparse_threshold=0), pre.PolynomialFeatures()), MIXED),
    ],
    ids=lambda value: type(value).__name__,
)
def test_an_estimator_equals_the_pooled_one(estimator, tables, pooled):
    def share(rows):
        fitted = murmur.shared(clone(estimator).fit(rows))
        return fitted

    own, stored = pooled(share, tables)
    rows = np.concatenate(tables)
    expected = dense(clone(estimator).fit(rows).transform(rows)).astype(float)
    for shared in (own, stored["fitted"]):
        np.testing.assert_allclose(dense(shared.transform(rows)).astype(float), expected, atol=1e-7)
        assert b"murmur" not in pickle.dumps(shared)


def test_an_estimator_that_is_shared_first_pools_each_of_its_fits(pooled):
    def share(rows):
        encoder = murmur.shared(pre.LabelEncoder())
        return [sorted(set(encoder.fit_transform(column))) for column in rows.T]

    codes, stored = pooled(share, CODES)
    assert codes == [[0, 3, 6], [0, 1]]
    assert {name: len(encoder.classes_) for name, encoder in stored.items()} == {"encoder": 7, "encoder_2": 2}


def test_names_counts_and_means_keep_their_types(pooled):
    def share(rows):
        tensor = torch.tensor(rows)
        murmur.shared(sorted(set(rows)), "names")
        murmur.shared(np.unique(rows), "array")
        murmur.shared(Counter(rows), "counts")
        murmur.shared(tensor.sum() / len(rows), "mean", mean_of=len(rows))
        murmur.shared(tensor.bincount(minlength=3), "cases", sum_of=len(rows))

    _, stored = pooled(share, [[0] * 5 + [1], [1] * 6, [2] * 8])
    assert stored["names"] == stored["array"].tolist() == [0, 1, 2]
    assert stored["counts"].most_common() == [(2, 8), (1, 7), (0, 5)]
    assert stored["mean"].equal(torch.tensor(23 / 20))
    assert stored["cases"].equal(torch.tensor([5, 7, 8]))


@pytest.mark.parametrize(
    ("share", "join"),
    [
        (lambda x: murmur.shared(x.std(0)), np.array),
        (lambda x: murmur.shared(x.std(dim=0, keepdim=True)), torch.tensor),
        (lambda x: murmur.shared(x[:, :, None].var((0, 2), unbiased=False)), torch.tensor),
        (lambda x: murmur.shared(np.nanmean(x)), np.array),
        (lambda x: murmur.shared(np.percentile(x, 25, axis=0)), np.array),
        (lambda x: murmur.shared(x[:, 0].min()), torch.tensor),
    ],
)
def test_a_statistic_equals_the_pooled_one(share, join, pooled):
    value, _ = pooled(share, [join(1.0 * table) for table in reversed(CODES)])
    np.testing.assert_allclose(value, share(join(1.0 * np.concatenate(CODES))), strict=True)


def test_a_value_is_not_named_after_what_is_computed_from_it(pooled):
    def share(rows):
        sd = murmur.shared(rows.var()) ** 0.5
        return sd

    assert pooled(share, CODES)[1].keys() == {"for_sd"}


class Dataset(dict):
    """The part of Hugging Face's class that scripts use to list their labels."""

    column_names = ("label",)

    def unique(self, column: str) -> list:
        return [*dict.fromkeys(self[column])]


def of_a_dataset(rows):
    splits = {"train": Dataset(label=rows.tolist())}
    return murmur.shared(sorted(splits["train"].unique("label")))


def after_a_set(rows):
    names = list(set(rows))
    classes = murmur.shared(sorted(names))
    return classes


def with_a_second_set(rows):
    names = np.unique(rows)
    classes = murmur.shared(sorted(set(names)))
    return classes


@pytest.mark.parametrize("share", [of_a_dataset, after_a_set, with_a_second_set])
def test_classes_are_counted_in_the_rows_however_a_script_lists_them(share):
    sites = [Site(share, np.append(labels, ["rare"] * 4)) for labels in LABELS]
    values = pool(dict(enumerate(map(sharer_of, sites))), "")
    sharer_of(sites[0]).use_values(values)
    assert sites[0].data("train") == sorted(set(np.concatenate(LABELS)))


def after_replacing_the_table(rows):
    labels = pd.DataFrame({"label": rows})
    labels = sorted(labels["label"].unique())
    classes = murmur.shared(labels)
    return classes


def of_an_index(rows):
    names = pd.Index(rows, name="label")
    labels = names.unique("label")
    classes = murmur.shared(sorted(labels))
    return classes


@pytest.mark.parametrize("share", [after_a_set, after_replacing_the_table, of_an_index])
def test_a_list_from_the_statement_before_comes_from_the_sample_if_there_is_one(share, pooled):
    classes, _ = pooled(share, LABELS)
    assert classes == ["asthma", "copd"]


def test_rows_that_may_have_changed_since_their_names_were_listed_are_not_counted():
    def share(rows):
        names = set(rows)
        rows = np.repeat(rows, 5)
        classes = murmur.shared(sorted(names))
        return classes

    with pytest.raises(OperatorError, match="compute it inside the call"):
        sent_by_one_site(share, np.array(["rare"]))


def test_distinct_names_are_refused_in_words_that_offered_code_may_send():
    def share(rows):
        names = set(map(str.lower, rows))
        classes = murmur.shared(sorted(set(names)))
        return classes

    with pytest.raises(OperatorError, match="occurs only once") as refusal:
        sent_by_one_site(share, LABELS[0])
    assert refusal.value.detail in USUAL_CAUSES


def sent_by_one_site(share, rows) -> list[list[int]]:
    sharer = sharer_of(Site(share, rows))
    totals = []
    while (summand := sharer.next_summand("", totals, 5)).line:
        totals.append(summand.numbers)
    return [numbers.tolist() for numbers in (*totals, summand.numbers, summand.header())]


@pytest.mark.parametrize(
    "share",
    [
        lambda rows: murmur.shared(sorted(set(rows))),
        lambda rows: murmur.shared(Counter(rows)),
        lambda rows: murmur.shared(pre.LabelEncoder().fit(rows)),
        lambda rows: murmur.shared(TfidfVectorizer().fit(rows)),
    ],
)
def test_nothing_that_a_site_sends_depends_on_a_rare_name(share):
    def sent(name: str, rows: int):
        return sent_by_one_site(share, ["flu"] * 5 + [name] * rows)

    assert sent("leprosy", 4) == sent("rabies" * 9, 4)
    assert sent("leprosy", 5) != sent("rabies", 5)


def test_no_extreme_is_one_persons_value(pooled):
    ages = [np.r_[18, 30:70, 104][:, None] + site for site in range(3)]
    scaler, _ = pooled(lambda rows: murmur.shared(pre.MinMaxScaler().fit(rows)), ages)
    assert (scaler.data_min_, scaler.data_max_) == (33, 68)  # the fifth from each end


def test_a_median_is_close_to_the_pooled_one(pooled):
    imputer, _ = pooled(lambda rows: murmur.shared(SimpleImputer(strategy="median").fit(rows)), NUMBERS)
    rows = np.concatenate(NUMBERS)
    assert (abs(imputer.statistics_ - np.median(rows, 0)) <= rows.std(0) / 256).all()


def test_a_site_with_few_rows_adds_nothing(pooled):
    scaler, _ = pooled(lambda rows: murmur.shared(pre.StandardScaler().fit(rows)), [[[1]] * 5, [[3]] * 5, [[99]] * 4])
    assert scaler.mean_ == 2


def test_a_rare_category_gets_zeros(pooled):
    tables = [[["a"]] * 5 + [["rare"]], [["b"]] * 5]
    columns, _ = pooled(lambda rows: murmur.shared(pre.OneHotEncoder()).fit_transform(rows), tables)
    assert dense(columns)[-2:].tolist() == [[1, 0], [0, 0]]


def test_what_sums_cannot_give_comes_from_the_sample_and_never_from_a_site(pooled):
    def share(rows):
        return murmur.shared(PCA(1).fit(rows), "pca"), murmur.shared(rows[0], "first")

    _, stored = pooled(share, CODES)
    np.testing.assert_allclose(stored["pca"].transform(CODES[2]), PCA(1).fit(CODES[0]).transform(CODES[2]))
    with pytest.raises(OperatorError, match=r"sums can't give the value"):
        sent_by_one_site(share, CODES[0])


def test_a_table_that_is_too_small_is_noticed():
    names = sorted(str(number).encode() for number in range(500))
    for capacity, expected in ((500, names), (100, None)):
        table = NameTable(capacity, name_bytes=16)
        assert table.read(table.write(names[:300]) + table.write(names[200:])) == expected


@pytest.mark.parametrize("part", [("other", pre.StandardScaler(), [0]), ("age", pre.StandardScaler(), [1])])
def test_a_models_file_cannot_choose_the_steps_or_the_columns_of_a_site(part):
    def site_with(part):
        return Site(lambda rows: murmur.shared(ColumnTransformer([part]).fit(rows)), CODES[0])

    site = site_with(("age", pre.StandardScaler(), [0]))
    sharer_of(site).use_values(sharer_of(site_with(part)).shared_values())
    with pytest.raises(OperatorError, match="use the code that trained the model"):
        site.data("train")


def test_a_fixed_vocabulary_keeps_other_words_at_the_site():
    def share(texts):
        murmur.shared(TfidfVectorizer(vocabulary=["flu"]).fit(texts))

    assert sent_by_one_site(share, ["flu miller"] * 5) == sent_by_one_site(share, ["flu smith"] * 5)


def test_nothing_that_a_site_sends_for_a_range_depends_on_its_extremes():
    def share(highest):
        murmur.shared(pre.MinMaxScaler().fit(np.r_[0:20, highest][:, None]))

    assert sent_by_one_site(share, 50) == sent_by_one_site(share, 731.25)


def test_each_mean_has_its_own_count(pooled):
    sites = [([1.0, 731.25], [5, 1]), ([4.0, 2.0], [10, 10])]
    assert pooled(lambda site: murmur.shared(site[0], mean_of=site[1]), sites)[0] == [3, 2]


def shares_by_column(means):
    for column in means:
        murmur.shared(means[column], mean_of=5)


def shares_too_late(rows):
    scaler = pre.StandardScaler()
    return scaler.fit_transform(rows), murmur.shared(scaler)


@pytest.mark.parametrize(
    ("share", "tables", "message"),
    [
        (shares_by_column, [{"age": 50, "chol": 200}, {"chol": 200, "age": 50}], "different columns"),
        (shares_too_late, CODES, "transforms data before it is shared"),
        (lambda rows: murmur.shared(pre.StandardScaler().fit(rows)), [CODES[0], NUMBERS[0]], "different columns.*line"),
        (lambda rows: murmur.shared(SimpleImputer(fill_value=rows.min()).fit(rows)), CODES, "or settings"),
        (lambda rows: murmur.shared(pre.PowerTransformer()), CODES, "can't store a PowerTransformer"),
        (lambda rows: murmur.shared(object()), CODES, "share the Counter, list, dict or array"),
        (lambda rows: murmur.shared(sorted(set(rows))), [[1] * 5, ["1"] * 5], "both numbers and texts"),
    ],
)
def test_a_mistake_is_explained(share, tables, message: str, pooled):
    with pytest.raises(OperatorError, match=message):
        pooled(share, tables)


NULLABLE = [pd.DataFrame({"n": pd.array([site, 7, None] * 6, "Int64"), "x": [1.0, 2.0, site] * 6}) for site in range(3)]
SPARSE = [sparse.csr_array(np.repeat([[0, -site, 0], [3, 0, 0], [0, 2, 0]], 6, 0), dtype="f4") for site in range(3)]
SPARSE_GAPS = [sparse.csr_array(np.where(table.toarray() == 2, np.nan, table.toarray())) for table in SPARSE]


@pytest.mark.parametrize(
    ("estimator", "tables"),
    [
        (SimpleImputer(strategy="constant"), GAPS),
        (SimpleImputer(strategy="constant", missing_values=-4), CODES),
        (SimpleImputer(missing_values=pd.NA), NULLABLE),
        (SimpleImputer(strategy="most_frequent"), SPARSE_GAPS),
        (SimpleImputer(strategy="median"), SPARSE_GAPS),
        (pre.StandardScaler(), NULLABLE),
        (pre.MinMaxScaler(), NULLABLE),
        (pre.OrdinalEncoder(), NULLABLE),
        (pre.OneHotEncoder(), NULLABLE),
        (pre.StandardScaler(with_mean=False), SPARSE),
        (pre.MaxAbsScaler(), SPARSE),
    ],
    ids=lambda value: type(value).__name__,
)
def test_a_table_is_converted_as_scikit_learn_does(estimator, tables, pooled):
    def share(rows):
        return murmur.shared(clone(estimator).fit(rows), "fitted")

    own, stored = pooled(share, tables)
    join = {pd.DataFrame: pd.concat, sparse.csr_array: sparse.vstack, np.ndarray: np.concatenate}[type(tables[0])]
    expected = clone(estimator).fit(join(tables)).transform(join(tables))
    for shared in (own, stored["fitted"]):
        actual = shared.transform(join(tables))
        assert (actual.dtype, sparse.issparse(actual)) == (expected.dtype, sparse.issparse(expected))
        np.testing.assert_allclose(dense(actual), dense(expected), atol=1e-6)


def test_a_sparse_table_stays_small(pooled):
    def share(rows):
        return murmur.shared(pre.MaxAbsScaler().fit(rows))

    tracemalloc.start()
    pooled(share, [sparse.eye(200_000, 30, format="csr")])  # 48 MB if it were dense
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < 30e6


@pytest.mark.parametrize(
    ("names", "rare", "classes"), [(["copd", "flu"], "x", ["copd", "flu", "~rare"]), ([0, 1], 2, [0, 1, 99])]
)
def test_labels_that_are_rare_at_every_site_get_one_code(names, rare, classes, pooled, tmp_path: Path):
    def share(labels):
        encoder = murmur.shared(pre.LabelEncoder())
        return encoder.fit_transform(labels)

    codes, stored = pooled(share, [names * 5 + [rare] * 3, names * 5 + [rare * 2] * 4, names * 5])
    assert codes.tolist() == [0, 1] * 5 + [2] * 3
    assert stored["encoder"].classes_.tolist() == classes
    assert stored["encoder"].transform([rare * 2]).tolist() == [2]
    (note,) = parse_values(read_layout(tmp_path / "model").shared)["encoder"].notes
    assert note.startswith("7 rows have names that are rare")


def test_only_the_columns_with_rare_categories_get_a_further_one(pooled):
    def share(table):
        encoder = murmur.shared(
            make_pipeline(pre.OrdinalEncoder(), pre.StandardScaler(with_mean=False, with_std=False))
        )
        return encoder.fit_transform(table)

    table = pd.DataFrame({"sex": ["f", "m"] * 6, "job": ["cook"] * 11 + ["bishop"]})
    codes, stored = pooled(share, [table, table[:10]])
    assert codes[-2:].tolist() == [[0, 0], [1, 1]]
    assert [names.tolist() for names in stored["encoder"][0].categories_] == [["f", "m"], ["cook", "~rare"]]


def test_a_derived_value_is_stored_if_all_sites_have_the_same(pooled):
    def share(words):
        counts = murmur.shared(Counter(words))
        index = murmur.shared({word: number for number, word in enumerate(counts, 1)}, derived=True)
        return index

    def share_own(words):
        return murmur.shared(len(words), derived=True)

    words = [["arm"] * 5, ["leg"] * 6]
    own, stored = pooled(share, words)
    assert own == stored["index"] == {"leg": 1, "arm": 2}
    with pytest.raises(OperatorError, match="must follow from shared ones"):
        pooled(share_own, words)


def warnings_by_site(share, tables) -> list[str]:
    values = pool({site: sharer_of(Site(share, rows)) for site, rows in enumerate(tables)})
    texts = []
    for rows in tables:
        at_site = Values(values)
        token = current_values.set(at_site)
        with at_site.watching_fits():
            share(rows)
        current_values.reset(token)
        texts.append(" ".join(map(str, at_site.warnings())))
    return texts


def patients(age: float = 60, share_of_men: float = 0.5) -> pd.DataFrame:
    columns = {"age": RANDOM.normal(age, 10, 200), "pressure": RANDOM.normal(130, 17, 200)}
    return pd.DataFrame(columns | {"is_man": 1.0 * (RANDOM.random(200) < share_of_men)})


@pytest.mark.parametrize("scaler", [pre.StandardScaler(), pre.RobustScaler(), pre.MinMaxScaler()], ids=repr)
def test_a_site_warns_of_swapped_columns_and_other_units_but_not_of_other_patients(scaler):
    def share(table):
        return murmur.shared(make_pipeline(SimpleImputer(), clone(scaler)).fit(table), "scaler")

    healthy = [patients(50, share_of_men=0.2), patients(65, share_of_men=1)]
    assert warnings_by_site(share, [*healthy, patients()]) == ["", "", ""]
    in_kilopascals = patients().assign(pressure=lambda table: table.pressure / 7.5)
    assert "column 'pressure' is around 1" in warnings_by_site(share, [*healthy, in_kilopascals])[2]
    swapped = patients().to_numpy()[:, [1, 0, 2]]
    assert "column 2 is around" in warnings_by_site(share, [*(table.to_numpy() for table in healthy), swapped])[2]


def test_a_shared_mean_shows_an_odd_column_too():
    def share(table):
        return murmur.shared(table.mean(), "mean")

    in_months = patients().assign(age=lambda table: table.age * 12)
    assert "column 'age'" in warnings_by_site(share, [patients(), patients(), in_months])[2]
