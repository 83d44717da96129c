"""Heartbeats: written in batches, accepted or refused individually; they only decide who is online."""

import asyncio

import pytest

from murmur.clients.agent.agent_state import still_working
from murmur.coordinator.core.heartbeat_writer import Heartbeats
from murmur.coordinator.core.unresponsive_clients import pace_s
from murmur.coordinator.store import tables
from murmur.coordinator.store.attempts import MOST_PHASES, Key
from murmur.coordinator.store.heartbeats import ClientSeen, Heartbeat
from murmur.protocol.errors import NotFound, TooLate
from murmur.protocol.messages import Progress, UploadOffer
from murmur.protocol.run_kinds import SHARED

from ..harness import MODEL, Agent, World

pytestmark = pytest.mark.slow

PLAIN = {"secure": {"on": False}, "cohort": {"min": 2, "patience_s": 10}}


def sign(agent: Agent, step: int, fence: int | None = None, phase: str = "training") -> Heartbeat:
    said = Progress.model_validate({"phase": phase, "step": step, "steps": 100})
    return Heartbeat(agent.name, agent.assignment.id, fence or agent.assignment.fence, said)


def working(world: World, agents: list[Agent], **recipe: object) -> str:
    run = world.start(**(PLAIN | recipe))
    world.tick()
    for agent in agents:
        agent.poll()
    return run


def part(world: World, run: str, client: str):
    current = world.store.runs.detail(run).current
    assert current
    return next(a for a in current.assignments if a.client == client)


def test_many_signs_share_a_transaction_and_each_is_answered_for_itself(world: World, agents: list[Agent]):
    run = working(world, agents)
    stranger = Heartbeat("a", agents[1].assignment.id, 1, Progress(phase="training", step=1))
    found = world.store.heartbeats.note(
        [], [sign(agents[0], 3), stranger, sign(agents[1], 4, fence=9), sign(agents[2], 5)]
    )
    assert [type(f) for f in found] == [type(None), NotFound, TooLate, type(None)]
    assert [part(world, run, name).step for name in "abc"] == [3, 0, 5]


def test_the_log_keeps_one_event_of_progress(world: World, agents: list[Agent]):
    working(world, agents)
    for step in range(1, 6):
        world.now += 2
        world.store.heartbeats.note([], [sign(agent, step) for agent in agents])
    assert [e.kind for e in world.store.events.recent()].count("progress") == 1


@pytest.mark.matrix(at_most=1)
def test_repeated_heartbeats_count_as_contact_but_not_as_progress(world: World, agents: list[Agent]):
    run = working(world, agents)
    for _ in range(8):  # never silent for 10 s; an unknown client may be silent for five times that between two steps
        world.now += 9
        world.store.heartbeats.note([], [sign(agent, 7) for agent in agents[:1]])
        world.store.heartbeats.note([], [sign(agent, int(world.now)) for agent in agents[1:]])
        world.tick()
    assert (part(world, run, "a").state, part(world, run, "a").reason) == (
        "dropped",
        "no progress for 50 s while collecting",
    )
    assert {part(world, run, name).state for name in "bcd"} == {"working"}


def test_a_client_that_is_silent_is_dropped_once_the_others_have_finished(world: World, agents: list[Agent]):
    run = working(world, agents)
    world.store.heartbeats.note([], [sign(agent, 1) for agent in agents])
    world.now += 6
    world.store.heartbeats.note([], [sign(agent, 2) for agent in agents[1:]])
    world.tick(seconds=6)
    for agent in agents[1:]:
        agent.upload_plain(1.0, 1)
    world.tick(seconds=9)
    assert part(world, run, "a").state == "working"
    world.tick(seconds=2)
    assert world.store.rounds.load(Key(run, 1, 1)).part("a").reason == "no contact for 10 s while collecting"


def test_an_outage_is_no_lack_of_progress(world: World, agents: list[Agent]):
    run = working(world, agents)
    for _ in range(2):
        world.tick(seconds=3600)
        world.store.heartbeats.note([], [sign(agents[0], 1)])
    world.tick(seconds=1)
    assert {part(world, run, name).state for name in "abcd"} == {"working"}
    agents[0].upload_plain(1.0, 1)
    assert world.store.rounds.gaps_s("a") == []


def test_a_silent_sample_is_replaced_once_other_sites_have_been_online_for_a_while(world: World, agents: list[Agent]):
    run = working(world, agents, cohort={"min": 2, "size": 2, "patience_s": 10})
    idle = [agent for agent in agents if agent.name not in world.store.rounds.load(Key(run, 1, 1)).cohort]
    world.tick(seconds=3600)
    for agent in idle:
        agent.poll()
    world.tick(seconds=9)
    assert world.store.rounds.open() == [Key(run, 1, 1)]
    world.tick(seconds=2)
    assert world.store.rounds.load(Key(run, 1, 2)).cohort == tuple(agent.name for agent in idle)


@pytest.mark.parametrize(
    "gaps, allowed_s",
    [([], 300), ([1.0], 60), ([15.0, 2.0], 60), ([30.0, 1.0], 90), ([5000.0], 1200)],
    ids=["unknown", "quick", "still below the patience", "three times its longest", "at most 20 patiences"],
)
def test_how_long_a_client_may_take_between_two_steps(gaps: list[float], allowed_s: float):
    assert pace_s(60.0, gaps) == allowed_s


def test_a_slow_client_is_known_by_its_last_assignments(world: World, agents: list[Agent]):
    working(world, agents)
    world.store.heartbeats.note([], [sign(agents[0], 1)])
    for step in (1, 1, 1, 2):
        world.now += 10
        world.store.heartbeats.note([], [sign(agents[0], step)])
    assert world.store.rounds.gaps_s("a") == []
    agents[0].upload_plain(1.0, 1)
    assert world.store.rounds.gaps_s("a") == [40.0]

    with world.store.db.write() as transaction:  # the sums before a training must not shorten the time for its start
        transaction.execute(tables.run.update().values(recipe={"strategy": {"name": SHARED}}))
    assert world.store.rounds.gaps_s("a") == []


@pytest.mark.matrix(at_most=1)
def test_a_client_that_was_dropped_alive_is_given_longer_the_next_time(world: World, agents: list[Agent]):
    working(world, agents)
    for _ in range(8):
        world.now += 9
        world.store.heartbeats.note([], [sign(agents[0], 7)] + [sign(agent, int(world.now)) for agent in agents[1:]])
        world.tick()
    (gap_s,) = world.store.rounds.gaps_s("a")
    assert 50 < gap_s < 60 and pace_s(10.0, [gap_s]) == 3 * gap_s


def test_a_client_in_a_long_poll_is_online_for_its_duration(world: World, agents: list[Agent]):
    world.store.heartbeats.note([ClientSeen("a", {}, 300.0)], [])
    world.now += 350
    assert world.store.clients.eligible() == ["a"]
    world.now += 20  # after 300 s and 60 s of grace
    assert world.store.clients.eligible() == []


def test_a_returning_client_is_logged(world: World, agents: list[Agent]):
    before = world.store.events.newest()
    world.store.heartbeats.note([ClientSeen("a", {})], [])
    world.now += 100
    world.store.heartbeats.note([ClientSeen("a", {})], [])
    assert [e.data for e in world.store.events.since(before)] == [{"client": "a", "online": True}]


def test_heartbeats_from_coroutines_are_answered_after_their_commit(world: World, agents: list[Agent]):
    run = working(world, agents)
    heartbeats = Heartbeats(world.store.heartbeats)

    async def beat() -> list[list[object]]:
        return list(await asyncio.gather(*(heartbeats.note([], [sign(a, n + 1)]) for n, a in enumerate(agents))))

    assert asyncio.run(beat()) == [[None]] * 4
    heartbeats.close()
    assert [part(world, run, name).step for name in "abcd"] == [1, 2, 3, 4]


def test_the_row_keeps_when_each_phase_began(world: World, agents: list[Agent]):
    run, began = working(world, agents), world.now
    for after, phase, step in ((1, "downloading", 0), (3, "training", 1), (4, "training", 2)):
        world.now = began + after
        world.store.heartbeats.note([], [sign(agents[0], step, phase=phase)])
    kept = [(p.name, p.at.timestamp() - began) for p in part(world, run, "a").phases]
    assert kept == [("waiting", 0), ("downloading", 1), ("training", 3)]
    assert [p.name for p in part(world, run, "b").phases] == ["waiting"]


def test_what_a_client_sent_stays_known_while_it_waits(world: World, agents: list[Agent]):
    run = working(world, agents)
    agents[0].upload_plain(0.5, 2)
    sent = part(world, run, "a").bytes
    world.store.heartbeats.note([], [sign(agents[0], 0, phase="waiting")])
    assert sent > 0 and part(world, run, "a").bytes == sent


def test_an_agent_that_goes_to_and_fro_does_not_fill_its_row(world: World, agents: list[Agent]):
    run = working(world, agents)
    for step in range(100):
        world.now += 1
        world.store.heartbeats.note([], [sign(agents[0], step, phase=("training", "waiting")[step % 2])])
    assert len(part(world, run, "a").phases) == MOST_PHASES


def test_an_upload_is_shown_with_the_size_of_its_file(world: World, agents: list[Agent]):
    run = working(world, agents)
    first, size = agents[0].assignment, MODEL.update().file_bytes
    world.conversation.offer_upload("a", first.id, UploadOffer(fence=first.fence, sha256="0" * 64, size=size))
    for agent, phase in zip(agents[:2], ("uploading", "training"), strict=True):
        world.conversation.progress(agent.name, agent.assignment.id, 1, Progress(phase=phase, bytes=10))
    assert (part(world, run, "a").bytes, part(world, run, "a").size) == (10, size)
    assert part(world, run, "b").size == 0


def test_only_a_further_step_counts_as_the_last_step(world: World, agents: list[Agent]):
    run = working(world, agents)
    agent = agents[0]

    def seconds_since_step(progress: Progress) -> float | None:
        world.now += 2
        world.store.heartbeats.note([], [Heartbeat(agent.name, agent.assignment.id, None, progress)])
        step_at = part(world, run, agent.name).step_at
        return step_at and world.now - step_at.timestamp()

    loading = Progress(phase="training")
    first = Progress(phase="training", step=0, steps=100, device="gpu")
    assert seconds_since_step(still_working(loading, loading)) is None
    assert seconds_since_step(first) == 0
    assert seconds_since_step(still_working(first, first)) == 2
    assert seconds_since_step(first) == 4
    assert seconds_since_step(first.model_copy(update={"step": 1})) == 0
    assert part(world, run, agent.name).device == "gpu"
