"""A run without a model: one client creates it in round 0."""

import hashlib
from pathlib import Path
from typing import Any

import pytest

from murmur.clients.settings import SitePolicy
from murmur.clients.site.policy import check_assignment
from murmur.clients.site.terms import covers, terms_of
from murmur.coordinator.sinks.files import CsvSink
from murmur.coordinator.sinks.following import send_events
from murmur.protocol.errors import BadUpdate, OperatorError, PrivacyRefusal, TooLarge
from murmur.protocol.messages import Complete, Failure, Kind, UploadOffer
from murmur.protocol.reasons import Why
from murmur.protocol.recipe import parse_recipe
from murmur.protocol.tensors import Layout

from ..harness import ALGORITHMS, MODEL, PLAIN, SQLITE_IN_CI, Agent, World, plain_file, plain_round, service

pytestmark = [pytest.mark.slow, SQLITE_IN_CI]
ONES = plain_file(MODEL, 1.0)


def start(world: World, creators: list[Agent], **recipe: Any) -> str:
    for agent in creators:
        agent.announce(create_models=True)
    settings = {"name": "t", "task": "t", "rounds": 1, "cohort": {"min": 3, "patience_s": 10}} | recipe
    console = service(world)
    console.algorithms = ALGORITHMS, 600.0
    run = console.start_run(parse_recipe(settings), None, by="ada")
    world.tick()
    return run


def test_the_run_trains_the_model_of_one_client_across_restarts(world: World, agents: list[Agent]):
    run, b = start(world, agents[1:], **PLAIN), agents[1]
    assert [agent.name for agent in agents if agent.poll()] == ["b"]
    assert not world.store.runs.view(run).has_model
    world.restart()
    assert b.poll() and (b.assignment.kind, b.assignment.fence) == (Kind.CREATE, 2)
    b.send(ONES, code="c" * 64)
    world.restart()
    plain_round(world, agents, [0.5] * 4, [1] * 4)
    assert world.model(run)["b"].tolist() == [1.5, 1.5]
    lineage = service(world).lineage(run, 0)
    assert (lineage.creator, lineage.code, lineage.version.sha256) == ("b", "c" * 64, hashlib.sha256(ONES).hexdigest())
    assert (lineage.run.round, [r.n for r in world.store.runs.detail(run).rounds]) == (1, [1, 2])
    assert [e.by for e in world.store.audit.entries(what="first model")] == ["b"]


def test_the_site_judges_and_approves_the_terms_of_the_rounds_to_come(world: World, agents: list[Agent]):
    start(world, agents)
    asked = agents[0].poll()
    assert asked is not None
    check_assignment(asked, me="a", policy=SitePolicy(), tasks=["t"])
    for policy in (SitePolicy(create_models=False), SitePolicy(min_clients=4), SitePolicy(require_dp=True)):
        with pytest.raises(PrivacyRefusal):
            check_assignment(asked, me="a", policy=policy, tasks=["t"])
    agents[0].send(ONES)
    world.tick()
    first = agents[0].poll()
    assert first is not None and first.round == 1 and covers(terms_of(asked), first, is_decided=True)


def test_every_client_is_asked_before_the_run_fails_with_the_first_cause(world: World, agents: list[Agent]):
    run, (a, b, c, d) = start(world, agents), agents
    assert a.poll()
    world.conversation.fail("a", a.assignment.id, Failure(fence=1, code="task_error", detail="no model"))
    world.tick()
    assert b.poll()
    world.tick(11)  # b stays silent
    for agent in (c, d):
        assert agent.poll()
        with pytest.raises(BadUpdate, match="not a safetensors"):
            agent.send(b"no model at all")
        world.tick()
    view = world.store.runs.view(run)
    assert (view.state, view.reason) == ("failed", Why.NOT_CREATED()) and view.cause and view.cause.client == "a"


def test_a_site_with_another_model_is_the_first_cause_if_it_fails_first(world: World, agents: list[Agent]):
    run = world.start(cohort={"min": 3, "attempts": 1}, **PLAIN)
    world.tick()
    for agent in reversed(agents):
        assert agent.poll()
        world.conversation.fail(agent.name, agent.assignment.id, Failure(fence=1, code="task_error", detail="shape"))
        world.tick(1)
    assert (cause := world.store.runs.view(run).cause) and cause.client == "d"


def test_agents_that_do_not_offer_it_are_never_asked(world: World, agents: list[Agent]):
    current = world.store.runs.detail(start(world, [])).current
    assert current and (current.n, current.reason) == (0, Why.NO_CREATOR())
    assert current.kind == "train"
    assert not any(agent.poll() for agent in agents)


def test_the_recipe_is_checked_before_the_start_and_against_the_model(world: World, agents: list[Agent]):
    with pytest.raises(OperatorError, match="has no algorithm"):
        start(world, agents, strategy={"name": "unheard-of"})
    run = start(world, agents)
    assert agents[0].poll()
    agents[0].send(Layout(()).header())
    world.tick()
    assert world.store.runs.view(run).reason == "the model has no floating-point tensors to train"


def test_an_installed_algorithm_begins_when_the_model_is_there(world: World, agents: list[Agent]):
    run = start(world, agents, strategy={"name": "counted"}, **PLAIN)
    assert agents[0].poll()
    agents[0].send(ONES)
    world.tick()
    (key,) = world.store.rounds.open()
    assert key.round == 1 and world.store.rounds.load(key).optimizer and world.store.runs.recipe(run).strategy.sha256


def test_the_hash_of_a_stored_version_does_not_replace_its_upload(world: World, agents: list[Agent]):
    world.store.runs.stop(world.start(), by="ada")
    zeros, run, a = plain_file(MODEL, 0.0), start(world, agents), agents[0]
    assert a.poll()
    talk, id, sha256 = world.conversation, a.assignment.id, hashlib.sha256(zeros).hexdigest()
    with pytest.raises(TooLarge):
        talk.offer_upload("a", id, UploadOffer(fence=1, sha256=sha256, size=1 << 40))
    assert talk.offer_upload("a", id, UploadOffer(fence=1, sha256=sha256, size=len(zeros))).offset == 0
    with pytest.raises(BadUpdate):
        talk.complete("a", id, Complete(fence=1, sha256=sha256))
    a.send(zeros)
    world.tick()
    assert world.store.runs.view(run).has_model


def test_trackers_get_past_a_run_without_a_model_and_a_deleted_one(world: World, tmp_path: Path):
    run, console, sink = start(world, []), service(world), CsvSink(tmp_path / "metrics.csv")
    console.stop_run(run, "ada")
    assert send_events(sink, console, lambda *_: None, console.events(0)) == []
    console.delete_run(run, "ada")
    assert len(send_events(sink, console, lambda *_: None, console.events(0))) == 2  # its start and its end


@pytest.mark.parametrize(
    ("strategy", "train", "first_rate"),
    [("fedavg", {"lr_decay": 0.5}, 0.4), ("scaffold", {"schedule": "cosine", "warmup": 0.5}, 0.2)],
)
def test_the_run_keeps_its_schedule(world: World, agents: list[Agent], strategy: str, train: Any, first_rate: float):
    creator = agents[0]
    run = start(world, [creator], rounds=4, strategy={"name": strategy}, train={"lr": 0.4, **train}, **PLAIN)
    chosen = world.store.runs.recipe(run)
    assert creator.poll()
    creator.send(ONES)
    world.restart()
    world.tick()
    assert creator.poll() and (creator.assignment.round, creator.assignment.train.lr) == (1, first_rate)
    assert world.store.runs.recipe(run) == chosen
