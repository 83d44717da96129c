"""No two versions of any sequence of masked trainings at strict sites reveal a few rows, or one or two sites.

The coordinator, the masks and the sites' journals are real. The model has one weight for each row, whose gradient is 1
there and 0 elsewhere. So a version's change shows how much each row has counted, and a viewer can subtract changes.
"""

import random
from collections.abc import Iterator
from contextlib import closing, suppress
from copy import deepcopy
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from murmur.coordinator.core import earlier_sums
from murmur.coordinator.core.awaited_sites import AwaitedSites
from murmur.engine.task.job import Result
from murmur.privacy import row_changes, site_weights, sum_history
from murmur.privacy.site_weights import SiteWeights
from murmur.privacy.sum_history import SumHistory
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe import apply_changes, parse_recipe
from murmur.protocol.row_hashes import Rows
from murmur.protocol.studies import MIN_PEOPLE, MIN_SITES
from murmur.protocol.tensors import Layout, TensorSpec, map_file, write_file

from ..harness import World, service
from ..members import Member

pytestmark = pytest.mark.slow

SIZES = {"a": 12, "b": 14, "c": 15, "d": 20}
DEMANDING = "c"  # the site that demands that runs wait for it
MAX_ROWS = 400
MODEL = Layout((TensorSpec("w", "F32", (MAX_ROWS,)),))
RECIPE = {"name": "t", "task": "t", "rounds": 9, "train": {"batch_size": 16}, "cohort": {"min": 3, "attempts": 1}}
RECIPE |= {"strategy": {"name": "fedavg"}}
CHANGES: list[dict[str, Any]] = [
    {},
    {"train__lr": 0.02},
    {"train__epochs": 2},
    {"train__batch_size": 32},
    {"train__steps": 3},
    {"strategy__max_weight": 16},
    {"strategy__weighting": "uniform"},
]
RUNS = 14


class Site(Member):
    """A site whose update is the mean gradient of its rows, times its number of steps."""

    rows: list[int]
    trained: list[Rows]

    def train(self, update: Path) -> Result:
        hashes = Rows.of((str(row).encode() for row in self.rows), len(self.rows))
        left_out = row_changes.rows_to_leave_out(hashes, self.trained, MIN_PEOPLE)
        self.trained.append(hashes.without(left_out))
        rows = np.delete(self.rows, left_out)

        train = self.agent.assignment.train
        steps = train.steps_over(len(rows))
        change = np.zeros(MAX_ROWS, np.float32)
        change[rows] = 100 * train.lr * steps / len(rows)
        write_file(update, {"w": change}, MODEL)
        return Result(update=update, examples=len(rows), steps=steps, metrics={}, seconds=1)


@dataclass
class Step:
    """A version's change, as any viewer can compute it."""

    parent: str
    version: str
    change: np.ndarray


class Consortium:
    """Four sites that come and go and change their rows, and users who start runs from any version."""

    def __init__(self, folder: Path, seed: int) -> None:
        self.world = World(folder)
        self.service = service(self.world)
        self.random = random.Random(seed)
        self.steps: list[Step] = []
        self.owners: dict[int, str] = {}  # by row
        self.away: set[str] = set()
        self._model_numbers = count(1)

        agents = [self.world.agent(name) for name in SIZES]
        keys = {agent.name: agent.key.public_key().public_bytes_raw() for agent in agents}
        self.sites = {agent.name: Site(agent, folder / agent.name, keys) for agent in agents}
        for name, site in self.sites.items():
            site.rows = self._new_rows(name, SIZES[name])
            site.trained = []
            site.memory.require(MIN_SITES, (), is_strict=True)
        self.sites[DEMANDING].require_waiting()

    def close(self) -> None:
        self.world.store.close()

    def disclosures(self) -> Iterator[str]:
        """Start one run after the other, and yield whatever a new version reveals together with an earlier one."""
        for _ in range(RUNS):
            self._maybe_change_rows()
            self._maybe_change_sites()
            with suppress(OperatorError):  # the run is refused
                run = self._start()
                for round_n in (1, 2):
                    if not self._play(run, round_n):
                        break
                    for earlier in self.steps[:-1]:
                        yield from self._revealed_by(earlier, self.steps[-1])
                    self._maybe_change_sites()
                if not self.world.store.runs.view(run).over:
                    self.world.store.runs.stop(run, by="ada")

    def _revealed_by(self, first: Step, second: Step) -> Iterator[str]:
        """Subtract each multiple of the first change that cancels some row, and see which rows remain."""
        is_same_model = first.parent == second.parent
        if not is_same_model and first.version != second.parent:
            return
        rows_of_first, rows_of_second = (set(np.flatnonzero(abs(step.change) > 1e-5)) for step in (first, second))
        changed_rows = rows_of_first ^ rows_of_second
        sites_of_first, sites_of_second = self._sites_of(rows_of_first), self._sites_of(rows_of_second)
        changed_sites = sites_of_first ^ sites_of_second

        for row in rows_of_first & rows_of_second:
            difference = second.change - first.change * second.change[row] / first.change[row]
            rows = set(np.flatnonzero(abs(difference) > 0.01 * second.change[row]))
            sites = self._sites_of(rows)
            is_small = 0 < len(sites) < MIN_SITES
            if not is_same_model:  # the updates are only similar, which a site must ask to be protected from
                if is_small and DEMANDING in changed_sites:
                    yield "drop-out"
            elif 0 < len(rows) < MIN_PEOPLE:
                yield "rows"
            elif is_small and changed_sites:
                yield "sites"
            elif is_small and not changed_rows:
                yield "weights"

    def _sites_of(self, rows: set[int]) -> set[str]:
        return {self.owners[row] for row in rows}

    def _new_rows(self, site: str, number: int) -> list[int]:
        rows = [*range(len(self.owners), len(self.owners) + number)]
        self.owners |= dict.fromkeys(rows, site)
        return rows

    def _maybe_change_rows(self) -> None:
        name = self.random.choice([*SIZES])
        removed, added = self.random.choice([(0, 0)] * 6 + [(0, 1), (1, 0), (1, 1), (0, 6)])
        site = self.sites[name]
        site.rows = site.rows[removed:] + self._new_rows(name, added)

    def _maybe_change_sites(self) -> None:
        if self.random.random() < (0.7 if self.away else 0.25):
            name = next(iter(self.away), self.random.choice([*SIZES]))
            self.away ^= {name}
            self.service.suspend(name, "ada", suspended=name in self.away)

    def _start(self) -> str:
        """Start a run from a new model, or more often from a recent one."""
        if self.steps and self.random.random() < 0.8:
            step = self.random.choice(self.steps[-3:])
            model = self.random.choice([step.parent, step.parent, step.version])
        else:
            with self.world.blobs.new() as path:
                write_file(path, {"w": np.full(MAX_ROWS, next(self._model_numbers) / 1024, np.float32)}, MODEL)
                model = self.world.blobs.adopt(path)
        recipe = parse_recipe(apply_changes(deepcopy(RECIPE), self.random.choice(CHANGES)))
        return self.service.start_run(recipe, model, by="ada")

    def _play(self, run: str, round_n: int) -> bool:
        """Let the sites answer what they are asked, and return whether the round has given a version."""
        self.world.tick()
        asked = [site for site in self.sites.values() if site.agent.poll()]
        for site in asked:
            site.advertise()
        for _ in range(4):  # roster, inbox, survivors, reveal
            self.world.conductor.tick()
            for site in asked:
                site.go_on()
        self.world.tick()

        newest, *older = self.world.store.runs.versions(run)
        if newest.n < round_n:
            return False
        before, after = (map_file(self.world.blobs.path(version.sha256), MODEL)["w"] for version in (older[0], newest))
        self.steps.append(Step(older[0].sha256, newest.sha256, after.astype(np.float64) - before))
        return True


def forget_sites(patch: pytest.MonkeyPatch) -> None:
    for module in (sum_history, earlier_sums):
        patch.setattr(module, "revealed", lambda *_, **__: set())
    patch.setattr(SumHistory, "_check_same_update", lambda *_: None)


# What a viewer finds without each guard, and how to remove it.
GUARDS = {
    "sites": ("sites", forget_sites),
    "weights": ("weights", lambda patch: patch.setattr(SiteWeights, "changed_setting", lambda *_: "")),
    "batch size": ("weights", lambda patch: patch.setattr(site_weights, "FEW_BATCHES", 0)),
    "rows": ("rows", lambda patch: patch.setattr(row_changes, "rows_to_leave_out", lambda *_: [])),
    "waiting": ("drop-out", lambda patch: patch.setattr(AwaitedSites, "exposed_by", lambda *_: set())),
}


@pytest.mark.matrix(at_most=2)
@pytest.mark.parametrize("coordinator_foresees", [True, False])
@pytest.mark.parametrize("seed", range(10))
def test_no_two_versions_reveal_anyone(seed: int, coordinator_foresees: bool, tmp_path: Path, monkeypatch):
    if not coordinator_foresees:  # the sites must then notice other weights themselves
        monkeypatch.setattr(earlier_sums.EarlierSums, "refusal_of_weights", lambda *_: None)
    with closing(Consortium(tmp_path, seed)) as consortium:
        assert not [*consortium.disclosures()]
        assert len(consortium.steps) >= 2, "too little was trained to show anything"


@pytest.mark.release
@pytest.mark.parametrize("guard", GUARDS)
def test_the_search_notices_a_missing_guard(guard: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    expected, remove_guard = GUARDS[guard]
    remove_guard(monkeypatch)

    def finds_it(seed: int) -> bool:
        (tmp_path / str(seed)).mkdir()
        with closing(Consortium(tmp_path / str(seed), seed)) as consortium:
            return expected in consortium.disclosures()

    assert any(map(finds_it, range(10)))
