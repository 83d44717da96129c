"""A real run asks for no sums that its budget doesn't count, or that could be subtracted from earlier ones."""

from pathlib import Path
from types import SimpleNamespace

import pytest
from sqlalchemy import update

from murmur.coordinator.core.shared_values import why_no_sums
from murmur.coordinator.store import tables
from murmur.protocol.errors import NotFound
from murmur.protocol.recipe import parse_recipe
from murmur.protocol.run_kinds import SHARED

from ..harness import World, service
from ..members import Member, attempt

NAMED = {"name": "t", "task": "t"}
EARLIER = parse_recipe(NAMED | {"strategy": {"name": SHARED}, "cohort": {"clients": [*"abc"]}})
WITH_D = parse_recipe(NAMED | {"strategy": {"name": SHARED}, "cohort": {"clients": [*"abcd"]}})


def store_with(*earlier, **answers: str) -> SimpleNamespace:
    runs = [SimpleNamespace(recipe=recipe, version=4) for recipe in earlier]
    return SimpleNamespace(
        runs=SimpleNamespace(of_values=lambda task: runs),
        sites=SimpleNamespace(all=list),
        totals_answers=SimpleNamespace(by_site=lambda: answers),
    )


STORE = store_with(EARLIER)


def test_other_sites_may_add_sums_only_if_enough_differ():
    recipe = parse_recipe(NAMED)
    assert why_no_sums(STORE, recipe, "abc") == why_no_sums(STORE, recipe, "abcdef") == ""
    assert why_no_sums(STORE, recipe, "abcd").endswith("would show the sums of d")
    assert why_no_sums(store_with(EARLIER, d="coordinator"), recipe, "abcd")
    assert not why_no_sums(store_with(EARLIER, d="yes"), recipe, "abcd")


@pytest.mark.parametrize("sites", ["abc", "abcd"])
def test_after_sums_by_column_neither_group_sums_all_columns_again(sites: str):
    assert why_no_sums(store_with(WITH_D, EARLIER), parse_recipe(NAMED), sites)


def test_a_run_with_noise_asks_for_no_sums():
    recipe = parse_recipe(NAMED | {"dp": {"mode": "local"}})
    assert "privacy budget" in why_no_sums(STORE, recipe, "abc")


@pytest.mark.slow
def test_users_get_no_intermediate_sum_and_cannot_start_from_one(tmp_path: Path):
    world = World(tmp_path)
    sites = [Member(world.agent(name), tmp_path / name) for name in "abc"]
    run = world.start(rounds=3, secure={"on": True})
    attempt(world, sites)
    world.tick()
    newest, first = (version.sha256 for version in world.store.runs.versions(run))
    with world.store.db.write() as transaction:  # the same versions, as those of a run of shared values
        transaction.execute(update(tables.run).values(recipe=EARLIER.model_dump(mode="json")))

    world.restart()
    assert service(world).version_file(first).exists()
    with pytest.raises(NotFound, match="only for the run's sites"):
        service(world).version_file(newest)
    with pytest.raises(NotFound, match="only for the run's sites"):
        service(world).start_run(parse_recipe(NAMED), newest, by="ada")
    world.store.close()
