"""Each strategy and wrapper that flwr ships gives Flower's own result, or is refused by name."""

import os
import re
from pathlib import Path

import numpy as np
import pytest

os.environ["FLWR_TELEMETRY_ENABLED"] = "0"

import flwr.server.strategy
import flwr.serverapp.strategy
from tiny_flower_app import TinyApp

from murmur.protocol.errors import OperatorError

pytestmark = pytest.mark.slow

ADAPTIVE = "eta=0.2, beta_1=0.7, beta_2=0.9, tau=0.05"
# Those with **FIRST are legacy strategies.
SUMS = [
    "FedAvg()",
    "FedAvg(weighted_by_key='batches', configrecord_key='settings')",
    "FedProx(proximal_mu=0.5)",
    "FedAvgM(server_learning_rate=0.8, server_momentum=0.6)",
    "FedAdagrad(eta=0.2, tau=0.05)",
    f"FedAdam({ADAPTIVE})",
    f"FedYogi({ADAPTIVE})",
    "FedAvg(**FIRST)",
    "FaultTolerantFedAvg(**FIRST)",
    "FedOpt(**FIRST)",
    "FedProx(proximal_mu=0.5, **FIRST)",
    "FedAvgM(server_learning_rate=0.8, server_momentum=0.6, **FIRST)",
    "FedAdagrad(eta=0.2, tau=0.05, **FIRST)",
    f"FedAdam({ADAPTIVE}, **FIRST)",
    "FedYogi(**FIRST)",
]
SINGLE_UPDATES = [
    "FedMedian()",
    "FedTrimmedAvg(beta=0.3)",
    "Krum(num_malicious_nodes=2)",
    "MultiKrum(num_malicious_nodes=1, num_nodes_to_select=3)",
    "Bulyan(num_malicious_nodes=1)",
    "QFedAvg(client_learning_rate=0.3, q=2.0, train_loss_key='cost')",
    "FedMedian(**FIRST)",
    "FedTrimmedAvg(beta=0.3, **FIRST)",
    "Krum(num_malicious_clients=2, **FIRST)",
    "Krum(num_malicious_clients=1, num_clients_to_keep=3, **FIRST)",
]
# The wrappers expect 10 clients and get 7, which makes their noise smaller.
FIXED_CLIPPING = [
    f"DifferentialPrivacy{side}SideFixedClipping(FedAvg({first}), 0.05, 2.0, 10)"
    for side in ("Server", "Client")
    for first in ("", "**FIRST")
]
ADAPTIVE_CLIPPING = [
    f"DifferentialPrivacy{side}SideAdaptiveClipping(FedAvg({first}), 1e-6, 7, 0.1, 0.25, clipped_count_stddev=1e-3)"
    for side in ("Server", "Client")
    for first in ("", "**FIRST")
]
REFUSED = [
    "Bulyan(**FIRST)",
    "QFedAvg(**FIRST)",
    "FedAvgAndroid(**FIRST)",
    "FedXgbBagging(**FIRST)",
    "FedXgbCyclic(**FIRST)",
    "FedXgbNnAvg(**FIRST)",
    "DPFedAvgFixed(FedAvg(**FIRST), 7, 1.0)",
    "DPFedAvgAdaptive(FedAvg(**FIRST), 7, noise_multiplier=0.1)",
]
IN_OTHER_TESTS = ["FedXgbBagging()", "FedXgbCyclic()"]  # test_flower_trees.py


def app_with(folder: Path, strategy: str, **options: object) -> TinyApp:
    mods = ""
    if "ClientSide" in strategy:
        mods = "adaptiveclipping_mod" if "Adaptive" in strategy else "fixedclipping_mod"
    return TinyApp(folder, strategy, legacy="FIRST" in strategy, mods=mods, **options)


def class_of(strategy: str) -> str:
    return strategy.partition("(")[0]


@pytest.mark.parametrize("module", [flwr.serverapp.strategy, flwr.server.strategy], ids=["current", "legacy"])
def test_each_strategy_of_this_release_of_flwr_is_tested(module):
    cases = [*SUMS, *SINGLE_UPDATES, *FIXED_CLIPPING, *ADAPTIVE_CLIPPING, *REFUSED, *IN_OTHER_TESTS]
    tested = {class_of(case) for case in cases if ("FIRST" in case) == (module is flwr.server.strategy)}
    assert tested == set(module.__all__) - {"Strategy", "Result"}


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("strategy", SUMS)
def test_a_strategy_that_needs_only_the_sum_gives_flowers_model_under_masks(tmp_path: Path, strategy: str):
    app = app_with(tmp_path, strategy)
    np.testing.assert_allclose(app.in_murmur(masked=True), app.in_flower(), atol=1e-5)


@pytest.mark.release
@pytest.mark.parametrize("strategy", SINGLE_UPDATES)
def test_a_strategy_that_needs_single_updates_gives_flowers_model_without_masks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, strategy: str
):
    monkeypatch.setattr("gc.collect", lambda: 0)  # Flower calls it for each client, which takes most of the time
    app = app_with(tmp_path, strategy)
    with pytest.raises(OperatorError, match=f"{class_of(strategy)}.* needs each client's update.*--plain"):
        app.in_murmur(masked=True)
    np.testing.assert_allclose(app.in_murmur(), app.in_flower(), atol=1e-5)


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("strategy", FIXED_CLIPPING)
def test_a_wrapper_with_fixed_clipping_gives_flowers_distribution_under_masks(tmp_path: Path, strategy: str):
    options = {"size": 4000, "examples": "10", "run_config": {"num-server-rounds": 1}}
    ours = app_with(tmp_path, strategy, **options).in_murmur(masked=True)
    theirs = app_with(tmp_path, strategy, **options).in_flower()
    expected_mean = app_with(tmp_path, strategy.replace("0.05", "0.0"), **options).in_flower()
    for model in (ours, theirs):
        assert (model - expected_mean).std() == pytest.approx(0.05 * 2.0 / 10, rel=0.07)


@pytest.mark.release
@pytest.mark.parametrize("strategy", ADAPTIVE_CLIPPING)
def test_adaptive_clipping_gives_flowers_model(tmp_path: Path, strategy: str):
    """Every update is clipped instead of a quarter, so the norm rises by exp(0.2 * 0.75) in each round."""
    app = app_with(tmp_path, strategy, examples="10")
    assert [round.clip_norm for round in app.simulate().rounds] == pytest.approx(0.1 * np.exp([0, 0.15, 0.3]), rel=1e-3)
    np.testing.assert_allclose(app.in_murmur(), app.in_flower(), atol=1e-4)

    assert {round.clip_norm for round in app.simulate(dp__adaptive=False).rounds} <= {None, 0.1}


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("strategy", REFUSED)
def test_a_strategy_without_an_equivalent_is_refused_by_name_until_the_recipe_replaces_it(tmp_path: Path, strategy):
    app = app_with(tmp_path, strategy)
    with pytest.raises(OperatorError, match=class_of(strategy)) as refusal:
        app.in_murmur()
    table, key, value = re.findall(r'[Ss]et (\w+)\.(\w+) = "(\w+)"', refusal.value.detail)[0]
    assert not app.simulate(3, rounds=0, **{f"{table}__{key}": value}).ended
