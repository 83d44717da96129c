"""Ended runs continue from their last version."""

from unittest.mock import Mock

import pytest

from murmur.commands.model.group import _warn_if_outdated
from murmur.coordinator.service.client_models import contributed_version
from murmur.privacy.verification import verify
from murmur.protocol.errors import Conflict, NotFound, OperatorError
from murmur.protocol.messages import Failure
from murmur.web.run.model_card import model_card
from murmur.web.text.events import describe_event

from ..harness import MASKED, PLAIN, SQLITE_IN_CI, Agent, World, masked_round, plain_round, service

pytestmark = [pytest.mark.slow, SQLITE_IN_CI]

ADAM = PLAIN | {"strategy": {"server": "Adam", "server_lr": 0.1}, "cohort": {"min": 4, "attempts": 2}}


def play(world: World, agents: list[Agent], *values: float) -> None:
    for value in values:
        plain_round(world, agents, [value] * 4, [1] * 4)


def fail(world: World, agents: list[Agent]) -> None:
    world.tick()
    for agent in agents:
        agent.poll()
        world.conversation.fail(agent.name, agent.assignment.id, Failure(fence=1, code="client_error", detail="Key"))
    world.tick()


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("end", ["failed", "stopped", "finished"])
def test_a_resumed_run_ends_like_an_uninterrupted_one(world: World, agents: list[Agent], end: str):
    straight = world.start(**ADAM, rounds=2)
    play(world, agents, 1, -3, 0)
    run = world.start(**ADAM, rounds=1 if end == "finished" else 2)
    play(world, agents, 1)
    if end == "finished":
        play(world, agents, 0)
    elif end == "stopped":
        service(world).stop_run(run, "ada")
    else:
        fail(world, agents)
        fail(world, agents)
    assert world.store.runs.view(run).state == end
    exported, before = [*world.store.manifests.texts(run)], world.store.tallies.assignments()
    while world.store.tallies.add_ended():
        pass
    service(world).resume_run(run, "ada", 2)
    assert world.store.tallies.assignments() == before
    fail(world, agents)  # it has all its attempts again
    play(world, agents, -3, 0)
    ours, theirs = (world.store.runs.detail(id) for id in (run, straight))
    assert (ours.run.state, ours.run.round, ours.run.reason, ours.metrics) == ("finished", 2, "", theirs.metrics)
    assert world.store.runs.versions(run)[0].sha256 == world.store.runs.versions(straight)[0].sha256
    states = [e.data["state"] for e in world.store.events.since(0, run) if e.kind == "run"]
    assert states == ["running", "ended", "running", "finished"]  # `watch` stops at the last one only
    manifests = [*exported, *world.store.manifests.texts(run)]
    for order in (manifests, manifests[::-1]):
        assert verify({str(n): text for n, text in enumerate(order)}).ok


def test_more_rounds_leave_the_lineage_of_the_finished_versions_alone(
    world: World, agents: list[Agent], capsys: pytest.CaptureFixture[str]
):
    run = world.start(**ADAM, rounds=1)
    play(world, agents, 1, 0)
    before = service(world).lineage(run, 1)
    service(world).resume_run(run, "ada", 3)
    play(world, agents, 1)
    fail(world, agents)
    fail(world, agents)

    after = service(world).lineage(run, 1)
    assert (after.recipe, after.run.recipe) == (before.recipe, before.run.recipe)
    assert model_card(after) == model_card(before)
    assert "round 2 of 2" in model_card(service(world).lineage(run, 2))
    assert "got more rounds, and failed" in model_card(service(world).lineage(run, 2))

    client = Mock()
    _warn_if_outdated(client, service(world).lineage(run, 1))
    assert capsys.readouterr().err == ""
    _warn_if_outdated(client, service(world).lineage(run, 2))
    assert "its model is unfinished" in capsys.readouterr().err


def test_sites_keep_the_finished_model_while_a_run_gets_more_rounds(world: World, agents: list[Agent]):
    run = world.start(**ADAM, rounds=1)
    play(world, agents, 1, 0)
    service(world).resume_run(run, "ada", 3)
    play(world, agents, 1)
    assert contributed_version(service(world), "a", run).n == 1
    with pytest.raises(NotFound):
        contributed_version(service(world), "a", f"{run}@2")
    play(world, agents, 1, 0)
    assert [contributed_version(service(world), "a", run + end).n for end in ("", "@1", "@3")] == [3, 1, 3]
    log = [
        describe_event(e, {run: 3})[0] for e in world.store.events.since(0, run) if e.data.get("state") == "committed"
    ]
    assert [line.split()[0] for line in log] == ["Round", "Final", "Round", "Round", "Final"]


def test_a_masked_evaluation_does_not_bind_the_cohort_of_further_rounds(world: World, agents: list[Agent]):
    run = world.start(**MASKED)
    for _ in range(2):
        masked_round(world, agents, [1] * 4, [1] * 4)
    service(world).suspend("d", "ada")
    service(world).resume_run(run, "ada", 2)
    masked_round(world, agents[:3], [1] * 3, [1] * 3)
    assert world.model(run)["b"] == pytest.approx(2, abs=1e-3)


def test_the_privacy_budget_covers_all_parts_of_a_run(world: World, agents: list[Agent]):
    dp = {"mode": "central", "clip_norm": 10.0, "noise_multiplier": 4.0, "budget": 1.7}
    run = world.start(**PLAIN, dp=dp, strategy={"weighting": "uniform"}, cohort={"min": 4, "size": 4})
    play(world, agents, 1, 0)
    with pytest.raises(OperatorError, match="2 rounds would fit"):
        service(world).resume_run(run, "ada", 3)
    service(world).resume_run(run, "ada", 2)
    play(world, agents, 1, 0)
    privacy = world.store.runs.view(run).privacy
    assert privacy and (privacy.spent, privacy.accountant) == (2, "pld")


def test_a_run_that_cannot_continue_says_why(world: World, agents: list[Agent]):
    run = world.start(**PLAIN)
    with pytest.raises(Conflict, match="only a run that has ended"):
        service(world).resume_run(run, "ada", 5)
    play(world, agents, 1, 0)
    with pytest.raises(Conflict, match="name a larger total of rounds"):
        service(world).resume_run(run, "ada")
    service(world).delete_version(run, 1, "ada")
    with pytest.raises(Conflict, match=f"the file of {run}@1 was deleted"):
        service(world).resume_run(run, "ada", 2)
    early = world.start(**PLAIN, rounds=9, stop={"metric": "loss", "patience": 1})
    while not world.store.runs.view(early).over:
        play(world, agents, 1)
    for rounds in (None, 20):
        with pytest.raises(Conflict, match=f"ended this run early.* --init {early}@2$"):
            service(world).resume_run(early, "ada", rounds)


def test_a_run_of_an_installed_algorithm_continues_but_gets_no_more_rounds(world: World, agents: list[Agent]):
    run = world.start(**PLAIN, strategy={"name": "decaying_rate"})
    service(world).stop_run(run, "ada")
    with pytest.raises(Conflict, match=f"decaying_rate plans its own rounds.* --init {run}@0$"):
        service(world).resume_run(run, "ada", 2)
    service(world).resume_run(run, "ada")
    assert world.store.runs.view(run).state == "running"
