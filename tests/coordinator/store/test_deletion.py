"""Deleting model files and runs: what stays, and what is refused."""

import pytest
from fastapi.testclient import TestClient
from sqlalchemy import update

from murmur.coordinator.api.http import Parts
from murmur.coordinator.core import cleanup
from murmur.coordinator.store.results import add_metrics, add_version
from murmur.coordinator.store.tables import result
from murmur.protocol.errors import Conflict, NotFound
from murmur.protocol.views.registry import Retention

from ..harness import World, service

pytestmark = pytest.mark.slow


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
    named = store.rounds.referenced_blobs()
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
    assert store.runs.count_versions() == 1 and f"{5:064x}" not in store.rounds.referenced_blobs()
    with pytest.raises(Conflict, match="was deleted"):
        store.registry.promote(run, 5, "production", by="ada")


@pytest.mark.matrix(at_most=1)
def test_rules_delete_files_of_their_age_and_a_models_own_rule_comes_first(world: World, monkeypatch):
    run, rules = ran(world), world.store.deletion
    monkeypatch.setattr(cleanup, "SWEEP_S", 0.0)

    def kept(days: float) -> list[int]:
        world.tick(days * 86_400)
        return [v.n for v in world.store.runs.versions(run) if not v.deleted]

    rules.set_rule(Retention(days=2), by="ada")
    assert len(kept(1)) == 25 and rules.due(Retention(days=1)) == (16, 160)
    rules.set_rule(Retention(model="heart", every=1, days=0), by="ada")
    assert len(kept(2)) == 25
    rules.remove_rule("heart", by="ada")
    assert kept(0) == [24, 23, 22, 20, 10, 7, 5, 4, 0] and rules.rules() == [Retention(days=2)]
    assert [e.details for e in world.store.audit.entries(what="files deleted")] == [{"versions": "16"}]
    with pytest.raises(NotFound, match="haert"):
        rules.set_rule(Retention(model="haert"), by="ada")


def test_the_best_version_of_a_model_is_among_all_its_runs_that_are_not_deleted(world: World):
    run = ran(world)
    for accuracy in (0.95, 0.6, None):
        world.now += 1
        later = world.start(name="heart")
        with world.store.db.write() as t:
            add_metrics(t, later, {0: {"accuracy": (accuracy, 1.0)}} if accuracy else {})
    assert str(service(world).models()[0][0].best) == f"{run}@7"  # the others are untrained

    with world.store.db.write() as t:
        t.execute(update(result).where(result.c.run == "run1").values(best_version=1))
    assert str(service(world).models()[0][0].best) == "run1@1"
    world.store.runs.stop("run1", by="ada")
    world.store.deletion.delete("run1", by="ada")
    assert str(service(world).models()[0][0].best) == f"{run}@7"


def test_a_deleted_version_is_neither_downloaded_nor_promoted(world: World):
    run, console = ran(world), service(world)
    for n, why in ((4, "alias"), (22, "still needs")):
        with pytest.raises(Conflict, match=why):
            console.delete_version(run, n, "ada")
    first = console.versions(run, n=0)[0].sha256
    console.delete_version(run, 0, "ada")
    with pytest.raises(NotFound, match="was deleted"):
        console.version_file(first)
    with pytest.raises(Conflict, match="was deleted"):
        console.promote(run, 0, "staging", "ada")


def test_the_page_sets_a_rule_only_after_it_has_shown_the_loss(http: TestClient, parts: Parts):
    http.headers["Sec-Fetch-Site"] = "same-origin"
    http.post("/login", data={"link": parts.service.add_user("ada", "admin", "test")[1]})
    rule = {"model": "", "days": "7", "every": "5"}
    assert "deletes 0 model files" in http.post("/models/retention", data=rule).text and not parts.service.retention()
    assert http.post("/models/retention", data=rule | {"days": "nan", "confirmed": "true"}).status_code == 422
    assert "Versions 5, 10, 15" in http.post("/models/retention", data=rule | {"confirmed": "true"}).text
    assert "No rule yet" in http.post("/models/retention/remove", data={"model": ""}).text


def test_a_site_can_tell_a_deleted_run_from_an_unknown_one(world: World):
    world.agent("a")
    run = world.start(secure={"on": False})
    service(world).stop_run(run, by="ada")
    assert service(world).open_round("a", run).round == 0

    service(world).delete_run(run, by="ada")
    for asked, facts in ((run, {"deleted": True}), ("unknown", {})):
        with pytest.raises(NotFound) as refusal:
            service(world).open_round("a", asked)
        assert refusal.value.facts == facts
