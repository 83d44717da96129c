"""The quartiles of `murmur images describe` against numpy's, and the plan that follows from them."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch

from murmur import Server, Tensors
from murmur.commands.images import propose
from murmur.protocol.errors import MurmurError
from murmur.studies.scans import Scans

from .describing import describe

pytestmark = pytest.mark.also_on_gpu


def test_the_version_has_only_the_quartiles_of_all_people():
    values = torch.randn(3, 21, 8, generator=torch.Generator().manual_seed(0)).exp()
    values[..., 6] *= -500
    values[0, :5, 6:] = torch.nan  # no mask
    result = describe(values, secure=True)
    expected = np.nanquantile(values.flatten(0, 1), (0.25, 0.5, 0.75), axis=0, method="inverted_cdf").T
    assert result.keys() == {"quartiles", "people"} and result["people"] == 63
    np.testing.assert_allclose(result["quartiles"], expected, rtol=0.003)


@pytest.mark.parametrize(
    ("sites", "message"),
    [([torch.ones(n, 8) for n in (50, 50, 9)], "need 3 sites"), (torch.full((3, 10, 8), 1e6), "check the units")],
)
def test_few_people_and_values_outside_the_grid_are_refused(sites, message):
    with pytest.raises(MurmurError, match=message):
        describe(sites)


def test_each_quarter_needs_the_strictest_sites_number_of_people():
    sums = [
        Scans().work(SimpleNamespace(tensors=lambda: [torch.ones(20, 8)], state={"min_people": n})) for n in (5, 16, 5)
    ]
    with pytest.raises(MurmurError, match="64 people in all"):
        Scans().step(Server(model=Tensors(), round=1, clients=(), rng=None), sums[0] + sums[1] + sums[2])


def test_a_patch_covers_a_small_scan_and_a_part_of_a_large_one():
    assert propose([1, 1, 1, 35, 50, 36, -1, 1])["patch"] == [40, 56, 40]
    large = propose([0.8, 0.8, 5, 400, 400, 450, -100, 200])
    assert large["patch"] == [224, 224, 32] and large["widths"] == [16, 32, 64, 128, 256]
