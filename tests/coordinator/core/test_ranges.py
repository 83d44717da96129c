"""Masked rounds whose updates exceed `secure.clip_value`: their sum shows nothing, and is repeated in a wider range."""

import re
from collections.abc import Sequence
from typing import Any

import numpy as np
import pytest

from murmur.coordinator.core import aggregate
from murmur.engine.task.job import Result
from murmur.engine.task.masked_upload import MaskedUpload
from murmur.privacy.terms import context_of
from murmur.privacy.verification import verify
from murmur.protocol.errors import PrivacyRefusal
from murmur.protocol.tensors import Layout, TensorSpec, write_file

from ..harness import SQLITE_IN_CI, Agent, World, masked_up_to, start

pytestmark = [pytest.mark.slow, SQLITE_IN_CI]

MODEL = Layout((TensorSpec("small", "F32", (500,)), TensorSpec("large", "F32", (500,))))
SMALL = 1e-4  # every site's change of the tensor "small"


@pytest.fixture
def sites(world: World) -> list[Agent]:
    return [world.agent(name) for name in "abc"]


@pytest.fixture
def sums(monkeypatch: pytest.MonkeyPatch) -> list[np.ndarray[Any, Any]]:
    """The unmasked sums that the coordinator has seen."""
    seen = []
    mean_of_sum = aggregate.mean_of_sum

    def record(ring: Any, *arguments: Any, **keywords: Any) -> Any:
        pieces = [*ring]
        seen.append(np.concatenate(pieces))
        return mean_of_sum(iter(pieces), *arguments, **keywords)

    monkeypatch.setattr(aggregate, "mean_of_sum", record)
    return seen


def begin(world: World, **settings: Any) -> str:
    return start(world, MODEL, **{"rounds": 9, "cohort": {"min": 3, "attempts": 1}} | settings)


def attempt(world: World, sites: Sequence[Agent], changes: Sequence[float], rows: int = 10) -> dict[str, int]:
    """Run one attempt in which each site changes the last value of "large". Return the first site's widening."""
    masked_up_to(world, [*sites], "advert", "share")
    for site, change in zip(sites, changes, strict=True):
        update = {"small": np.full(500, SMALL, np.float32), "large": np.zeros(500, np.float32)}
        update["large"][-1] = change
        write_file(world.folder / "update", update, MODEL.update())

        site.session.open(site.step().body)
        result = Result(update=world.folder / "update", examples=rows, steps=1, metrics={}, seconds=0.0)
        site.send(b"".join(MaskedUpload(site.session, site.assignment, MODEL, result, bytes(32)).file_pieces()))

    for stage in ("agree", "reveal"):
        world.tick()
        for site in sites:
            getattr(site, stage)()
    world.tick()
    return sites[0].assignment.secure.widening


def is_random(ring_sum: np.ndarray[Any, Any]) -> bool:
    """An exact sum of these updates has three different words."""
    return len(np.unique(ring_sum.astype(np.uint32))) > 990


def test_a_large_value_at_one_site_makes_the_sum_random_and_then_exact(world: World, sites: list[Agent], sums) -> None:
    run = begin(world)
    assert attempt(world, sites, [1, 2, 3000]) == {}
    assert is_random(sums[0])

    world.restart()
    assert attempt(world, sites, [1, 2, 3000]) == {"large": 3}  # 8 * 16**3 = 32,768
    assert not is_random(sums[1])
    assert world.model(run)["large"][-1] == pytest.approx(1001, rel=1e-6)
    assert world.model(run)["small"] == pytest.approx(SMALL, rel=1e-3)

    manifest = world.store.manifests.text(run, 1)
    assert verify({"1": manifest}).ok
    assert not verify({"1": re.sub(r'"widening":\[\d+', '"widening":[9', manifest)}).ok


def test_a_range_stays_while_a_site_needs_it_and_then_shrinks(world: World, sites: list[Agent]) -> None:
    run = begin(world)
    # The large values cancel, so the mean doesn't show that they need the range.
    changes = [[900, -900, 0]] * 3 + [[100, 0, 0]] + [[0.5, 0, 0]] * 3
    steps = [attempt(world, sites, change).get("large", 0) for change in changes]
    assert steps == [0, 2, 2, 2, 2, 1, 0]
    assert world.store.runs.detail(run).run.version == 6


def test_a_huge_value_needs_several_attempts_and_uses_none(world: World, sites: list[Agent]) -> None:
    run = begin(world)
    assert [attempt(world, sites, [3e9, 0, 0]).get("large", 0) for _ in range(4)] == [0, 3, 6, 8]
    assert world.model(run)["large"][-1] == pytest.approx(1e9, rel=1e-6)


@pytest.mark.release
def test_a_value_beyond_every_range_ends_the_run(world: World, sites: list[Agent]) -> None:
    run = begin(world)
    for _ in range(9):
        attempt(world, sites, [1e35, 0, 0])
    view = world.store.runs.view(run)
    assert view.state == "failed" and "too large for a masked sum" in view.reason


def test_a_site_that_outweighs_the_bound_makes_the_sum_random_too(world: World, sites: list[Agent], sums) -> None:
    begin(world, cohort={"min": 3})
    attempt(world, sites, [1, 1, 1])
    attempt(world, sites, [1, 1, 1], rows=1000)
    attempt(world, sites, [1, 1, 1], rows=1000)
    assert [*map(is_random, sums)] == [False, True, False]


def test_a_poisoned_group_does_not_widen_the_range_of_the_others(world: World) -> None:
    sites = [world.agent(name) for name in "abcdefghi"]
    run = begin(world, cohort={"min": 9}, secure={"groups": 3}, strategy={"combine": "median", "max_weight": 10})
    for _ in range(2):
        attempt(world, sites, [30_000] + [0.001] * 8)
    assert sum(bool(site.assignment.secure.widening) for site in sites) == 3
    assert world.model(run)["large"][-1] == pytest.approx(0.001, rel=1e-4)


def test_a_wide_range_keeps_small_changes(world: World) -> None:
    sites = [world.agent(name) for name in "abcdefghi"]
    run = begin(world, cohort={"min": 9}, secure={"groups": 3}, strategy={"combine": "median"})
    while not world.store.runs.detail(run).run.version:
        attempt(world, sites, [3000] * 9, rows=100)
    attempt(world, sites, [0.01] * 9, rows=100)
    assert world.model(run)["large"][-1] - 3000 == pytest.approx(0.01, rel=0.05)


def test_a_site_refuses_a_bound_that_could_find_its_size(world: World, sites: list[Agent]) -> None:
    begin(world)
    masked_up_to(world, sites)
    assignment = sites[0].assignment
    with pytest.raises(PrivacyRefusal, match="not a power of two"):
        context_of(assignment, MODEL, assignment.secure.model_copy(update={"total_weight": 316}))
