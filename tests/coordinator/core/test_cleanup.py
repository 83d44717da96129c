"""When the disk fills up during uploads, the run is paused and no client is dropped."""

import errno
import math
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from murmur.coordinator.app import _readiness_problems
from murmur.coordinator.blobs.disk import Disk
from murmur.coordinator.core import cleanup as janitor
from murmur.protocol.errors import StorageFull

from ..harness import Agent, World


def test_a_run_is_paused_on_a_full_disk_and_resumes(world: World, agents: list[Agent], monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(janitor, "SPACE_CHECK_S", 0.0)
    run = world.start(rounds=1, secure={"on": False})
    world.tick()
    for agent in agents:
        agent.poll()
    free = [64 << 20]
    monkeypatch.setattr(Disk, "space", lambda self, folder: (free[0], 10 << 30))  # exactly the reserve
    with pytest.raises(StorageFull):
        agents[0].upload_plain(1.0, 1)
    world.tick()
    view = world.store.runs.detail(run).run
    assert view.state == "paused" and "Free some space" in view.reason
    world.tick(seconds=3600)  # much longer than any patience
    free[0] = 1 << 30
    world.tick()
    assert world.store.runs.detail(run).run.state == "running"
    for agent in agents:
        agent.upload_plain(1.0, 1)
    world.tick()
    assert world.store.runs.detail(run).run.version == 1


def test_a_run_is_paused_unless_all_its_updates_fit(world: World, agents: list[Agent], monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(janitor, "SPACE_CHECK_S", 0.0)
    run = world.start(rounds=1, secure={"on": False})
    world.tick()
    for agent in agents:
        agent.poll()
    (key,) = world.store.rounds.open()
    attempt = world.store.rounds.load(key)
    first = attempt.parts[0]
    part = world.store.assignments.offer_upload(first.id, first.fence, "0" * 64, size=1_000_000)
    world.blobs.append(part, 0, bytes(1000), limit_bytes=1_000_000)

    # The reserve, the rest of the updates, and the next version with its change
    needed = (64 << 20) + len(agents) * 1_000_000 - 1000 + 2 * attempt.base_bytes
    parts = SimpleNamespace(store=world.store, blobs=world.blobs, conductor=SimpleNamespace(ticked_at=math.inf))
    for free, state in ((needed - 1, "paused"), (needed - 1, "paused"), (needed, "running"), (needed, "running")):
        monkeypatch.setattr(Disk, "space", lambda self, folder, free=free: (free, 10 << 30))
        world.tick()
        assert world.store.runs.view(run).state == state
        assert ["disk is full" in problem for problem in _readiness_problems(parts)] == [True] * (state == "paused")


def test_a_quota_pauses_a_run_and_blames_no_site(world: World, agents: list[Agent], monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(janitor, "SPACE_CHECK_S", 0.0)
    run = world.start(rounds=1, secure={"on": False})
    world.tick()
    for agent in agents:
        agent.poll()
    monkeypatch.setattr(Disk, "write", Mock(side_effect=OSError(errno.EDQUOT, "Disk quota exceeded")))
    with pytest.raises(StorageFull):
        agents[0].upload_plain(1.0, 1)
    world.tick(seconds=3600)
    view = world.store.runs.view(run)
    assert view.state == "paused" and "quota" in view.reason


def test_a_disk_that_is_full_when_a_version_is_synced_pauses_the_run(
    world: World, agents: list[Agent], monkeypatch: pytest.MonkeyPatch
):
    run = world.start(rounds=1, secure={"on": False})
    world.tick()
    for number, agent in enumerate(agents):
        agent.poll()
        agent.upload_plain(10.0**number, 1)  # a mean that equals an update would be stored already
    monkeypatch.setattr(Disk, "sync", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
    world.tick()
    assert world.store.runs.view(run).state == "paused"
