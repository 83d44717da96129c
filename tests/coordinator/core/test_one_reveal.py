"""A client helps to unmask an update only once: a second attempt after the first one's sum was unmasked.

The coordinator is real; the members use the agents' own code for masked rounds, with their journal on disk.
"""

from concurrent.futures import Future
from pathlib import Path

import pytest

from murmur.clients.agent.masked_round import MaskedPart
from murmur.clients.agent.peer_journal import PeerJournal
from murmur.clients.identity import Identity
from murmur.clients.settings import SitePolicy
from murmur.coordinator.store.attempts import Key
from murmur.privacy.verification import verify
from murmur.protocol.errors import BadUpdate, PrivacyRefusal
from murmur.protocol.tensors import read_layout

from ..harness import MASKED, Inline, World
from ..members import Member, attempt

pytestmark = pytest.mark.slow


@pytest.fixture
def world(tmp_path: Path):
    world = World(tmp_path)
    yield world
    world.store.close()


class Failing(Inline):
    """Fails the first sum, after it was unmasked."""

    def submit(self, attempt, identities):
        if attempt.key.attempt > 1:
            return super().submit(attempt, identities)
        done: Future = Future()
        done.set_exception(BadUpdate("the first sum is of no use"))
        return done


def members(world: World, tmp_path: Path, names: str) -> list[Member]:
    world.conductor._summer = Failing(world.blobs)  # pyright: ignore[reportPrivateUsage]
    return [Member(world.agent(name), tmp_path / f"site-{name}") for name in names]


def test_the_same_clients_may_open_the_same_sum_again(world: World, tmp_path: Path):
    group = members(world, tmp_path, "abcd")
    run = world.start(**MASKED)
    attempt(world, group)
    attempt(world, group)
    world.tick()
    assert world.store.runs.detail(run).rounds[0].attempt == 2
    assert world.store.runs.versions(run)[0].who == ("a", "b", "c", "d")


def test_all_but_one_of_them_send_nothing_more(world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """The difference between the sums of a, b, c, d and of a, b, c would be d's update."""
    monkeypatch.setattr(world.store.rounds.unmasked_sums, "like", lambda current: [])  # the coordinator asks anyway
    group = members(world, tmp_path, "abcd")
    run = world.start(**MASKED | {"cohort": {"min": 3, "patience_s": 10, "attempts": 2}})
    attempt(world, group)
    world.store.clients.decide("d", "revoked", by="admin")
    attempt(world, group[:3])
    world.tick()
    assert [m.refused for m in group] == ["summed_before"] * 3 + [""]
    view = world.store.runs.detail(run)
    assert view.run.state == "paused" and [v.n for v in world.store.runs.versions(run)] == [0]
    assert view.run.reason.startswith("a, b, c refused the sum")
    assert world.store.manifests.of(run) == []


def test_a_sum_that_was_unmasked_is_repeated_by_the_same_clients_only(world: World, tmp_path: Path):
    group = members(world, tmp_path, "abc")
    run = world.start(**MASKED)
    attempt(world, group)
    group += members(world, tmp_path, "defghij")
    attempt(world, group[:3])
    world.tick()
    newest = world.store.runs.versions(run)[0]
    assert newest.who == ("a", "b", "c") and newest.missing == () and not any(m.refused for m in group[:3])


def test_others_take_their_place_while_one_of_them_is_away(world: World, tmp_path: Path):
    group = members(world, tmp_path, "abc")
    run = world.start(**MASKED)
    attempt(world, group)
    world.now += 100  # a, b and c are offline
    group[0].agent.poll()
    attempt(world, members(world, tmp_path, "defg"))
    world.tick()
    newest = world.store.runs.versions(run)[0]
    assert newest.who == tuple("defg") and verify({"1": world.store.manifests.text(run, 1)}).ok


def test_no_attempt_is_used_up_while_a_site_that_must_take_part_again_is_away(world: World, tmp_path: Path):
    group = members(world, tmp_path, "abcd")
    run = world.start(**MASKED | {"cohort": {"min": 3, "patience_s": 10, "attempts": 2}})
    attempt(world, group)
    world.now += 100
    for member in group[:3]:
        member.agent.poll()
    for _ in range(5):
        world.tick(20)
        for member in group[:3]:
            assert member.agent.poll() is None
    view = world.store.runs.detail(run)
    why = "only the same sites can repeat a sum that was partly unmasked; offline: d"
    assert view.current and (view.current.attempt, view.current.reason, view.run.state) == (2, why, "running")
    group[3].agent.poll()
    attempt(world, group)
    world.tick()
    assert world.store.runs.versions(run)[0].who == ("a", "b", "c", "d")


def to_the_unmasking(world: World, group: list[Member]) -> None:
    world.tick()
    for member in group:
        member.start()
    for _ in range(3):  # roster, inbox, survivors
        world.tick()
        for member in group:
            member.go_on()
    world.tick()


def test_sites_that_disappear_while_a_sum_is_unmasked_are_waited_for(world: World, tmp_path: Path):
    """Two of four do not reveal in time: the other two are too few, and would refuse any other sum."""
    group = members(world, tmp_path, "abcd")
    world.conductor._summer = Inline(world.blobs)  # pyright: ignore[reportPrivateUsage]
    run = world.start(**MASKED)
    to_the_unmasking(world, group)
    for member in group[:2]:
        member.go_on()
    for _ in range(10):
        world.tick(20)
    current = world.store.runs.detail(run).current
    assert current and (current.state, current.attempt) == ("revealing", 1)
    assert current.reason == "too few sites are online to unmask the sum; offline: c, d"
    group[2].agent.poll(busy=True)
    group[2].go_on()  # its connection is back, and three of four are enough
    world.tick()
    world.tick()
    assert world.store.runs.versions(run)[0].who == ("a", "b", "c", "d")


def test_a_revoked_site_is_not_waited_for(world: World, tmp_path: Path):
    group = members(world, tmp_path, "abcd")
    run = world.start(**MASKED | {"cohort": {"min": 3, "patience_s": 10, "attempts": 1}})
    to_the_unmasking(world, group)
    for member in group[:2]:
        member.go_on()
    for name in "cd":
        world.store.clients.decide(name, "revoked", by="admin")
    world.tick(20)
    assert world.store.rounds.load(Key(run, 1, 1)).state == "failed"


def test_a_sum_goes_on_soon_after_enough_clients_have_signed(world: World, tmp_path: Path):
    group = members(world, tmp_path, "abcd")
    world.conductor._summer = Inline(world.blobs)  # pyright: ignore[reportPrivateUsage]
    run = world.start(**MASKED | {"cohort": {"min": 3, "patience_s": 60}})
    world.tick()
    for member in group:
        member.start()
    for _ in range(2):
        world.tick()
        for member in group:
            member.go_on()
    world.tick()
    for member in group[:3]:
        member.go_on()  # d does not sign
    world.tick(4)
    assert world.state(run) == "agreeing"
    world.tick(2)
    assert world.state(run) == "revealing"
    for member in group[:3]:
        member.go_on()
    world.tick()
    newest = world.store.runs.versions(run)[0]
    assert newest.who == ("a", "b", "c", "d") and newest.missing == ()


def test_one_that_was_restarted_counts_as_dropped(world: World, tmp_path: Path):
    group = members(world, tmp_path, "abcd")
    run = world.start(**MASKED)
    world.tick()
    for member in group:
        member.start()
    first = group[0]
    first.memory = PeerJournal(first.folder)
    assert first.agent.poll() is None  # it gets no work, because the coordinator knows that its secrets are gone
    with pytest.raises(PrivacyRefusal) as refused:  # and it would refuse the same work again
        MaskedPart(
            first.agent.assignment,
            first.agent.assignment.secure,
            read_layout(world.blobs.path(first.agent.assignment.model)),
            me="a",
            identity=Identity(first.agent.key),
            policy=SitePolicy(),
            memory=first.memory,
        )
    assert refused.value.reason == "joined_before"
    world.conductor._summer = Inline(world.blobs)  # pyright: ignore[reportPrivateUsage]
    for _ in range(4):
        world.tick()
        for member in group[1:]:
            member.go_on()
    world.tick()
    assert world.store.runs.versions(run)[0].who == ("b", "c", "d")
