"""Buffers follow an algorithm's `sends`."""

from typing import Any

import pytest
import torch
from torch import nn

from murmur import Algorithm, simulate

from ..simulation.zoo import Case, layers, sites

pytestmark = [pytest.mark.slow, pytest.mark.also_on_gpu]

NORMED = Case(layers(lambda: nn.BatchNorm1d(4)))


class FedBn(Algorithm):
    def sends(self, model: Any) -> Any:
        return model.without("0.*")

    def use(self, site: Any) -> None:
        site.weights = site.state.get("norm", {})

    def work(self, site: Any) -> Any:
        self.use(site)
        site.train()
        site.state["norm"] = site.weights.only("0.*")
        return site.change.without("0.*")


@pytest.mark.release
@pytest.mark.parametrize("secure", [False, "ideal"])
def test_statistics_that_are_not_sent_stay_at_the_site(secure: Any) -> None:
    history = simulate(sites(NORMED), algorithm=FedBn(), rounds=2, secure=secure)
    local = simulate(sites(Case(NORMED.model, members={"local": ("0.*",)})), rounds=2)
    assert not history.state_dict()["0.running_mean"].any()
    torch.testing.assert_close(history.state_dict()["2.weight"], local.state_dict()["2.weight"])
    assert history.final["loss"] == pytest.approx(local.final["loss"], rel=1e-5)
