"""A round of many sites adds its masked uploads as they arrive, and gets the same version as without that."""

import threading
from pathlib import Path

import numpy as np
import pytest

from murmur.coordinator.core import aggregate, early_sums
from murmur.protocol.messages import Failure

from ..harness import SQLITE_IN_CI, Agent, World, masked_up_to, start

pytestmark = SQLITE_IN_CI
SITES = 9


class Round:
    """A masked round in which the site n sends n / 16, with the same weight."""

    def __init__(self, world: World, monkeypatch: pytest.MonkeyPatch, **settings: object) -> None:
        self.world = world
        self.files_in_sum: set[Path] = set()
        ring_sum = aggregate.ring_sum

        def note_files(paths, *form, **options):
            self.files_in_sum.update(paths)
            return ring_sum(paths, *form, **options)

        monkeypatch.setattr(aggregate, "ring_sum", note_files)
        monkeypatch.setattr(early_sums, "LEAST_MODEL_BYTES", 0)
        self.sites = [world.agent(f"s{n}") for n in range(SITES)]
        self.run = start(world, rounds=2, **settings)
        masked_up_to(world, self.sites, "advert", "share")

    def upload(self, sites: list[Agent]) -> None:
        for site in sites:
            site.upload_masked(self.sites.index(site) / 16, 1)
            self.tick()

    def tick(self) -> None:
        self.world.tick()
        done = threading.Event()
        self.world.conductor._early_sums._thread.submit(done.set)
        assert done.wait(30)

    def finish(self, sites: list[Agent]) -> np.ndarray:
        for stage in ("agree", "reveal"):
            self.tick()
            for site in sites:
                getattr(site, stage)()
        self.tick()
        self.tick()
        return np.concatenate([values.ravel() for values in self.world.model(self.run).values()])

    def early_files(self) -> list[Path]:
        return [*self.world.folder.rglob("new-*")]


@pytest.mark.parametrize("ring_bits", [16, 24, 32])
def test_only_the_last_upload_is_left_to_add(world: World, monkeypatch: pytest.MonkeyPatch, ring_bits: int) -> None:
    secure = {"on": True, "ring_bits": ring_bits, "clip_value": 1.0}
    round = Round(world, monkeypatch, secure=secure, strategy={"name": "fedavg", "weighting": "uniform"})
    round.upload(round.sites)
    np.testing.assert_allclose(round.finish(round.sites), 4 / 16, atol=1e-3)
    assert len(round.files_in_sum) == 2
    assert not round.early_files()


def test_a_site_may_drop_out_after_the_early_sum(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    round = Round(world, monkeypatch)
    *others, last = round.sites
    round.upload(others)
    world.conversation.fail(last.name, last.assignment.id, Failure(fence=last.assignment.fence, code="x", detail="x"))
    np.testing.assert_allclose(round.finish(others), 3.5 / 16, atol=1e-5)
    assert len(round.files_in_sum) == 1


@pytest.mark.parametrize("uploads_before_loss", [4, 8])
def test_a_lost_early_sum_changes_nothing(world: World, monkeypatch: pytest.MonkeyPatch, uploads_before_loss) -> None:
    round = Round(world, monkeypatch)
    round.upload(round.sites[:uploads_before_loss])
    (file,) = round.early_files()
    file.unlink()
    round.upload(round.sites[uploads_before_loss:])
    np.testing.assert_allclose(round.finish(round.sites), 4 / 16, atol=1e-5)
    assert len(round.files_in_sum) == SITES
