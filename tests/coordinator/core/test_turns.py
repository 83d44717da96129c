"""The runs of scripts that share a site train one after the other."""

import pytest
from sqlalchemy import update

from murmur.coordinator.core.turns import STALLED_S
from murmur.coordinator.store import tables
from murmur.protocol.availability import Availability, Wait
from murmur.protocol.reasons import Why
from murmur.protocol.recipes.inputs import InputKind
from murmur.protocol.recipes.profile import TaskProfile
from murmur.protocol.recipes.provenance import Provenance
from murmur.protocol.run_kinds import EVALUATION
from murmur.web.run.outlook import outlook
from murmur.web.run.summary import only_awaits_turn

from ..harness import PLAIN, SQLITE_IN_CI, Agent, World, plain_round, service

pytestmark = SQLITE_IN_CI

NIGHT = Wait.outside_hours("Mon 18:00 CET")
PATIENCE_S = 10 * STALLED_S  # no site is dropped


@pytest.fixture
def sites(world: World) -> list[Agent]:
    return [world.agent(name) for name in "abcd"]


def start(world: World, clients: str = "abc", kind: InputKind = InputKind.SCRIPT) -> str:
    """Start a run of two rounds, and let the coordinator look at it."""
    cohort = {"min": len(clients), "clients": [*clients], "patience_s": PATIENCE_S}
    world.now += 1
    run = world.start(**PLAIN, rounds=2, cohort=cohort)
    change_run(world, run, provenance=Provenance(profile=TaskProfile(kind=kind)).model_dump(mode="json"))
    world.tick()
    return run


def change_run(world: World, run: str, **values: object) -> None:
    with world.store.db.write() as transaction:
        transaction.execute(update(tables.run).where(tables.run.c.id == run).values(values))


def train_round(world: World, sites: list[Agent]) -> None:
    plain_round(world, sites[:3], [1, 1, 1], [1, 1, 1])


def ahead_of(world: World, run: str) -> object:
    why = world.store.runs.detail(run).current.why
    return why.values["run"] if why.code is Why.RUN_AHEAD else None


def uses_turn(world: World, run: str) -> bool:
    return service(world).open_round("b", run).uses_turn


def let_stall(world: World, sites: list[Agent], **availability: object) -> None:
    """Let the sites stay online for long without progress. Site a gives this reason."""
    world.now += STALLED_S + 1
    for site in sites:
        site.poll()
    service(world).report_availability("a", Availability(**availability))
    with world.store.db.write() as transaction:
        transaction.execute(update(tables.assignment).values(progress_at=world.now - STALLED_S - 1))
    world.tick()


def test_a_later_script_waits_for_all_rounds_of_the_first_and_says_so(world: World, sites: list[Agent]):
    first, second = start(world), start(world)
    ahead = outlook(service(world).run(second))
    assert (ahead.cause, ahead.who) == (Why.RUN_AHEAD(run=first), "")
    assert [only_awaits_turn(service(world).run(run)) for run in (first, second)] == [False, True]

    trained = []
    while not world.store.runs.view(second).over:
        train_round(world, sites)
        trained.append(sites[0].assignment.run)
    assert trained == [first] * 3 + [second] * 3  # each with its final evaluation


def test_scripts_get_their_turns_in_the_order_of_their_starts(world: World, sites: list[Agent]):
    runs = [start(world) for _ in range(4)]
    for holder, *waiting in (runs, runs[1:], runs[2:]):
        assert uses_turn(world, holder) and {ahead_of(world, run) for run in waiting} == {holder}
        world.store.runs.stop(holder, by="ada")
        world.tick()


def test_one_common_site_is_enough_to_wait(world: World, sites: list[Agent]):
    first = start(world, "ab")
    assert [ahead_of(world, start(world, clients)) for clients in ("cd", "ab")] == [None, first]
    assert ahead_of(world, start(world, "bc")) == first


def test_tasks_neither_wait_nor_hold_a_site(world: World, sites: list[Agent]):
    runs = [start(world, kind=kind) for kind in (InputKind.TASK, InputKind.SCRIPT, InputKind.TASK)]
    assert [world.state(run) for run in runs] == ["collecting"] * 3
    assert [uses_turn(world, run) for run in runs] == [False, True, False]


def test_a_paused_run_lets_the_next_one_pass_and_then_waits_for_it(world: World, sites: list[Agent]):
    first, second = start(world), start(world)
    world.store.runs.pause(first, Why.PAUSED_BY(by="ada"), by="ada")
    assert not uses_turn(world, first)
    world.tick()
    assert uses_turn(world, second)

    world.store.runs.resume(first, by="ada")
    train_round(world, sites)  # the one that it had begun
    assert sites[0].assignment.run == first
    assert ahead_of(world, first) == second and not uses_turn(world, first)


def test_a_stalled_run_lets_one_pass_whose_sites_are_ready(world: World, sites: list[Agent]):
    first, same_sites, other_sites = start(world), start(world), start(world, "bcd")
    assert ahead_of(world, other_sites) == first
    let_stall(world, sites, site=NIGHT)
    assert ahead_of(world, same_sites) and uses_turn(world, other_sites) and not uses_turn(world, first)


def test_a_run_keeps_its_turn_through_the_night_if_the_next_one_needs_the_same_sites(world: World, sites: list[Agent]):
    first, second = start(world), start(world)
    let_stall(world, sites, site=NIGHT)
    assert ahead_of(world, second) == first


def test_a_run_in_a_clusters_queue_has_not_stalled(world: World, sites: list[Agent]):
    first, second = start(world), start(world, "bcd")
    let_stall(world, sites, runs={first: Wait.queued("Mon 14:05 CET")})
    assert ahead_of(world, second) == first and uses_turn(world, first)


def test_an_evaluation_ends_before_the_next_script_begins(world: World, sites: list[Agent]):
    first, second = start(world), start(world)
    evaluation = start(world, kind=InputKind.TASK)
    recipe = world.store.runs.recipe(evaluation).model_dump(mode="json")
    recipe["strategy"] = {"name": EVALUATION}
    change_run(world, evaluation, recipe=recipe)
    service(world).report_availability("a", Availability(runs={evaluation: Wait.memory_held(first)}))
    assert [wait.why for wait in service(world).run(evaluation).waits] == [Why.MEMORY_HELD(run=first)]

    world.store.runs.stop(first, by="ada")
    world.tick()
    assert ahead_of(world, second) == evaluation
    world.store.runs.stop(evaluation, by="ada")
    world.tick()
    assert uses_turn(world, second)
