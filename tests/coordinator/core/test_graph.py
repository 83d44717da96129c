"""Masked rounds on a k-regular graph in the coordinator: which clients may drop out, and when a round fails."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from murmur.coordinator.core import masked_round
from murmur.coordinator.core.rounds import State
from murmur.coordinator.store.attempts import Attempt, Key
from murmur.privacy import bodies, policy
from murmur.privacy.graph import Neighbours, neighbours
from murmur.protocol.messages import AnswerKind
from murmur.protocol.recipes.privacy import Secure
from murmur.protocol.thresholds import MaskGraph

from ..harness import Agent, World, masked_up_to

pytestmark = pytest.mark.slow

MASKED = {"on": True, "clip_value": 4.0}
RING = {"secure": MASKED | {"degree": 4, "threshold": 4}, "strategy": {"max_weight": 10}}


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    world = World(tmp_path)
    yield world
    world.store.close()


@pytest.fixture
def sparse_masks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Use the ring that a recipe asks for, as release 0.3.0 did. Sites accept rings only above 50 clients."""
    monkeypatch.setattr(Secure, "graph", lambda secure, n, spare: MaskGraph(secure.degree, secure.threshold))
    monkeypatch.setattr(policy, "is_dense_enough", lambda n, degree, threshold: True)


def patience_ends(world: World) -> None:
    world.tick()  # on a busy machine, a late tick restarts all deadlines
    world.tick(seconds=11)


def near_of(attempt: Attempt) -> Neighbours:
    deals = attempt.answers(AnswerKind.SHARES)
    session = bodies.load_shares(next(iter(deals.values())), 100).fields["session"]
    return neighbours(bytes.fromhex(session), attempt.answers(AnswerKind.ADVERT), masked_round.degree(attempt))


def test_sixty_clients_mask_with_26_each_and_three_may_leave(world: World):
    agents = [world.agent(f"a{i:02}") for i in range(60)]
    run = world.start(secure=MASKED, strategy={"max_weight": 10})
    masked_up_to(world, agents, "advert")
    terms = agents[0].assignment.secure
    assert terms and (terms.degree, terms.threshold) == (26, 21)  # for 10 % corrupt, 10 % dropped
    for agent in agents[1:]:
        agent.share()
    patience_ends(world)  # the first one has sent its keys and drops out
    world.restart()
    for agent in agents[2:]:
        agent.upload_masked(float(agents.index(agent) % 5), 2)
    patience_ends(world)  # the second one has distributed its shares and drops out
    for agent in agents[2:]:
        agent.agree()
    world.tick()
    world.restart()
    for agent in agents[3:]:
        agent.reveal()  # the third one is in the sum and drops out
    world.tick()
    mean = sum(i % 5 for i in range(2, 60)) / 58
    np.testing.assert_allclose(world.model(run)["w"], mean, atol=1e-5)
    first = world.store.runs.detail(run).rounds[0]
    assert [(a.client, a.state) for a in first.assignments if a.state != "counted"] == [
        ("a00", "dropped"),
        ("a01", "dropped"),
    ]


@pytest.fixture
def ring(world: World, sparse_masks: None) -> tuple[str, list[Agent], list[Agent]]:
    """Twelve agents on a ring of degree 4 with t = 4 of 5 holders, nine of which have distributed shares.

    Returns the run, two neighbours without which the client between them lacks a share, and the others.
    """
    agents = [world.agent(f"a{i:02}") for i in range(12)]
    run = world.start(**RING)
    masked_up_to(world, agents, "advert")
    for agent in agents[:9]:
        agent.share()
    near = near_of(world.store.rounds.load(Key(run, 1, 1)))
    for agent in agents[9:]:
        agent.share()
    victim = agents[0]
    gone = [agent for agent in agents if agent.name in sorted(near[victim.name])[:2]]
    return run, gone, [agent for agent in agents if agent not in gone]


def gives_up(world: World, run: str, state: State) -> None:
    failed = world.store.rounds.load(Key(run, 1, 1))
    assert failed.state == State.FAILED
    detail = world.store.runs.detail(run)
    assert detail.current and detail.current.attempt == 2
    reasons = [e.data["reason"] for e in world.store.events.since(0) if e.data.get("state") == "failed"]
    assert reasons[0].startswith("too few shares of ")
    assert reasons[0].endswith(f" left while {state}, 4 needed: the sum cannot be unmasked")


@pytest.mark.parametrize("state", [State.COLLECTING, State.AGREEING, State.REVEALING])
def test_a_round_that_cannot_be_unmasked_is_given_up_before_its_sum_is_begun(
    world: World, ring: tuple[str, list[Agent], list[Agent]], state: State
):
    run, gone, staying = ring
    world.tick()
    stages = {"upload_masked": State.COLLECTING, "agree": State.AGREEING, "reveal": State.REVEALING}
    for stage, at in stages.items():
        for agent in staying if at == state else [*gone, *staying]:
            getattr(agent, stage)(*((1.0, 1) if stage == "upload_masked" else ()))
        if at == state:
            world.tick()
            assert world.state(run) == state  # they may still answer
            patience_ends(world)
            break
        world.tick()
    if state == State.REVEALING:  # some have helped to unmask it, and refuse a sum over others
        current = world.store.runs.detail(run).current
        assert current and (current.state, current.attempt) == ("revealing", 1)
        assert current.reason.startswith("too few sites are online to unmask the sum; offline: ")
    else:
        gives_up(world, run, state)


def test_a_round_is_given_up_when_a_client_sees_too_few_neighbours_share(world: World, sparse_masks: None):
    agents = [world.agent(f"a{i:02}") for i in range(12)]
    run = world.start(**RING)
    masked_up_to(world, agents, "advert")
    agents[0].share()
    near = near_of(world.store.rounds.load(Key(run, 1, 1)))
    gone = sorted(near[agents[0].name])[:2]
    for agent in agents[1:]:
        if agent.name not in gone:
            agent.share()
    patience_ends(world)
    gives_up(world, run, State.SHARES)


def test_a_round_with_its_goal_waits_for_a_client_whose_shares_it_lacks(world: World, sparse_masks: None):
    agents = [world.agent(f"a{i:02}") for i in range(12)]
    run = world.start(**RING, cohort={"min": 3, "size": 10, "over_select": 1.2, "patience_s": 10})
    masked_up_to(world, agents, "advert", "share")
    near = near_of(world.store.rounds.load(Key(run, 1, 1)))
    gone = [agent for agent in agents if agent.name in sorted(near[agents[0].name])[:2]]
    for agent in agents:
        if agent not in gone:
            agent.upload_masked(1.0, 1)
    world.tick()
    # ten of twelve are enough, but three of five holders of one client's secrets are not
    assert world.state(run) == "collecting"
    gone[0].upload_masked(1.0, 1)
    world.tick()
    assert world.state(run) == "agreeing"


def test_an_attempt_that_an_earlier_release_began_keeps_the_complete_graph(world: World):
    agents = [world.agent(f"a{i:02}") for i in range(51)]
    run = world.start(secure=MASKED, strategy={"max_weight": 10})
    world.tick()
    attempt = world.store.rounds.load(Key(run, 1, 1))
    assert (len(attempt.parts), attempt.threshold, masked_round.degree(attempt), masked_round.needed(attempt)) == (
        51,
        21,
        26,
        40,
    )
    before = replace(attempt, threshold=35)  # two thirds of 51, plus one
    assert (masked_round.degree(before), masked_round.needed(before)) == (0, 35)
    assert agents[0].poll() is not None
