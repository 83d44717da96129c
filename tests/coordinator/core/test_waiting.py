"""A run fails only when waiting can't help."""

import pytest

from murmur.protocol.availability import Availability, Wait
from murmur.protocol.errors import Conflict, NotFound
from murmur.protocol.messages import Failure
from murmur.protocol.reasons import Why
from murmur.web.text.waits import wait_lines

from ..harness import MASKED, PLAIN, Agent, World, masked_round, masked_up_to, plain_round, service

QUEUED = Wait(code="busy", detail="Mon 14:05 CET")
NIGHT = Wait(code="hours", detail="Mon 18:00 CET")
ONCE = {"min": 3, "attempts": 1, "patience_s": 10}
DAY_S = 86_400


def report(agent: Agent, **availability):
    return service(agent.world).report_availability(agent.name, Availability(**availability))


def waits(world: World, run: str) -> list[str]:
    return wait_lines(service(world).run(run).waits)


def begin(world: World, agents: list[Agent], **recipe) -> str:
    run = world.start(**(PLAIN | {"cohort": ONCE} | recipe))
    world.tick()
    assert all([agent.poll() for agent in agents])
    return run


@pytest.fixture
def three(world: World) -> list[Agent]:
    return [world.agent(name) for name in "abc"]


@pytest.mark.matrix(at_most=1)
@pytest.mark.slow
def test_a_site_gets_its_request_before_round_1_and_may_take_days(world: World, three: list[Agent]):
    c = three[2]
    report(c, decisions={})
    run = world.start(**MASKED, cohort=ONCE)
    (request,) = report(c, decisions={}).requests
    assert request.secure and (request.run, request.rounds, request.secure.cohort) == (run, 1, ("a", "b", "c"))
    for _ in range(3):
        world.now += DAY_S
        assert not report(c, decisions={run: "waiting"}).requests
        assert not any([agent.poll() for agent in three])
        world.tick()
        assert waits(world, run) == ["c: its staff have not approved the run yet"]
    assert [e.run for e in world.store.events.since(0) if e.why.code is Why.AWAITS_APPROVAL] == [run]
    report(c, decisions={run: "approved"})
    masked_round(world, three, [1, 2, 3], [1, 1, 1])
    assert world.store.runs.round(run, 1).attempt == 1 and world.model(run)["b"] == pytest.approx(2, abs=1e-4)
    world.store.runs.stop(run, by="ada")
    assert report(c, decisions={run: "approved"}).runs == ()


@pytest.mark.parametrize("how", ["shut_down", "suspended"])
def test_a_site_that_leaves_while_the_cohort_is_drawn_uses_no_attempt(
    world: World, three: list[Agent], monkeypatch: pytest.MonkeyPatch, how: str
):
    choose = world.store.rounds.choose

    def leave_and_choose(*arguments, **keywords):
        if how == "suspended":
            world.store.sites.suspend("b", True, by="ada")
        else:
            report(three[1], site=Wait(code=how))
        return choose(*arguments, **keywords)

    run = world.start(**MASKED, cohort=ONCE)
    with monkeypatch.context() as patch:
        patch.setattr(world.store.rounds, "choose", leave_and_choose)
        world.tick()
    world.tick()
    assert world.state(run) == "selecting"

    world.store.sites.suspend("b", False, by="ada")
    report(three[1])
    masked_round(world, three, [1, 2, 3], [1, 1, 1])
    assert world.model(run)["b"] == pytest.approx(2, abs=1e-4)


def test_a_denied_run_fails_only_if_too_few_others_exist(world: World, agents: list[Agent]):
    run = world.start(**PLAIN)
    report(agents[3], decisions={run: "denied"})
    report(agents[2], decisions={})
    world.tick()
    assert world.state(run) == "selecting"
    report(agents[2], decisions={run: "denied"})
    world.tick()
    assert world.store.runs.view(run).reason == "the run was denied at c, d, and 3 sites are needed"


@pytest.mark.parametrize(
    ("code", "text"), [("stopped", "stopped by its staff"), ("shut_down", "its agent was shut down")]
)
def test_a_site_that_leaves_uses_no_attempt_and_loses_no_credit(world: World, three: list[Agent], code, text):
    run = begin(world, three)
    report(three[1], site=Wait(code=code))
    world.tick()
    assert waits(world, run) == [f"b: {text}"] == wait_lines(service(world).clients()[1].waits)
    report(three[1])
    world.now += 1
    three[1].poll()
    plain_round(world, three, [1, 2, 3], [1, 1, 1])
    first = world.store.runs.round(run, 1)
    assert (first.state, first.attempt, first.excused) == ("committed", 2, 1)
    assert world.store.tallies.assignments()["b"] == (1, 0)


def test_a_failure_still_uses_an_attempt(world: World, three: list[Agent]):
    run = begin(world, three)
    world.conversation.fail("a", three[0].assignment.id, Failure(fence=1, code="client_error", detail="KeyError"))
    three[1].upload_plain(1, 1)
    three[2].upload_plain(1, 1)
    world.tick()
    assert world.store.runs.view(run).state == "failed"


@pytest.mark.parametrize(
    ("wait", "text"),
    [
        (NIGHT, "outside its hours until Mon 18:00 CET"),
        (Wait(code="busy"), "busy with another run"),
        (Wait.memory_held("big"), "it lacks the memory for this run until run big ends or is paused"),
        (QUEUED, "waiting for its cluster since Mon 14:05 CET"),
        (Wait(code="file", detail="FileNotFoundError"), "a file there is missing or unreadable: FileNotFoundError"),
        (Wait.unfit_data(Why.CONTRACT_VIOLATED(problems="age: empty")), "its data doesn't fit: age: empty"),
    ],
)
def test_a_round_keeps_its_updates_while_it_waits_for_a_site(world: World, three: list[Agent], wait: Wait, text):
    run, c = begin(world, three), three[2]
    for agent in three[:2]:
        agent.upload_plain(1, 1)
    for _ in range(2):
        world.now += DAY_S
        report(c, **({"site": wait} if wait is NIGHT else {"runs": {run: wait}}))
        c.poll(busy=True)
        world.tick()
        assert waits(world, run) == [f"c: {text}"]
    report(c)
    world.tick(5)  # its time without progress starts again
    c.upload_plain(4, 1)
    world.tick()
    assert world.model(run)["b"] == pytest.approx(2) and max(world.store.rounds.gaps_s("c"), default=0) < 2 * DAY_S


@pytest.mark.parametrize(("wait", "summed"), [(NIGHT, True), (Wait(code="busy"), False), (QUEUED, False)])
def test_a_round_continues_without_a_site_unless_that_is_only_busy(world: World, agents: list[Agent], wait, summed):
    run = begin(world, agents)
    report(agents[3], runs={run: wait})
    world.tick()
    assert not world.store.runs.round(run, 1).assignments[3].lost  # it has until the others are done
    for agent in agents[:3]:
        agent.upload_plain(1, 1)
    world.tick()
    assert (world.store.runs.view(run).version == 1) == world.store.runs.round(run, 1).assignments[3].excused == summed


def test_a_site_outside_its_hours_is_asked_only_if_it_is_needed(world: World, agents: list[Agent]):
    report(agents[3], site=NIGHT)
    runs = [world.start(**PLAIN, cohort={"min": least}) for least in (3, 4)]
    world.tick()
    assert [len(world.store.runs.round(run, 1).assignments) for run in runs] == [3, 4]


@pytest.mark.matrix(at_most=1)
@pytest.mark.slow
def test_a_masked_round_starts_again_if_the_others_are_enough_for_a_smaller_one(world: World, agents: list[Agent]):
    agents.append(world.agent("e"))
    run = world.start(**MASKED, cohort=ONCE)
    masked_up_to(world, agents, "advert", "share")
    for agent in agents[3:]:  # four of five are needed to unmask
        report(agent, site=NIGHT)
    world.tick()
    masked_round(world, agents[:3], [1, 2, 3], [1, 1, 1])
    assert world.store.runs.versions(run)[0].who == ("a", "b", "c")


def test_a_report_expires_if_the_agent_polls_without_repeating_it(world: World, three: list[Agent]):
    report(three[0], site=Wait(code="shut_down"))
    run = world.start(**PLAIN)
    world.now += 301
    for agent in three:
        agent.poll()
    world.tick()
    assert world.state(run) == "collecting"


def test_a_suspended_site_leaves_its_round_until_it_is_reinstated(world: World, three: list[Agent]):
    run = begin(world, three)
    service(world).suspend("c", "ada")
    world.tick(1)
    assert three[2].poll() is None and waits(world, run) == ["c: suspended by ada"]
    assert [view.suspended_by for view in service(world).clients()] == [None, None, "ada"]
    service(world).suspend("c", "ada", suspended=False)
    plain_round(world, three, [1, 2, 3], [1, 1, 1])
    assert world.store.runs.view(run).version == 1
    with pytest.raises(NotFound):
        service(world).suspend("nobody", "ada")
    service(world).revoke("c", "ada")
    with pytest.raises(Conflict, match="revoked"):
        service(world).suspend("c", "ada", suspended=False)


def test_a_site_that_was_just_approved_does_not_lack_the_task(world: World, three: list[Agent]):
    world.approved_agent("d")
    run = world.start(**(PLAIN | {"cohort": {"min": 4}}))
    world.tick()
    assert waits(world, run) == ["d: its agent is offline"]


def test_the_coordinator_names_what_a_site_lacks(world: World, three: list[Agent]):
    other_task, algorithm = world.start(**PLAIN, task="u"), world.start(**PLAIN, strategy={"name": "counted"})
    world.tick()
    assert waits(world, other_task)[0] == "a: it lacks the task u"
    assert waits(world, algorithm)[0].startswith("a: it lacks the algorithm counted")
    assert [wait.why.code for wait in service(world).clients()[0].waits] == [Why.TASK_MISSING, Why.UPGRADE_NEEDED]
    world.tick(DAY_S)
    assert waits(world, algorithm)[0] == "a: its agent is offline"
