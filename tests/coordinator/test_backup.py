"""A backup taken during a round and restored elsewhere ends with the same model as the original.

A damaged or incomplete backup is never restored, and a failed one leaves no files.
"""

import os
import shutil
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
from sqlalchemy import select

from murmur.coordinator.backup import backup, record_settings, restore
from murmur.coordinator.blobs import FolderBlobs
from murmur.coordinator.blobs.backup_marks import is_backup_running
from murmur.coordinator.settings import Settings
from murmur.coordinator.store import tables
from murmur.coordinator.store.attempts import Key
from murmur.coordinator.store.simulations import StoredVersion
from murmur.protocol.errors import OperatorError
from murmur.protocol.reasons import Why
from murmur.protocol.recipe import parse_recipe

from ..small_disk import small_disk
from .harness import Agent, World

pytestmark = pytest.mark.slow


@pytest.fixture
def world(tmp_path: Path) -> World:
    (tmp_path / "data").mkdir()
    return World(tmp_path / "data")  # SQLite in the data folder, as by default


def deliver(world: World, agents: list[Agent], values: list[float]) -> None:
    for agent, value in zip(agents, values, strict=True):
        agent.world = world
        agent.poll()
        agent.upload_plain(value, 1)


def test_a_backup_in_mid_round_finishes_the_run_with_the_same_model(world: World, tmp_path: Path):
    agents = [world.agent(name) for name in "abc"]
    run = world.start(rounds=2, secure={"on": False})
    world.tick()
    deliver(world, agents, [1.0, 2.0, 3.0])
    world.tick()
    world.tick()
    deliver(world, agents[:2], [0.5, 0.25])  # two of three in round 2: no version uses their updates yet
    assert backup(Settings(data=tmp_path / "data"), tmp_path / "copy") == 4  # versions 0 and 1, and the two updates
    restore(tmp_path / "copy", Settings(data=tmp_path / "new"))
    models: list[bytes] = []
    for folder in ("data", "new"):
        world = World(tmp_path / folder)
        world.now = 1_000_010.0
        if folder == "data":
            deliver(world, agents[2:], [4.0])
        else:  # the restored one repeats the round, once an admin has resumed the run
            assert world.store.runs.view(run).why.code is Why.RESTORED
            world.store.runs.resume(run, by="admin")
            world.tick()
            deliver(world, agents, [0.5, 0.25, 4.0])
        world.tick()
        models.append(world.model(run)["w"].tobytes())
        assert world.store.runs.detail(run).run.version == 2
        world.store.close()
    assert models[0] == models[1]


def test_a_backup_marks_the_store_while_it_reads(world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    world.start()
    was_marked: list[bool] = []
    path_of = FolderBlobs.path

    def note_and_return_path(blobs: FolderBlobs, sha256: str) -> Path:
        was_marked.append(is_backup_running(world.blobs))
        return path_of(blobs, sha256)

    monkeypatch.setattr(FolderBlobs, "path", note_and_return_path)
    backup(Settings(data=tmp_path / "data"), tmp_path / "copy")
    assert was_marked == [True] and not is_backup_running(world.blobs)


def test_a_backup_and_a_restore_overwrite_nothing(world: World, tmp_path: Path):
    backup(Settings(data=tmp_path / "data"), tmp_path / "copy")
    assert (tmp_path / "copy").stat().st_mode & 0o077 == 0
    with pytest.raises(OperatorError, match="already exists"):
        backup(Settings(data=tmp_path / "data"), tmp_path / "copy")
    with pytest.raises(OperatorError, match="is not empty"):
        restore(tmp_path / "copy", Settings(data=tmp_path / "data"))
    with pytest.raises(OperatorError, match="is not a backup"):
        restore(tmp_path, Settings(data=tmp_path / "new"))
    world.store.close()


def test_a_new_volume_gets_the_data_and_the_server_s_settings(
    world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    world.store.close()
    sinks = [{"kind": "mlflow", "url": "https://mlflow.example", "models": False}]
    kept = {"port": 9443, "public_host": ("a.example", "b"), "algorithms": {"mine": "mine.py"}, "sinks": sinks}
    record_settings(Settings.read(data=tmp_path / "data", **kept, blobs="s3://old", database_password="hunter2"))
    backup(Settings(data=tmp_path / "data"), tmp_path / "copy")
    (tmp_path / "volume" / "lost+found").mkdir(parents=True)
    restore(tmp_path / "copy", Settings(data=tmp_path / "volume"))
    expected, file = Settings.read(**kept), tmp_path / "volume" / "murmur.toml"
    monkeypatch.setenv("MURMUR_CONFIG", str(file))
    assert Settings.read() == expected and file.stat().st_mode & 0o077 == 0
    assert "set them again: database_password, blobs" in file.read_text() and "hunter2" not in file.read_text()


def test_a_small_update_in_the_database_is_copied_with_it(world: World, tmp_path: Path):
    agents = [world.agent(name) for name in "abc"]
    run = world.start(secure={"on": False})
    world.tick()
    for agent in agents:
        agent.poll()
    agents[0].upload_inline(1.0, 1)
    settings, copy = Settings(data=tmp_path / "data"), tmp_path / "copy"
    assert backup(settings, copy) == 1  # version 0; the update is in the database
    for agent in agents[1:]:
        agent.upload_inline(4.0, 1)
    world.tick()
    assert np.all(world.model(run)["w"] == np.float32(3.0))
    with world.store.db.read() as c:
        assert set(c.scalars(select(tables.update.c.data))) == {None}, "one organization's update is nobody's to keep"
    world.store.close()
    again = World(copy)
    for agent in agents[1:]:
        agent.world = again
        agent.upload_inline(4.0, 1)
    again.tick()
    assert np.all(again.model(run)["w"] == np.float32(3.0))  # (1 + 4 + 4) / 3, with the update from the copied row
    again.store.close()


def the_model(backup: Path) -> Path:
    return next((backup / "blobs/sha256").glob("??/*"))


DAMAGE: dict[str, Callable[[Path], object]] = {
    "no such table": lambda copy: (copy / "murmur.db").write_bytes(b""),  # an incomplete backup, from a full disk
    "malformed": lambda copy: os.truncate(copy / "murmur.db", 100_000),
    "missing or damaged: run0@0": lambda copy: the_model(copy).unlink(),
    "damaged: run0@0. --incomplete": lambda copy: the_model(copy).write_bytes(b"other bytes"),
}


@pytest.mark.parametrize("why", DAMAGE)
def test_a_damaged_backup_is_refused_before_anything_is_changed(world: World, tmp_path: Path, why: str):
    world.start()
    world.store.close()
    backup(Settings(data=tmp_path / "data"), tmp_path / "copy")
    DAMAGE[why](tmp_path / "copy")
    new = Settings(data=tmp_path / "new")
    with pytest.raises(OperatorError, match=why):
        restore(tmp_path / "copy", new)
    assert os.listdir(new.data) == ["lock"]
    if "run0@0" in why:
        restore(tmp_path / "copy", new, incomplete=True)
        again = World(new.data)
        assert [run.id for run in again.store.runs.all()] == ["run0"] and again.blobs.stored() == set()
        again.store.close()


def test_a_lost_model_is_named_and_can_be_accepted(world: World, tmp_path: Path):
    settings, copy = Settings(data=tmp_path / "data"), tmp_path / "copy"
    world.start()
    the_model(settings.data).unlink()
    with pytest.raises(OperatorError, match="run0@0"):
        backup(settings, copy)
    assert not list(tmp_path.glob("copy*"))
    assert backup(settings, copy, incomplete=True) == 0
    world.store.close()


def test_versions_that_a_simulation_did_not_keep_are_not_missed(world: World, tmp_path: Path):
    made: list[StoredVersion] = []
    for n in range(3):
        with world.blobs.new() as path:
            path.write_bytes(b"version %d" % n)
            made.append(StoredVersion(sha256=world.blobs.adopt(path), bytes=9, optimizer=None, contributors=[]))
    simulations = world.store.simulations
    fence = simulations.start("run", parse_recipe({"name": "s", "task": "s", "rounds": 2}), {}, made[0], by="ada")
    for n in (1, 2):
        simulations.commit(Key("run", n, 1), fence, made[n], {}, {}, facts={})
    world.blobs.delete(made[1].sha256)
    simulations.finish(Key("run", 3, 1), fence, {})
    settings = Settings(data=tmp_path / "data")
    assert backup(settings, tmp_path / "copy") == 2
    world.blobs.delete(made[2].sha256)
    with pytest.raises(OperatorError, match="damaged: run@2"):
        backup(settings, tmp_path / "other")
    world.store.close()


def test_on_a_full_disk_neither_a_backup_nor_a_restored_folder_is_left(world: World, tmp_path: Path):
    world.start()
    world.store.close()
    settings, copy = Settings(data=tmp_path / "data"), tmp_path / "copy"
    backup(settings, copy)
    size = (copy / "murmur.db").stat().st_size
    with small_disk(tmp_path / "small", f"{size * 3 // 2}") as small:  # SQLite's copy fits, the backup's does not
        for work in (lambda: backup(settings, small / "b"), lambda: restore(copy, Settings(data=small / "new"))):
            with pytest.raises(OperatorError, match="is full"):
                work()
        assert [path.name for path in small.rglob("*")] == ["new", "lock"]


def test_blobs_are_restored_to_where_the_settings_have_them(world: World, tmp_path: Path):
    world.start()
    world.store.close()
    shutil.move(tmp_path / "data/blobs", tmp_path / "elsewhere")
    backup(Settings(data=tmp_path / "data", blobs=str(tmp_path / "elsewhere")), tmp_path / "copy")
    restore(tmp_path / "copy", Settings(data=tmp_path / "new", blobs=str(tmp_path / "other")))
    assert the_model(tmp_path / "copy").name == next((tmp_path / "other/sha256").glob("??/*")).name
    assert sorted(os.listdir(tmp_path / "new")) == ["lock", "murmur.db", "murmur.toml"]
