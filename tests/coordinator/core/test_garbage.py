"""Which files the coordinator deletes by itself, and that it deletes none from another database's store."""

import os
import shutil
from collections.abc import Iterator
from itertools import chain, repeat
from pathlib import Path
from unittest.mock import Mock

import pytest
from sqlalchemy import select, update

from murmur.coordinator.blobs import FolderBlobs, Mark
from murmur.coordinator.blobs.backup_marks import marking_backup
from murmur.coordinator.core import cleanup, first_model
from murmur.coordinator.core.garbage import SETTLE_S, Garbage
from murmur.coordinator.pairing import force_pair
from murmur.coordinator.settings import Settings
from murmur.coordinator.store import tables
from murmur.coordinator.store.sql.copying import copy_to_file
from murmur.coordinator.store.sql.migrate import migrate
from murmur.protocol.errors import BadUpdate, Unavailable
from murmur.protocol.recipe import parse_recipe
from murmur.protocol.views.registry import Retention

from ..harness import Agent, World
from ..pairs import downgrade_to_0_3_0

pytestmark = pytest.mark.slow


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    world = World(tmp_path)
    yield world
    world.store.close()


def pass_days(world: World, days: float) -> None:
    """Make all files and marks of the store older."""
    for path in world.blobs.root.rglob("*"):
        os.utime(path, (path.stat().st_mtime - days * 86_400,) * 2)


def collect(world: World) -> set[str]:
    """Collect garbage as a new process does, and return what is left."""
    Garbage(world.store, world.blobs).collect()
    return world.blobs.stored()


def add_file(world: World, content: bytes) -> str:
    with world.blobs.new() as path:
        path.write_bytes(content)
        return world.blobs.adopt(path)


def start_round(world: World, agents: list[Agent], **recipe: object) -> str:
    run = world.start(secure={"on": False}, **recipe)
    world.tick()
    for agent in agents:
        agent.poll()
    return run


def finish_round(world: World, agents: list[Agent]) -> None:
    for number, agent in enumerate(agents):
        agent.poll()
        agent.upload_plain(1.0 + number, 1)
    world.tick()


def test_a_file_without_a_record_stays_30_days_after_it_was_found(world: World, caplog: pytest.LogCaptureFixture):
    model = add_file(world, b"model")
    pass_days(world, 400)
    assert collect(world) == {model}
    assert "without a record in the database are kept for 30 days" in caplog.text
    pass_days(world, 29.9)
    assert collect(world) == {model}
    pass_days(world, 0.2)
    assert collect(world) == set()


def test_the_30_days_start_again_after_a_file_had_a_record(world: World):
    model = add_file(world, b"model")
    collect(world)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(world.store.rounds, "referenced_blobs", lambda: {model})
        collect(world)
    pass_days(world, 31)
    assert collect(world) == {model}


def test_an_older_database_keeps_newer_models_but_not_their_updates(world: World, agents: list[Agent], tmp_path: Path):
    copy_to_file(world.store.db.engine, tmp_path / "older.db")
    run = start_round(world, agents, rounds=2)
    finish_round(world, agents)
    agents[0].poll()
    newer_update = agents[0].upload_plain(7.0, 1).sha256
    models = {version.sha256 for version in world.store.runs.versions(run)}
    assert len(models) == 2 and world.blobs.has(newer_update)

    older = World(tmp_path, f"sqlite:///{tmp_path}/older.db")
    assert collect(older) == models
    pass_days(older, 2)
    assert collect(older) == models
    older.store.close()


@pytest.mark.parametrize("ending", ["30 days", "pair"])
def test_the_rules_of_an_older_database_pause(
    world: World, agents: list[Agent], tmp_path: Path, ending: str, caplog: pytest.LogCaptureFixture
):
    run = start_round(world, agents, rounds=9)
    for _ in range(4):
        finish_round(world, agents)
    world.store.runs.stop(run, by="ada")
    world.store.deletion.set_rule(Retention(every=0, days=5), by="ada")
    copy_to_file(world.store.db.engine, tmp_path / "older.db")
    world.store.deletion.set_rule(Retention(every=0, days=500), by="ada")
    models = collect(world)

    older = World(tmp_path, f"sqlite:///{tmp_path}/older.db")
    older.now += 10 * 86_400
    pass_days(older, 10)
    assert collect(older) == models
    assert "retention rules pause" in caplog.text

    if ending == "pair":
        force_pair(Settings(data=tmp_path, database=older.url))
    else:
        older.now += 21 * 86_400
    assert collect(older) < models
    older.store.close()


def test_an_older_database_keeps_a_deleted_model_that_was_used_again(world: World, tmp_path: Path):
    run = world.start()
    world.store.runs.stop(run, by="ada")
    world.store.deletion.delete(run, by="ada")
    copy_to_file(world.store.db.engine, tmp_path / "older.db")
    world.now += 60
    (model,) = collect(world)
    world.store.runs.start("again", parse_recipe({"name": "t", "task": "t"}), sha256=model, size=1, by="ada")

    older = World(tmp_path, f"sqlite:///{tmp_path}/older.db")
    pass_days(older, 2)
    assert collect(older) == {model}
    older.store.close()


def test_a_first_model_that_a_run_has_rewritten_goes_after_a_day(world: World, caplog: pytest.LogCaptureFixture):
    uploaded = world.store.runs.versions(world.start())[0].sha256
    world.store.runs.stop("run0", by="ada")
    recipe = parse_recipe({"name": "t", "task": "t", "strategy": {"name": "scaffold"}})
    start = first_model.prepare(recipe, uploaded, world.blobs, check_flower=Mock(), begin=Mock())

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(world.store.rounds, "referenced_blobs", lambda: {start.sha256})
        pass_days(world, 1.1)
        assert collect(world) == {start.sha256}
    assert "without a record" not in caplog.text


def test_replaced_states_go_after_a_passing_error_of_the_store(world: World, monkeypatch: pytest.MonkeyPatch):
    state = add_file(world, b"state")
    monkeypatch.setattr(cleanup, "EXPIRE_S", 0)
    monkeypatch.setattr(world.store.deletion, "expire_states", Mock(side_effect=chain([{state}], repeat(set()))))
    monkeypatch.setattr(world.blobs, "id", Mock(side_effect=[Unavailable("no answer"), world.blobs.id()]))
    with pytest.raises(Unavailable):
        world.tick()
    world.tick()
    assert not world.blobs.has(state)


def test_a_deleted_run_does_not_wait_30_days(world: World):
    run = world.start()
    world.store.runs.stop(run, by="ada")
    world.store.deletion.delete(run, by="ada")
    assert collect(world), "a new run may be about to start from the same model"
    pass_days(world, 1.1)
    assert collect(world) == set()


def delete_a_run(world: World) -> str:
    """Start, stop and delete a run, whose files are older than that, and return its model."""
    run = world.start()
    model = world.store.runs.versions(run)[0].sha256
    world.store.runs.stop(run, by="ada")
    pass_days(world, 0.01)
    world.store.deletion.delete(run, by="ada")
    return model


def test_a_deleted_run_frees_its_space_within_seconds(world: World, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(cleanup, "SPACE_CHECK_S", 0)
    model = delete_a_run(world)
    world.tick()
    assert world.blobs.has(model), "a run may be just starting from it"
    world.tick(seconds=SETTLE_S)
    assert not world.blobs.has(model)


@pytest.mark.parametrize("need", ["another run has it", "it was used again", "another database's store"])
def test_the_file_of_a_deleted_run_stays_if_it_may_be_needed(world: World, need: str):
    model = delete_a_run(world)
    if need == "another run has it":
        world.store.runs.start("again", parse_recipe({"name": "t", "task": "t"}), sha256=model, size=1, by="ada")
    elif need == "it was used again":
        world.blobs.keep(model)
    else:
        world.blobs.set_id("other", replace=True)
    world.now += SETTLE_S
    Garbage(world.store, world.blobs).free_deleted_versions()
    assert world.blobs.has(model)


@pytest.mark.parametrize("backup", ["ends", "is killed"])
def test_the_file_of_a_deleted_run_waits_for_a_backup(world: World, backup: str):
    garbage = Garbage(world.store, world.blobs)
    model = delete_a_run(world)
    pass_days(world, 2)
    world.now += SETTLE_S
    with marking_backup(world.blobs):
        garbage.free_deleted_versions()
        assert collect(world) == {model}
        if backup == "is killed":
            pass_days(world, 0.01)
            garbage.free_deleted_versions()
            assert not world.blobs.has(model)
    garbage.free_deleted_versions()
    assert not world.blobs.has(model) and not world.blobs.marked(Mark.BACKUP)


def test_a_sum_is_repeated_if_its_version_was_deleted_with_an_identical_run(world: World, agents: list[Agent]):
    run = start_round(world, agents, rounds=2)
    has, deleted = world.blobs.has, list[str]()

    def delete_first_result(sha256: str) -> bool:
        known = {*world.store.rounds.referenced_blobs(), *world.blobs.marked(Mark.UPDATE)}
        if has(sha256) and sha256 not in known and not deleted:
            deleted.append(sha256)
            world.blobs.delete(sha256)
        return has(sha256)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(FolderBlobs, "has", lambda _, sha256: delete_first_result(sha256))
        finish_round(world, agents)
    assert world.store.runs.versions(run, n=1)[0].sha256 in deleted and has(deleted[0])


@pytest.mark.parametrize("marks", ["kept", "lost"])
def test_updates_that_a_crash_left_go_at_the_next_collection(world: World, agents: list[Agent], marks: str):
    start_round(world, agents)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Garbage, "delete", Mock())
        finish_round(world, agents)
    if marks == "lost":
        shutil.rmtree(world.blobs.root / Mark.UPDATE)
    assert len(world.blobs.stored()) == 2 + 4
    assert collect(world) == world.store.rounds.referenced_blobs() and not world.blobs.marked(Mark.UPDATE)


def test_an_update_stays_until_it_is_accepted_and_summed(world: World, agents: list[Agent]):
    start_round(world, agents)
    accept = world.store.assignments.accept_update

    def collect_and_accept(*arguments, **named) -> bool:
        collect(world)
        return accept(*arguments, **named)

    world.store.assignments.accept_update = collect_and_accept
    uploaded = agents[0].upload_plain(1.0, 1)
    assert uploaded.sha256 in collect(world)


def test_a_stopped_run_keeps_no_update(world: World, agents: list[Agent]):
    run = start_round(world, agents)
    models = world.blobs.stored()
    agents[0].upload_plain(1.0, 1)
    agents[1].upload_inline(2.0, 1)
    with pytest.raises(BadUpdate):
        agents[2].upload_plain(float("nan"), 1)
    world.store.runs.stop(run, by="ada")
    world.tick()
    assert world.blobs.stored() == models
    with world.store.db.read() as connection:
        assert set(connection.scalars(select(tables.update.c.data))) == {None}


@pytest.mark.parametrize("moment", ["during the sum", "at the commit"])
def test_the_result_of_a_stopped_round_does_not_wait_30_days(world: World, agents: list[Agent], moment: str):
    run = start_round(world, agents)
    models = world.blobs.stored()
    for number, agent in enumerate(agents):
        agent.upload_plain(1.0 + number, 1)
    world.conductor.tick()  # submits the sum
    publish = world.store.rounds.publish

    def stop_and_publish(*arguments) -> bool:
        world.store.runs.stop(run, by="ada")
        return publish(*arguments)

    if moment == "during the sum":
        world.store.runs.stop(run, by="ada")
    else:
        world.store.rounds.publish = stop_and_publish
    world.tick()
    assert len(collect(world) - models) == 1
    pass_days(world, 1.1)
    assert collect(world) == models


def test_the_migration_erases_the_small_updates_of_closed_attempts(world: World, agents: list[Agent]):
    stopped_run = start_round(world, agents)
    agents[0].upload_inline(1.0, 1)
    world.store.runs.stop(stopped_run, by="ada")
    start_round(world, agents)
    agents[0].upload_inline(2.0, 1)
    with world.store.db.write() as transaction:
        transaction.execute(update(tables.update).values(data=b"update"))
        downgrade_to_0_3_0(transaction)

    migrate(world.store.db.engine)
    with world.store.db.read() as connection:
        by_run = select(tables.update.c.data).order_by(tables.update.c.assignment)
        assert connection.scalars(by_run).all() == [None, b"update"]


@pytest.mark.parametrize("store_id", ["another", ""])
def test_nothing_is_deleted_from_a_store_that_was_replaced(
    world: World, agents: list[Agent], store_id: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
):
    run = start_round(world, agents, rounds=2, strategy={"server": "Adam"})
    add_file(world, b"model")
    world.blobs.append("upload", 0, b"x", limit_bytes=2)
    collect(world)
    own_id = world.blobs.id()
    world.blobs.set_id(store_id, replace=True)

    delete = Mock(wraps=FolderBlobs.delete)
    monkeypatch.setattr(FolderBlobs, "delete", lambda *arguments: delete(*arguments))
    finish_round(world, agents)
    finish_round(world, agents)
    world.store.runs.stop(run, by="ada")
    world.store.deletion.delete(run, by="ada")
    files = world.blobs.stored()
    pass_days(world, 31)
    monkeypatch.setattr(cleanup, "SWEEP_S", 0.0)
    monkeypatch.setattr(cleanup, "EXPIRE_S", 0.0)
    world.tick(seconds=3600)
    assert world.blobs.stored() == files and world.blobs.part_size("upload") == 1 and not delete.called
    assert "nothing is deleted" in caplog.text

    world.blobs.set_id(own_id, replace=True)
    world.tick()
    assert len(world.blobs.stored()) <= 1 and world.blobs.part_size("upload") == 0  # an expired state has no record


def test_a_collection_waits_for_a_sum_whose_files_have_no_record_yet(world: World, monkeypatch: pytest.MonkeyPatch):
    janitor = cleanup.Janitor(world.store, world.blobs, None)
    monkeypatch.setattr(cleanup, "SWEEP_S", 0.0)
    monkeypatch.setattr(janitor, "_swept_at", cleanup.time.monotonic())
    change = add_file(world, b"change")
    world.blobs.mark(Mark.UPDATE, change)

    janitor.tend(is_summing=True)
    assert world.blobs.has(change)
    janitor.tend(is_summing=False)
    assert not world.blobs.has(change)


def test_a_store_that_is_replaced_during_a_collection_loses_nothing(world: World, monkeypatch: pytest.MonkeyPatch):
    model = add_file(world, b"model")
    collect(world)
    pass_days(world, 31)

    def replace_store() -> set[str]:
        world.blobs.set_id("another", replace=True)
        return set()

    monkeypatch.setattr(world.store.rounds, "referenced_blobs", replace_store)
    assert collect(world) == {model}


def test_a_database_error_deletes_and_marks_nothing(world: World, monkeypatch: pytest.MonkeyPatch):
    world.start()
    pass_days(world, 31)
    monkeypatch.setattr(world.store.rounds, "referenced_blobs", Mock(side_effect=Unavailable("locked")))
    with pytest.raises(Unavailable):
        collect(world)
    assert world.blobs.stored() and not world.blobs.marked(Mark.UNRECORDED)
