"""Statistics from masked sums equal the same computation on all rows in one place."""

from collections.abc import Callable
from types import ModuleType
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor
from torch.utils.data import Dataset, TensorDataset

from murmur import Algorithm
from murmur.protocol.errors import OperatorError
from murmur.simulation import History, simulate

pytestmark = pytest.mark.slow

Load = Callable[[str], ModuleType]
CUTS = [150, 400, 700, 1100]  # five sites of different sizes
drawn = np.random.default_rng(3)


class Rows:
    """A site with data and no model."""

    def __init__(self, *tensors: Tensor) -> None:
        self._rows = TensorDataset(*tensors)

    def data(self, split: str) -> Dataset[Any] | None:
        return self._rows if split == "train" else None


def sites(*tensors: Tensor) -> list[Any]:
    return [Rows(*parts) for parts in zip(*(t.tensor_split(CUTS) for t in tensors), strict=True)]


def run(algorithm: Algorithm, *tensors: Tensor, rounds: int = 99) -> dict[str, Tensor]:
    """The model, which is the same with and without masks."""
    found: list[History] = []
    for secure in ("off", "ideal", "real"):
        found.append(simulate(sites(*tensors), algorithm=algorithm, rounds=rounds, secure=secure))
    plain, *masked = (history.state_dict() for history in found)
    for other in masked:
        assert plain.keys() == other.keys() and all(torch.equal(t, other[name]) for name, t in plain.items())
    return plain


def test_counts_and_histograms_are_exact(module: Load) -> None:
    x = torch.from_numpy(drawn.uniform(size=(1500, 3)))
    found = run(module("sums/histogram.py").Histogram(columns=3, bins=10), x)
    expected = np.stack([np.histogram(column, 10, (0, 1))[0] for column in x.numpy().T])
    assert found["rows"] == 1500 and np.array_equal(found["counts"].numpy(), expected)


def test_linear_regression_is_that_of_all_rows(module: Load) -> None:
    x = drawn.normal(size=(1500, 4)) * [1, 10, 0.1, 1]
    y = x @ np.arange(1, 5) + 7 + drawn.normal(size=1500) * 0.1
    found = run(
        module("sums/linear_regression.py").LinearRegression(columns=4), torch.from_numpy(x), torch.from_numpy(y)
    )
    best = np.linalg.lstsq(np.c_[x, np.ones(1500)], y, rcond=None)[0]
    assert found["weights"].numpy() == pytest.approx(best, abs=1e-8)


@pytest.mark.release
@pytest.mark.also_on_gpu
def test_logistic_regression_ends_where_the_gradient_over_all_rows_is_zero(module: Load) -> None:
    x = drawn.normal(size=(1500, 3))
    y = (drawn.uniform(size=1500) < 1 / (1 + np.exp(-x @ [1, -2, 0.5]))).astype(float)
    algorithm = module("sums/logistic_regression.py").LogisticRegression(columns=3)
    weights = run(algorithm, torch.from_numpy(x), torch.from_numpy(y))["weights"].numpy()
    rows = np.c_[x, np.ones(1500)]
    assert abs(rows.T @ (1 / (1 + np.exp(-rows @ weights)) - y)).max() < 1e-6


def test_principal_components_are_those_of_all_rows(module: Load) -> None:
    x = torch.from_numpy(drawn.normal(size=(1500, 4)) @ drawn.normal(size=(4, 4)) + 5)
    found = run(module("sums/pca.py").Pca(columns=4), x)
    variances, axes = torch.linalg.eigh(torch.cov(x.T, correction=0))
    assert found["variances"].numpy() == pytest.approx(variances.flip(0).numpy(), rel=1e-8)
    assert abs((found["axes"] * axes.T.flip(0)).sum(1)).numpy() == pytest.approx(1, abs=1e-8)


@pytest.mark.release
def test_k_means_rests_at_centres_of_all_rows(module: Load) -> None:
    true = drawn.uniform(size=(4, 2))
    x = torch.from_numpy(true[drawn.integers(0, 4, 1500)] + drawn.normal(size=(1500, 2)) * 0.03)
    centres = run(module("sums/kmeans.py").KMeans(k=4), x)["centres"]
    nearest = torch.cdist(x, centres).argmin(1)
    for k in nearest.unique():
        assert centres[k].numpy() == pytest.approx(x[nearest == k].mean(0).numpy(), abs=1e-8)


@pytest.mark.release
def test_boosted_trees_are_those_of_one_site_with_all_rows(module: Load) -> None:
    x = torch.from_numpy(drawn.uniform(size=(1500, 3)))
    y = ((x[:, 0] > 0.5) ^ (x[:, 1] > 0.3)).double()
    algorithm = module("sums/boosted_trees.py").BoostedTrees(columns=3, trees=4)
    found = run(algorithm, x, y)
    alone = simulate([Rows(x, y)], algorithm=algorithm, rounds=99).state_dict()
    scores = algorithm.score(found, x, 4)  # of two cuts with no row between them, either may be chosen
    assert scores.numpy() == pytest.approx(algorithm.score(alone, x, 4).numpy(), abs=1e-8)
    assert ((scores > 0) == (y > 0.5)).double().mean() > 0.95


def test_a_value_that_does_not_fit_is_refused_and_not_quoted(module: Load) -> None:
    x, y = torch.full((1500, 1), 1234.5, dtype=torch.float64), torch.zeros(1500, dtype=torch.float64)
    with pytest.raises(OperatorError, match=r"a value above 1e\+06, the `most`.*nothing was sent") as refused:
        simulate(sites(x, y), algorithm=module("sums/linear_regression.py").LinearRegression(), rounds=1, secure=True)
    assert "1234" not in str(refused.value) and "2285" not in str(refused.value)
