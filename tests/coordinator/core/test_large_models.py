"""A round of a model that is larger than a piece: its result, its memory, and what it leaves on disk."""

import gc
import tracemalloc
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from murmur import Server
from murmur.aggregation import server
from murmur.coordinator.core import aggregate, cleanup
from murmur.coordinator.store.attempts import Attempt
from murmur.protocol.errors import OperatorError
from murmur.protocol.memory import Need
from murmur.protocol.tensors import Layout, TensorSpec
from murmur.rounds import steps

from ..harness import MASKED, PLAIN, Agent, World, masked_up_to, plain_round, start

pytestmark = pytest.mark.slow

ADAM = {"server": "Adam", "server_lr": 0.1, "max_weight": 10}


@pytest.fixture
def world(tmp_path: Path) -> World:
    return World(tmp_path)


def delivered(world: World, layout: Layout, **recipe: Any) -> Attempt:
    """A round of three clients whose sum is next."""
    agents = [world.agent(name) for name in "abc"]
    start(world, layout, **recipe)
    masked = recipe["secure"]["on"]
    masked_up_to(world, agents, *["advert", "share"] * masked)
    for n, agent in enumerate(agents):
        (agent.upload_masked if masked else agent.upload_plain)(0.3 * n, 1 + n)
    for stage in ["agree", "reveal"] * masked:
        world.tick()
        for agent in agents:
            getattr(agent, stage)()
    return world.store.rounds.load(world.store.rounds.open()[0])


@pytest.mark.release
@pytest.mark.parametrize("secure", [PLAIN, MASKED], ids=["plain", "masked"])
def test_pieces_give_the_same_version_and_manifest_with_a_fraction_of_the_memory(
    world: World, secure: dict[str, Any], monkeypatch: pytest.MonkeyPatch
):
    layout = Layout((TensorSpec("a", "F32", (77,)), TensorSpec("b", "F32", (2_000_003,))))
    attempt = delivered(world, layout, **secure | {"strategy": ADAM})

    def summed():
        tracemalloc.start()
        try:
            outcome = aggregate.aggregate(attempt, world.store.clients.identities(attempt.cohort), world.blobs)
            return outcome, tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    monkeypatch.setattr(aggregate, "whole_model_need", lambda _: Need("", 0))
    whole = aggregate.aggregate(attempt, world.store.clients.identities(attempt.cohort), world.blobs)
    monkeypatch.undo()
    for module in (aggregate, steps, server):
        monkeypatch.setattr(module, "PIECE", 1 << 14)
    monkeypatch.setattr(steps, "mean_vector", partial(steps.mean_vector, chunk=1 << 14))
    pieces, peak_bytes = summed()
    assert (pieces.sha256, pieces.optimizer, pieces.manifest) == (whole.sha256, whole.optimizer, whole.manifest)
    assert pieces.facts == pytest.approx(whole.facts, rel=1e-3)
    assert peak_bytes < layout.nbytes * 0.8


@pytest.mark.release
def test_an_algorithms_models_are_freed_without_a_search_for_cycles(world: World, agents: list[Agent]):
    start(world, strategy={"name": "fedadam"}, **PLAIN)
    gc.collect()
    gc.disable()
    try:
        plain_round(world, agents, [1.0] * len(agents), [1.0] * len(agents))
        assert world.store.rounds.open()[0].round == 2
        assert not [one for one in gc.get_objects() if type(one) is Server]
    finally:
        gc.enable()


def test_muon_is_refused_before_sites_train_a_model_with_a_bias(world: World):
    layout = Layout((TensorSpec("bias", "F32", (3,)), TensorSpec("weight", "F32", (3, 3))))
    with pytest.raises(OperatorError, match="needs matrices, and 'bias' is not one"):
        start(world, layout, strategy={"server": "Muon"}, **PLAIN)


def test_only_the_newest_server_state_stays(world: World, agents: list[Agent], monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(cleanup, "EXPIRE_S", 0.0)
    world.start(rounds=4, **PLAIN, strategy=ADAM)
    for n in range(3):
        plain_round(world, agents, [1.0 + n] * 4, [1.0] * 4)
    assert len(world.blobs.stored()) == 4 + 3  # versions and states
    world.now += cleanup.STATE_S
    world.store.rounds.resume()
    world.tick()
    assert len(world.blobs.stored()) == 4 + 1 and world.blobs.stored() == world.store.rounds.referenced_blobs()
    plain_round(world, agents, [0.5] * 4, [1.0] * 4)
    assert world.store.runs.versions("run0")[0].n == 4


def test_a_sum_is_repeated_if_its_state_expired_as_that_of_another_run(world: World, agents: list[Agent]):
    world.start(rounds=2, **PLAIN, strategy=ADAM)
    world.tick()
    for agent in agents:
        agent.poll()
        agent.upload_plain(0.5, 1.0)
    world.conductor.tick()
    (computed,) = world.conductor._sums.values()
    world.blobs.delete(state := computed.result().optimizer or "")
    world.tick()
    assert world.blobs.has(state) and world.store.runs.versions("run0")[0].n == 1
