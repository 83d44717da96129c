"""When the disk fills up during uploads, the run is paused and no client is dropped."""

import pytest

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
