"""The newest version, its contributors, and the missing clients with reasons."""

import pytest
from sqlalchemy import event

from murmur.protocol.messages import Failure
from murmur.protocol.reasons import Why, reason_fields
from murmur.protocol.views import Missing, VersionView
from murmur.web.run.fairness import fairness

from ..harness import MASKED, PLAIN, Agent, World, masked_round, masked_up_to, plain_round

pytestmark = pytest.mark.slow


def newest(world: World, run: str) -> VersionView:
    return world.store.runs.versions(run)[0]


def test_a_version_names_who_is_in_it_and_who_was_dropped_and_why(world: World, agents: list[Agent]):
    run = world.start(**PLAIN)
    world.tick()
    for agent in agents[:3]:
        agent.poll()
        agent.upload_plain(1.0, 1)
    world.tick(seconds=11)
    version = newest(world, run)
    assert (version.n, version.contributors, version.who) == (1, 3, ("a", "b", "c"))
    assert version.missing == (Missing(client="d", **reason_fields(Why.NO_CONTACT(s=10, state="collecting"))),)


@pytest.mark.matrix(at_most=1)
def test_a_masked_version_names_them_too(world: World, agents: list[Agent]):
    run = world.start(**MASKED)
    masked_up_to(world, agents, "advert", "share")
    for agent in agents[1:]:
        agent.upload_masked(2.0, 1)
    world.tick(seconds=11)
    for stage in ("agree", "reveal"):
        for agent in agents[1:]:
            getattr(agent, stage)()
        world.tick()
    version = newest(world, run)
    assert version.who == ("b", "c", "d")
    assert [m.client for m in version.missing] == ["a"] and "no contact" in version.missing[0].reason


def test_a_late_client_is_missing_with_that_reason(world: World, agents: list[Agent]):
    run = world.start(cohort={"min": 3, "size": 3, "over_select": 1.3, "patience_s": 10}, **PLAIN)
    world.tick()
    for agent in agents:
        assert agent.poll() is not None  # ceil(3 * 1.3) = 4 are selected
    for agent in agents[1:]:
        agent.upload_plain(1.0, 1)
    world.tick()
    version = newest(world, run)
    assert version.who == ("b", "c", "d")
    assert version.missing == (Missing(client="a", **reason_fields(Why.LATE())),)


@pytest.mark.matrix(at_most=1)
def test_one_that_failed_after_its_update_was_in_the_sum_is_not_missing(world: World, agents: list[Agent]):
    run = world.start(**MASKED)
    world.tick()
    for stage in ("poll", "advert", "share"):
        for agent in agents:
            getattr(agent, stage)()
        world.tick()
    for agent in agents:
        agent.upload_masked(2.0, 1)
    world.tick()
    refused = Failure(fence=1, code="privacy_refusal:left_out", detail="no")
    world.conversation.fail("a", agents[0].assignment.id, refused)
    for stage in ("agree", "reveal"):
        for agent in agents[1:]:
            getattr(agent, stage)()
        world.tick()
    version = newest(world, run)
    assert (version.who, version.missing) == (("a", "b", "c", "d"), ())
    first = world.store.runs.detail(run).rounds[0].assignments[0]
    assert (first.client, first.state, first.reason) == ("a", "counted", "privacy_refusal:left_out: no")


def test_only_the_attempt_that_created_the_version_is_shown(world: World, agents: list[Agent]):
    run = world.start(rounds=2, **PLAIN)
    world.tick()
    world.tick(seconds=11)  # no client answered: a second attempt starts
    for agent in agents[1:]:
        agent.poll()
    plain_round(world, agents[1:], [1.0] * 3, [1] * 3)  # a is offline and is not selected again
    version = newest(world, run)
    assert (version.n, version.who, version.missing) == (1, ("b", "c", "d"), ())


@pytest.mark.matrix(at_most=1)
def test_the_missing_clients_of_another_run_are_not_reported(world: World, agents: list[Agent]):
    other = world.start(**PLAIN)
    world.tick()
    for agent in agents[:3]:
        agent.poll()
        agent.upload_plain(1.0, 1)
    world.tick(seconds=11)
    assert [m.client for m in newest(world, other).missing] == ["d"]
    world.store.runs.stop(other, by="ada")
    for agent in agents[:3]:
        agent.poll()
    run = world.start(**PLAIN)
    plain_round(world, agents[:3], [1.0] * 3, [1] * 3)  # d is not selected
    assert newest(world, run).missing == ()


def test_version_0_of_a_run_has_no_contributors(world: World, agents: list[Agent]):
    version = newest(world, world.start(**PLAIN))
    assert (version.n, version.who, version.missing) == (0, (), ())


@pytest.mark.release
def test_a_list_of_all_runs_is_short_and_the_queries_do_not_grow_with_the_versions(world: World, agents: list[Agent]):
    run = world.start(rounds=3, **MASKED)
    asked: list[str] = []
    event.listen(world.store.db.engine, "before_cursor_execute", lambda *given: asked.append(given[2]))

    def queries(of: str | None) -> int:
        before = len(asked)
        world.store.runs.versions(of)
        return sum(statement.startswith("SELECT") for statement in asked[before:])

    few = queries(run)
    masked_round(world, agents, [1.0] * 4, [1] * 4)
    masked_round(world, agents, [1.0] * 4, [1] * 4)
    assert len(world.store.runs.versions(run)) == 3
    assert queries(run) == few == 3 and queries(None) == 2
    (version, *_) = world.store.runs.versions()
    assert (version.contributors, version.who, version.missing) == (4, (), ())


def test_a_clock_that_was_set_back_makes_no_older_version_the_newest(world: World, agents: list[Agent]):
    run = world.start(rounds=1, secure={"on": False})
    world.tick()
    world.now -= 86_400
    for agent in agents:
        agent.poll()
        agent.upload_plain(1.0, 1)
    world.tick()
    other = world.start(rounds=1)
    assert [v.n for v in world.store.runs.versions(run)] == [1, 0]
    assert [v.n for v in world.store.runs.versions() if v.run == run] == [1, 0]
    assert [v.n for v in world.store.runs.versions(other)] == [0]


def test_the_clients_of_a_plain_round_are_compared_while_they_allow_it(world: World, agents: list[Agent]):
    for agent in agents[:2]:
        agent.announce(compare_metrics=True)
    run = world.start(**PLAIN)
    plain_round(world, agents, [1.0, 2.0, 3.0, 4.0], [1, 2, 3, 4])
    reports = world.store.runs.detail(run).reports
    assert [(r.client, r.version, r.weight) for r in reports] == [("a", 0, 1), ("b", 0, 2), ("c", 0, 3), ("d", 0, 4)]
    assert [r.metrics for r in reports] == [{"loss": 2.0}] * 2 + [{}] * 2  # each sent 2 times its weight
    assert (found := fairness(world.store.runs.detail(run))) and found.hidden == 2
    agents[1].announce(compare_metrics=False)
    assert fairness(world.store.runs.detail(run)) is None


def test_nothing_about_a_single_client_is_shown_for_a_masked_round(world: World, agents: list[Agent]):
    run = world.start(**MASKED)
    masked_round(world, agents, [1.0, 2.0, 3.0, 4.0], [1, 2, 3, 4])
    assert newest(world, run).contributors == 4 and world.store.runs.detail(run).reports == ()
