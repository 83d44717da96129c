"""The rule against combinations of sums also holds for a user's own statistic."""

from pathlib import Path

import pytest

from murmur.aggregation.algorithm.installed import digest
from murmur.protocol.tensors import Layout

from .. import harness
from ..harness import ALGORITHMS, World
from ..members import Member, attempt

pytestmark = pytest.mark.slow


def test_no_combination_of_a_statistics_sums_isolates_a_site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """As for training: abcdefg - abc - def is g."""
    monkeypatch.setattr(harness, "MODEL", Layout(()))
    world = World(tmp_path)
    sites = {name: Member(world.agent(name), tmp_path / name) for name in "abcdefg"}
    for site in sites.values():
        site.agent.install({"counted": digest(ALGORITHMS["counted"])})
        site.agent.poll()

    versions = []
    for names in ("abcdefg", "abc", "def"):
        run = world.start(
            secure={"on": True}, strategy={"name": "counted"}, cohort={"clients": [*names], "min": len(names)}
        )
        world.tick()
        if all(sites[name].agent.poll() for name in names):
            attempt(world, [sites[name] for name in names])
            world.tick()
        versions.append(world.store.runs.view(run).version)
    assert versions == [1, 1, 0]
    assert "would reveal the values of g" in world.store.runs.detail(run).current.reason

    # The remedy: the same clients as before.
    run = world.start(secure={"on": True}, strategy={"name": "counted"}, cohort={"clients": [*"abc"], "min": 3})
    world.tick()
    attempt(world, [sites[name] for name in "abc"])
    world.tick()
    assert world.store.runs.view(run).version == 1
    world.store.close()
