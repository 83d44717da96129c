"""The migration to one protocol: what agents have reported stays, and only runs whose rules are gone stop."""

from typing import Any

import pytest
from sqlalchemy import select, text, update

from murmur.aggregation.algorithm.revisions import identity
from murmur.coordinator.store import tables
from murmur.protocol.errors import Conflict
from murmur.protocol.messages import AgentInfo
from murmur.protocol.reasons import Why
from murmur.protocol.views import PrivacyView

from ..harness import PLAIN, World, service

FIRST_POWER_OF_CHOICE = "a22f0086f6f4ed94095299ca34717a8ebdffa9c4f6a3ef7855e23ed607387a91"
LATER_COLUMNS = (("attempt", "widening"), ("run", "turn_at"), ("assignment", "step_at"), ("assignment", "device"))


def upgrade_from_0_7_0(world: World) -> None:
    with world.store.db.write() as transaction:
        transaction.execute(text("UPDATE alembic_version SET version_num = '0037'"))
        for table, column in LATER_COLUMNS:
            transaction.execute(text(f"ALTER TABLE {table} DROP COLUMN {column}"))
        transaction.execute(text("DROP TABLE script_output"))
    world.restart()


def stored_run(world: World, **sections: dict[str, Any]) -> str:
    """Start a run, and change its stored recipe to one that this release would not write."""
    run = world.start(rounds=6, **PLAIN)
    with world.store.db.write() as transaction:
        recipe = transaction.execute(select(tables.run.c.recipe).where(tables.run.c.id == run)).scalar_one()
        del recipe["timetable"]
        recipe |= {name: recipe.get(name, {}) | settings for name, settings in sections.items()}
        transaction.execute(update(tables.run).where(tables.run.c.id == run).values(recipe=recipe))
    return run


def test_a_site_keeps_its_policy_and_algorithms_and_needs_an_upgrade_until_it_polls(world: World):
    agent = world.agent("a")
    words = ["model", "rounds", "create", "waiting", "totals_agreed:0123abcd", "ditto=86fb21b82a7be2a9"]
    with world.store.db.write() as transaction:
        transaction.execute(update(tables.client).values(info={"version": "0.7.0", "tasks": ["t"], "knows": words}))
    upgrade_from_0_7_0(world)

    (site,) = service(world).clients()
    info = AgentInfo.model_validate(site.info)
    assert (info.policy.create_models, info.policy.require_waiting, info.policy.compare_metrics) == (True, True, False)
    assert (info.policy.totals_agreed, info.algorithms) == (("0123abcd",), {"ditto": "86fb21b82a7be2a9"})
    assert site.needed_upgrade == Why.AGENT_TOO_OLD()

    agent.poll()
    assert not service(world).clients()[0].needed_upgrade


def test_the_metrics_of_a_site_from_before_the_policy_on_comparisons_stay_visible(world: World):
    world.agent("a")
    with world.store.db.write() as transaction:
        transaction.execute(update(tables.client).values(info={"version": "0.2.0", "tasks": ["t"]}))
    upgrade_from_0_7_0(world)

    assert world.store.sites.all()[0].policy.compare_metrics


@pytest.mark.parametrize(
    "sections",
    [
        {"strategy": {"name": "auto"}, "train": {"total_epochs": 2}},
        {"strategy": {"name": "scaffold", "variant": "scaffold"}, "secure": {"on": True}},
        {"strategy": {"name": "power_of_choice", "sha256": FIRST_POWER_OF_CHOICE}},
    ],
    ids=["auto without a count", "two masked sums", "an earlier revision"],
)
@pytest.mark.parametrize("is_paused", [False, True], ids=["running", "paused"])
def test_a_run_whose_rules_are_gone_stops_and_names_how_to_continue(world: World, sections: dict[str, Any], is_paused):
    run = stored_run(world, **sections)
    if is_paused:
        service(world).pause_run(run, "ada")
    upgrade_from_0_7_0(world)
    world.tick()

    view = world.store.runs.view(run)
    assert (view.state, view.why.values) == ("stopped", {"command": f"murmur run clone {run} --init {run}@0"})
    assert [version.n for version in world.store.runs.versions(run)] == [0]
    with pytest.raises(Conflict, match=view.reason):
        service(world).resume_run(run, "ada")


@pytest.mark.parametrize(
    "sections",
    [
        {},
        {"strategy": {"name": "auto"}, "timetable": {"rounds_per_epoch": 3}},
        {"strategy": {"name": "scaffold"}},
        {"strategy": {"name": "scaffold", "variant": "scaffold_one_sum"}, "secure": {"on": True}},
        {"strategy": {"name": "power_of_choice", "sha256": identity("power_of_choice")}},
    ],
    ids=["fedavg", "auto", "plain scaffold", "one masked sum", "today's revision"],
)
def test_any_other_run_continues(world: World, sections: dict[str, Any]):
    run = stored_run(world, **sections)
    upgrade_from_0_7_0(world)
    world.tick()

    assert world.store.runs.view(run).state == "running"


def test_a_stored_epsilon_gets_the_codes_of_its_texts(world: World):
    run = world.start(**PLAIN)
    meaning = Why.FEW_CLIENTS(why=Why.CLIENT_LEVEL(), n="4", times="1.5")
    assumptions = (Why.MOST_ADD_NOISE(n="1"), Why.ADD_OR_REMOVE(what=Why.ONE_CLIENT()))
    spent = PrivacyView(value=2, delta=1e-5, unit="client", accountant="pld", meaning=meaning, assumptions=assumptions)
    with world.store.db.write() as transaction:
        transaction.execute(update(tables.run).values(epsilon=spent.model_dump(mode="json")))
    upgrade_from_0_7_0(world)

    stored = world.store.runs.view(run).privacy
    assert stored == spent
    assert [text.data for text in (stored.meaning, *stored.assumptions)] == [
        text.data for text in (meaning, *assumptions)
    ]
