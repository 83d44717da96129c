"""Ordinary work trips no guard of the sites: the coordinator foresees their refusals. Their journals are real.

Unless a test says otherwise, the sites' journals are strict, and a has `require_waiting`. So no other seed helps.
"""

import errno
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from murmur.coordinator.blobs.disk import Disk
from murmur.coordinator.core import cleanup
from murmur.coordinator.store.unmasked_sums import UnmaskedSums
from murmur.protocol.errors import OperatorError, StorageDenied
from murmur.protocol.messages import Progress
from murmur.protocol.reasons import Why
from murmur.protocol.recipe import parse_recipe
from murmur.protocol.tensors import Layout, TensorSpec
from murmur.web.text.waits import wait_lines

from ..harness import MASKED, PLAIN, World, service, start
from ..members import Member, attempt

pytestmark = pytest.mark.slow

OTHER_MODEL = Layout((TensorSpec("w", "F32", (3,)),))


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    world = World(tmp_path)
    yield world
    world.store.close()


@pytest.fixture
def sites(world: World, tmp_path: Path) -> list[Member]:
    return strict([Member(world.agent(name), tmp_path / name) for name in "abcd"])


@pytest.fixture
def default_sites(world: World, tmp_path: Path) -> list[Member]:
    return [Member(world.agent(name), tmp_path / name) for name in "abcd"]


def strict(sites: list[Member]) -> list[Member]:
    for site in sites:
        site.memory.require(3, (), is_strict=True)
    sites[0].require_waiting()
    return sites


def play(world: World, group: list[Member]) -> None:
    attempt(world, group)
    world.tick()
    assert not any(member.refused for member in group)


def first_round(world: World, group: list[Member], **recipe: Any) -> str:
    """Start a run, let exactly these members do its first round, and stop it."""
    run = start(world, **MASKED | recipe, rounds=1)
    play(world, group)
    assert world.store.runs.versions(run)[0].who == tuple(member.agent.name for member in group)
    world.store.runs.stop(run, by="ada")
    return run


def why_waiting(world: World, run: str) -> Any:
    world.tick()
    current = world.store.runs.detail(run).current
    assert current is not None
    return current.why


def test_a_second_run_waits_for_the_absent_site_and_a_new_model_needs_none(world: World, sites: list[Member]):
    first = first_round(world, sites)
    world.agent("e")
    service(world).suspend("e", "ada")
    service(world).suspend("d", "ada")
    second = start(world, **MASKED, train={"lr": 0.5})
    why = why_waiting(world, second)
    assert why == Why.EARLIER_CLIENTS_NEEDED(clients="d", run=first, what=Why.END_STRICTNESS(clients="a"))
    assert [wait.client for wait in service(world).run(second).waits] == ["d"]

    first_round(world, sites[:3], layout=OTHER_MODEL)
    service(world).suspend("d", "ada", suspended=False)
    play(world, sites)
    assert world.store.runs.round(second, 1).attempt == world.store.runs.view(second).version == 1


def test_a_new_site_skips_the_first_round_and_a_sample_is_repeated(world: World, sites: list[Member]):
    first_round(world, sites[:3], cohort={"clients": ["a", "b", "c"]})
    second = first_round(world, sites[:3])
    assert any(event.why.code is Why.COHORT_ADAPTED for event in world.store.events.since(0, second))
    for seed in range(1, 4):
        first_round(world, sites[:3], seed=seed, cohort={"size": 3})


def test_a_revoked_site_of_the_earlier_sum_is_not_waited_for_silently(world: World, sites: list[Member]):
    first_round(world, sites)
    second = start(world, **MASKED)
    service(world).revoke("d", "ada")
    assert why_waiting(world, second).code is Why.NO_SUM_ACCEPTED
    with pytest.raises(OperatorError, match=r"waiting can't help: .* could reveal d, .* from new random weights"):
        start(world, **MASKED)
    first_round(world, sites[:3], layout=OTHER_MODEL)


def test_a_run_that_another_has_overtaken_does_not_blame_the_missing_site(world: World, sites: list[Member]):
    service(world).suspend("d", "ada", suspended=True)
    waiting = start(world, **MASKED, cohort={"min": 4})
    first_round(world, sites[:3])
    assert why_waiting(world, waiting).code is Why.NO_SUM_ACCEPTED
    assert not service(world).run(waiting).waits


def test_a_site_that_leaves_a_bound_round_makes_it_wait(world: World, sites: list[Member]):
    first_round(world, sites)
    second = start(world, **MASKED, cohort={"attempts": 1})
    world.tick()
    service(world).suspend("d", "ada")
    for member in sites[:3]:
        member.start()
    assert why_waiting(world, second).code is Why.EARLIER_CLIENTS_NEEDED


def test_a_run_from_a_sites_model_gets_a_new_seed_after_any_masked_run(world: World, sites: list[Member]):
    start(world, **MASKED)
    values = {"name": "t", "task": "t", "train": {"lr": 0.5}}
    runs = [service(world).start_run(parse_recipe(values | seed), None, by="ada") for seed in ({}, {"seed": 0})]
    assert [world.store.runs.recipe(run).seed == 0 for run in runs] == [False, True]


def test_an_unforeseen_refusal_pauses_the_run(world: World, sites: list[Member], monkeypatch: pytest.MonkeyPatch):
    first_round(world, sites)
    monkeypatch.setattr(UnmaskedSums, "like", lambda self, current: [])  # as after a restore
    monkeypatch.setattr(cleanup, "SPACE_CHECK_S", 0.0)
    service(world).suspend("d", "ada")
    second = start(world, **MASKED, cohort={"attempts": 1})
    attempt(world, sites[:3])
    world.tick()
    view = world.store.runs.view(second)
    assert (view.state, view.why.code) == ("paused", Why.SUM_REFUSED)

    service(world).suspend("d", "ada", suspended=False)
    service(world).resume_run(second, "ada")
    play(world, sites)
    assert world.store.runs.view(second).version == 1


def agree_to_reveal(sites: list[Member], name: str) -> None:
    for member in sites:
        member.memory.require(3, [name], is_strict=True)
        member.agent.announce(totals_agreed=(name,))


def test_totals_agreed_makes_an_exception_only_for_the_listed_site(world: World, sites: list[Member]):
    agree_to_reveal(sites, "c")
    first = start(world, **MASKED, rounds=2)
    play(world, sites)
    play(world, sites)
    world.store.runs.stop(first, by="ada")
    a, b, _, d = sites

    for seed, version in enumerate(world.store.runs.versions(first)[1:], start=1):
        values = {"name": "t", "task": "t", "seed": seed} | MASKED
        with pytest.raises(OperatorError, match="could reveal d,"):
            service(world).start_run(parse_recipe(values | {"cohort": {"clients": [*"abc"]}}), version.sha256, by="ada")
        run = service(world).start_run(parse_recipe(values | {"cohort": {"clients": [*"abd"]}}), version.sha256, by="a")
        play(world, [a, b, d])
        assert world.store.runs.view(run).version == 1
        world.store.runs.stop(run, by="ada")


def test_after_a_refusal_by_a_higher_min_clients_the_run_waits_for_the_earlier_sites(world: World, tmp_path: Path):
    sites = strict([Member(world.agent(name), tmp_path / name) for name in "abcdef"])
    first = first_round(world, sites)
    for member in sites:
        member.memory.require(4, (), is_strict=True)
    for name in "def":
        service(world).suspend(name, "ada")

    second = start(world, **MASKED, train={"lr": 0.5}, cohort={"attempts": 1})
    attempt(world, sites[:3])
    assert any(member.refused for member in sites)
    remedy = Why.END_STRICTNESS(clients="a")
    assert why_waiting(world, second) == Why.EARLIER_CLIENTS_NEEDED(clients="d, e, f", run=first, what=remedy)

    for name in "def":
        service(world).suspend(name, "ada", suspended=False)
    play(world, sites)
    assert world.store.runs.view(second).version == 1


@pytest.mark.parametrize("is_stopped", [False, True])
def test_a_run_from_an_open_runs_newest_version_does_not_block_it(world: World, sites: list[Member], is_stopped: bool):
    first = start(world, **MASKED, rounds=2, cohort={"min": 4})
    play(world, sites)
    service(world).pause_run(first, "ada")
    service(world).suspend("d", "ada")
    recipe = parse_recipe({"name": "t", "task": "t", "seed": 7, "rounds": 1} | MASKED)
    second = service(world).start_run(recipe, world.store.runs.versions(first)[0].sha256, by="otto")
    remedy = Why.STOP_OTHER_RUN(run=first)
    assert why_waiting(world, second) == Why.EARLIER_CLIENTS_NEEDED(clients="d", run=first, what=remedy)

    if is_stopped:
        service(world).stop_run(first, "ada")
        play(world, sites[:3])
    else:
        service(world).suspend("d", "ada", suspended=False)
        play(world, sites)
        service(world).stop_run(second, "otto")
        service(world).resume_run(first, "ada")
        play(world, sites)
        assert world.store.runs.view(first).version == 2
    assert world.store.runs.view(second).version == 1


def test_a_sum_that_is_being_unmasked_counts_in_combinations(world: World, tmp_path: Path):
    sites = strict([Member(world.agent(name), tmp_path / name) for name in "abcdefg"])
    first_round(world, sites)
    runs = [start(world, **MASKED, seed=1, cohort={"clients": [*names], "attempts": 1}) for names in ("abc", "def")]
    attempt(world, sites[:6])
    world.tick()
    assert sorted(world.store.runs.view(run).version for run in runs) == [0, 1]


def test_no_combination_of_first_rounds_isolates_a_site(world: World, tmp_path: Path):
    """Each two of these sums differ by three sites or more, so no site would refuse. But abcdefg - abc - def is g."""
    agents = [world.agent(name) for name in "abcdefg"]
    keys = {agent.name: agent.key.public_key().public_bytes_raw() for agent in agents}
    sites = strict([Member(agent, tmp_path / agent.name, keys) for agent in agents])
    first_round(world, sites[:3], seed=1, cohort={"clients": list("abc")})
    first_round(world, sites[3:6], seed=2, cohort={"clients": list("def")})
    with pytest.raises(OperatorError, match=r"waiting can't help: .* could reveal g, .* from new random weights"):
        start(world, **MASKED, seed=3, cohort={"min": 7})
    first_round(world, sites, layout=OTHER_MODEL)


def test_a_run_from_a_middle_version_needs_that_rounds_sites_and_one_from_the_newest_needs_none(
    world: World, sites: list[Member]
):
    """With one batch for each epoch, another seed gives a site the very same update."""
    first = start(world, **MASKED, rounds=2)
    play(world, sites)
    play(world, sites)
    world.store.runs.stop(first, by="ada")
    newest, middle, _ = (version.sha256 for version in world.store.runs.versions(first))
    service(world).revoke("d", "ada")

    recipe = parse_recipe({"name": "t", "task": "t", "seed": 7} | MASKED)
    with pytest.raises(OperatorError, match=r"could reveal d, .* to turn off require_waiting"):
        service(world).start_run(recipe, middle, by="ada")
    second = service(world).start_run(recipe, newest, by="ada")
    play(world, sites[:3])
    assert world.store.runs.view(second).version == 1


@pytest.mark.parametrize(
    ("changes", "present"),
    [({}, 3), ({"strategy": {"max_weight": 5}}, 4), ({"train": {"steps": 3}}, 4), ({"train": {"batch_size": 64}}, 4)],
)
def test_other_sites_or_weights_get_another_seed_and_keep_the_model(world: World, default_sites, changes, present: int):
    first = first_round(world, default_sites, seed=7)
    service(world).suspend("d", "ada", suspended=present < 4)

    seeds = set()
    for _ in range(2):
        run = world.store.runs.view(first_round(world, default_sites[:present], seed=7, **changes))
        assert run.why_model_replaced == Why.OTHER_SEED(seed=run.recipe.seed, run=first)
        assert world.store.runs.versions(run.id)[-1].sha256 == world.store.runs.versions(first)[-1].sha256
        seeds.add(default_sites[0].agent.assignment.seed)
    assert len(seeds - {7}) == 1


def test_the_same_sites_keep_their_seed_and_other_seeds_need_none(world: World, default_sites: list[Member]):
    runs = [first_round(world, default_sites, seed=7), first_round(world, default_sites, seed=7)]
    service(world).suspend("d", "ada")
    runs.append(first_round(world, default_sites[:3], seed=8))
    assert [world.store.runs.view(run).recipe.seed for run in runs] == [7, 7, 8]


def test_no_seed_helps_if_a_site_demands_waiting(world: World, default_sites: list[Member]):
    default_sites[3].require_waiting()
    first_round(world, default_sites, seed=7)
    with pytest.raises(OperatorError, match=r"had another strategy\.max_weight, .* ask d to turn off require_waiting"):
        start(world, **MASKED | {"strategy": {"max_weight": 5}}, seed=8)

    default_sites[3].require_waiting(False)
    first_round(world, default_sites, seed=8, strategy={"max_weight": 5})


def test_small_sites_end_a_run_with_another_batch_size(world: World, sites: list[Member]):
    first = first_round(world, sites)
    second = start(world, **MASKED, train={"batch_size": 64})
    attempt(world, sites)
    why = Why.OTHER_WEIGHTS(run=first, setting="train.batch_size", what=Why.END_STRICTNESS(clients="a"))
    assert (world.store.runs.view(second).state, world.store.runs.view(second).reason) == ("failed", why)


def test_a_run_and_its_continuation_wait_for_a_site_that_demands_it(world: World, default_sites: list[Member]):
    default_sites[3].require_waiting()
    first = start(world, **MASKED, rounds=3)
    play(world, default_sites)
    assert default_sites[3].agent.assignment.waits and not default_sites[0].agent.assignment.waits

    service(world).suspend("d", "ada")
    why = Why.SITES_DEMAND_WAITING(clients="d", what=Why.END_WAITING(clients="d"))
    for member in default_sites[:3]:
        member.start()
    assert why_waiting(world, first) == why

    service(world).stop_run(first, "ada")
    recipe = parse_recipe({"name": "t", "task": "t", "seed": 7} | MASKED)
    second = service(world).start_run(recipe, world.store.runs.versions(first)[0].sha256, by="ada")
    assert why_waiting(world, second) == why
    default_sites[3].require_waiting(False)
    play(world, default_sites[:3])
    assert world.store.runs.view(second).version == 1


def test_the_demand_outlasts_the_site(world: World, default_sites: list[Member]):
    default_sites[3].require_waiting()
    run = start(world, **MASKED, rounds=3)
    play(world, default_sites)
    service(world).stop_run(run, "ada")
    service(world).revoke("d", "ada")
    service(world).resume_run(run, "ada")
    assert why_waiting(world, run).code is Why.NO_SUM_ACCEPTED
    assert world.store.runs.view(run).state == "failed"


def test_a_demanding_site_does_not_join_a_run_that_began_without_it(world: World, default_sites: list[Member]):
    default_sites[3].require_waiting()
    service(world).suspend("d", "ada")
    run = start(world, **MASKED, rounds=3)
    world.tick()
    service(world).suspend("d", "ada", suspended=False)
    play(world, default_sites[:3])
    play(world, default_sites[:3])
    assert world.store.runs.versions(run)[0].who == ("a", "b", "c")


def test_others_may_drop_out_until_that_would_isolate_the_demanding_site(world: World, default_sites: list[Member]):
    """The sums abcd, abd and acd give c and b, and so the sum of a and d."""
    default_sites[3].require_waiting()
    run = start(world, **MASKED, rounds=5)
    attempt(world, default_sites)
    service(world).suspend("c", "ada")
    play(world, [default_sites[0], default_sites[1], default_sites[3]])
    assert world.store.runs.view(run).version == 2

    service(world).stop_run(run, "ada")
    service(world).suspend("c", "ada", suspended=False)
    service(world).suspend("b", "ada")
    service(world).resume_run(run, "ada")
    why = why_waiting(world, run)
    assert (why.code, why.values["clients"]) == (Why.SITES_DEMAND_WAITING, "b")


def test_a_dropout_does_not_let_the_groups_reveal_a_site(world: World, tmp_path: Path):
    sites = strict([Member(world.agent(name), tmp_path / name) for name in "abcdefghijkl"])
    first = first_round(world, sites)
    grouped = {"secure": MASKED["secure"] | {"groups": 3}, "strategy": {"combine": "median", "max_weight": 10}}
    second = start(world, **grouped, seed=1, cohort={"min": 9, "attempts": 1})
    world.tick()
    service(world).suspend("l", "ada")
    attempt(world, sites[:-1])
    why = why_waiting(world, second)
    assert (why.code, why.values["clients"], why.values["run"]) == (Why.EARLIER_CLIENTS_NEEDED, "l", first)


def test_two_runs_from_one_model_at_once_get_the_same_sites(world: World, sites: list[Member]):
    service(world).suspend("d", "ada")
    first = start(world, **MASKED, rounds=1, cohort={"attempts": 1})
    world.tick()
    service(world).suspend("d", "ada", suspended=False)
    second = start(world, **MASKED, rounds=1, train={"lr": 0.5}, cohort={"attempts": 1})
    world.tick()  # both have their cohorts before either has a sum
    assert [len(world.store.runs.round(run, 1).assignments) for run in (first, second)] == [3, 4]

    service(world).pause_run(second, "ada")
    play(world, sites[:3])
    world.store.runs.stop(first, by="ada")
    service(world).resume_run(second, "ada")
    attempt(world, sites)
    play(world, sites[:3])
    assert world.store.runs.versions(second)[0].who == ("a", "b", "c")


def test_named_sites_that_are_gone_are_refused_or_named(world: World, sites: list[Member]):
    with pytest.raises(OperatorError, match="revoked or unknown: typo"):
        start(world, cohort={"clients": ["a", "b", "typo"]})
    run = start(world, cohort={"clients": ["a", "b", "c"]})
    service(world).revoke("c", "ada")
    assert why_waiting(world, run).code is Why.NAMED_CLIENTS_GONE
    assert wait_lines(service(world).run(run).waits) == ["c: an admin has revoked it"]
    world.store.clients.invite("c", "hash", by="ada", lifetime_s=60)
    assert why_waiting(world, run).code is Why.TOO_FEW_ONLINE
    assert wait_lines(service(world).run(run).waits) == ["c: it has not enrolled"]


@pytest.mark.parametrize("number", [errno.EACCES, errno.EROFS])
def test_denied_uploads_pause_a_run(world: World, number: int, monkeypatch: pytest.MonkeyPatch):
    def deny(*_: object) -> int:
        raise OSError(number, "denied")

    monkeypatch.setattr(cleanup, "SPACE_CHECK_S", 0.0)
    agent = world.agent("a")
    run = world.start(**PLAIN, cohort={"min": 1, "attempts": 1})
    world.tick()
    agent.poll()
    with monkeypatch.context() as patch:
        patch.setattr(Disk, "open", deny)
        with pytest.raises(StorageDenied):
            agent.upload_plain(1.0, 1)
        for _ in range(7):  # it stays in contact, without progress
            world.conversation.progress("a", agent.assignment.id, 1, Progress(phase="uploading"))
            world.tick(50)
        assert world.store.runs.view(run).why.code is Why.STORAGE_DENIED
    world.tick()
    agent.upload_plain(1.0, 1)
    world.tick()
    assert world.store.runs.view(run).version == 1
