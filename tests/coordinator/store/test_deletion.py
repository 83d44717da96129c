"""Deleting model files and runs: what stays, and what is refused."""

from __future__ import annotations

import pytest

from murmur.coordinator.store.results import add_metrics, add_version
from murmur.protocol.errors import Conflict, NotFound

from ..harness import World


def ran(world: World) -> str:
    """A run with versions 0 to 24, of which 7 is the best and `production` points to 5 after 4."""
    run = world.start(name="heart", secure={"on": False}, rounds=30)
    with world.store.db.write() as t:
        for n in range(1, 25):
            add_version(t, {"run": run, "n": n, "sha256": f"{n:064x}", "bytes": 10, "contributors": []})
            add_metrics(t, run, {n: {"accuracy": (0.9 if n == 7 else 0.5, 1.0)}})
    for n in (4, 5):
        world.store.registry.promote(run, n, "production", by="ada")
    return run


def test_aliased_best_first_newest_and_every_tenth_version_keep_their_files(world: World):
    run, store = ran(world), world.store
    assert store.deletion.prune(run, every=10, by="ada") == (16, 160)
    kept = [v.n for v in store.runs.versions(run) if not v.deleted]
    assert kept == [24, 23, 22, 20, 10, 7, 5, 4, 0]
    named = store.rounds.named_blobs()
    assert f"{10:064x}" in named and f"{11:064x}" not in named and f"{11:064x}" not in store.rounds.kept_blobs()
    assert store.deletion.prune(run, every=10, by="ada") == (0, 0)
    assert store.deletion.prune(run, every=0, by="ada") == (2, 20)
    with pytest.raises(NotFound):
        store.deletion.prune("none", every=10, by="ada")


def test_a_deleted_run_leaves_the_lists_but_not_the_privacy_budgets(world: World):
    run, store = ran(world), world.store
    other = world.start(name="other")
    with pytest.raises(Conflict, match="stop it first"):
        store.deletion.delete(run, by="ada")
    store.runs.stop(run, by="ada")
    with pytest.raises(Conflict, match="production"):
        store.deletion.delete(run, by="ada")
    store.registry.remove("heart", "production", by="ada")
    store.deletion.delete(run, by="ada")
    assert [r.id for r in store.runs.all()] == [other] and store.runs.states() == {"running": 1}
    assert {r.id for r in store.runs.all(deleted=True)} == {run, other}
    assert {v.run for v in store.runs.versions()} == {other}
    assert [name for name, *_ in store.registry.models("", 9)[0]] == ["other"]
    with pytest.raises(NotFound):
        store.runs.view(run)
    with pytest.raises(NotFound):
        store.deletion.delete(run, by="ada")
