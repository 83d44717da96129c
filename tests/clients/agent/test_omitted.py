"""A site reports roughly how many examples its task has left out or cut."""

import pytest

from murmur.protocol.omitted import Omitted
from murmur.protocol.recipes.privacy import Dp

from ..coordinator_double import CoordinatorDouble

LOCAL_DP = {"dp": Dp(mode="local", noise_multiplier=1.0)}


@pytest.fixture
def talk(tmp_path, identities, party):
    """Let alpha, which has left out 3 examples, take part in a plain round, and return what it reports."""

    def talk(policy=None, **terms):
        coordinator = CoordinatorDouble(tmp_path / "coordinator", identities, masked=False, **terms)
        party.policies["alpha"] = {"require_secure": False} | (policy or {})
        party.trainers["alpha"].omitted = {"left_out": 3, "cut": 0}
        party.talk(coordinator, "alpha")
        assert coordinator.parts["alpha"].complete
        return coordinator.parts["alpha"].omitted

    return talk


@pytest.mark.parametrize(
    ("count", "min_people", "rounded"),
    [(0, 5, 0), (1, 1, 10), (10, 5, 10), (11, 5, 20), (1, 25, 25), (1000, 5, 1000), (1001, 5, 1100), (12345, 5, 13000)],
)
def test_counts_are_rounded_up(count, min_people, rounded):
    assert Omitted(left_out=count, cut=count).rounded_up(min_people) == Omitted(left_out=rounded, cut=rounded)


def test_rounded_numbers_are_reported_once_for_each_run(talk):
    assert talk({"min_people": 15}) == [Omitted(left_out=15)]
    assert talk({"min_people": 15}, attempt=2) == []


@pytest.mark.parametrize("shares", [False, True])
def test_with_local_differential_privacy_they_leave_only_if_metrics_do(talk, shares):
    assert talk({"share_metrics": shares}, **LOCAL_DP) == [Omitted(left_out=10)] * shares
