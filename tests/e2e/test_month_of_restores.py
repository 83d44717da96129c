"""The seeded month with real agents: restores, reinstalls, holidays and repeated experiments, while runs overlap.

A day lasts until each run has done a round or waits for an absent site. At night the trainers stand still in the
middle of their rounds, and backups and disturbances happen. People only do what messages ask of them. The truth is a
list of all sums that were computed, which no restore touches. `coordinator/test_month.py` plays the sites' schedules.
"""

import random
from collections import defaultdict
from collections.abc import Iterator, Mapping
from concurrent.futures import Future
from itertools import combinations
from pathlib import Path

import pytest

from murmur.clients.agent import agent
from murmur.coordinator import app
from murmur.coordinator.store.attempts import Attempt, Outcome
from murmur.protocol.messages import Kind
from murmur.protocol.reasons import Why

from ..clients.conftest import NAMES
from ..command import murmur
from ..seed import SEED
from .consortium import CENTRAL, LOCAL, PLAIN, Consortium, InlineWorker, until

pytestmark = pytest.mark.slow

DAYS = 30
ROUNDS = 5
KEPT_BACKUPS = 3
FIRST_VALUE = -1  # of the first model that the repeated experiments share
DISTURBANCES = ("restore_coordinator", "restore_site", "reinstall", "go_on_holiday")
SEEDS = [SEED, SEED + 1]


class Month:
    """The people of a consortium, and what happens to its machines."""

    def __init__(self, sites: Consortium, draw: random.Random) -> None:
        self.sites = sites
        self.draw = draw
        self.day = 0
        self.runs: list[str] = []
        self.backups: list[Path] = []
        self.site_backups: dict[str, list[Path]] = defaultdict(list)
        self.returns_on: dict[str, int] = {}  # the sites on holiday

    def play(self) -> None:
        nights = [*DISTURBANCES * 3]
        nights += [""] * (DAYS - len(nights))
        self.draw.shuffle(nights)
        for self.day, disturbance in enumerate(nights):
            self.work()
            if disturbance:
                print(f"night {self.day}: {disturbance}")
                getattr(self, disturbance)()
                self.resume_ended_runs()
        while self.returns_on or self.open_runs():
            self.day += 1
            self.work()

    def work(self) -> None:
        """Play a day, which ends with the backups."""
        for name in [name for name, day in self.returns_on.items() if day <= self.day]:
            del self.returns_on[name]
            self.start_agent(name)
        self.resume_ended_runs()
        if self.day < DAYS and self.day % 2 == 0:
            self.start_experiment()

        versions = {run: self.sites.view(run).version for run in self.open_runs()}
        for trainer in self.sites.trainers.values():
            trainer.hold.set()
        until(lambda: self.is_day_over(versions), f"the end of day {self.day}")
        for trainer in self.sites.trainers.values():
            trainer.hold.clear()

        self.backups.append(self.sites.back_up())
        for name in self.sites.agents:
            self.site_backups[name].append(self.sites.back_up_site(name))

    def start_experiment(self) -> None:
        repeated = {"first_value": FIRST_VALUE, "train": {"lr": self.draw.uniform(0.01, 0.2)}}
        settings = self.draw.choice([repeated, repeated, PLAIN, CENTRAL, LOCAL])
        self.runs.append(self.sites.start(rounds=ROUNDS, **settings))
        print(f"day {self.day}: {self.runs[-1]} starts with {settings}, without {list(self.returns_on)}")

    def is_day_over(self, morning_versions: Mapping[str, int]) -> bool:
        self.follow_messages()
        return all(self.has_done_its_part(run, version) for run, version in morning_versions.items())

    def has_done_its_part(self, run: str, morning_version: int) -> bool:
        view = self.sites.view(run)
        assert view.state != "failed" or view.why.code is Why.NO_SUM_ACCEPTED, (run, view.reason)
        if view.over or view.version > morning_version:
            return True
        detail = self.sites.service.run(run, rounds=0)
        is_selecting = detail.current is not None and detail.current.state == "selecting"
        return is_selecting and any(wait.client in self.returns_on for wait in detail.waits)

    def follow_messages(self) -> None:
        for name in self.sites.agents:
            if (self.sites.folder / name / "stopped.json").exists():
                self.sites.command(name, "resume")
        for run in self.open_runs():
            view = self.sites.view(run)
            if view.state == "paused":
                assert view.why.code is not Why.SUM_REFUSED, (run, view.reason)
                self.sites.service.resume_run(run, "admin")
            for name, why in self.sites.waits(run).items():
                if why is Why.KEY_TO_CONFIRM and name in self.sites.agents:
                    self.confirm_keys(name)

    def resume_ended_runs(self) -> None:
        """A run ends if it needs a revoked site, and can be resumed once that has enrolled again."""
        for run in self.runs:
            if self.sites.view(run).why.code is Why.NO_SUM_ACCEPTED:
                self.sites.service.resume_run(run, "admin")

    def confirm_keys(self, name: str) -> None:
        for other in set(NAMES) - {name}:  # refused for the sites whose keys have not changed
            murmur("client", "confirm", other, self.sites.fingerprint(other), "--dir", self.sites.folder / name)

    def open_runs(self) -> list[str]:
        return [run for run in self.runs if not self.sites.view(run).over]

    def start_agent(self, name: str) -> None:
        """Start a site's agent. If a restore has lost its enrollment, it enrolls again."""
        if self.is_enrolled(name):
            self.sites.join(name)
        else:
            self.sites.service.revoke(name, "admin")
            self.sites.enroll(name, new_key=True)
            self.site_backups[name].clear()

    def is_enrolled(self, name: str) -> bool:
        return self.sites.fingerprint(name) in {site.fingerprint for site in self.sites.service.clients()}

    def any_site(self) -> str:
        name = self.draw.choice(sorted(self.sites.agents))
        print(f"  of {name}")
        return name

    # Disturbances

    def restore_coordinator(self) -> None:
        self.sites.restore(self.draw.choice(self.backups[-KEPT_BACKUPS:]))
        self.backups.clear()
        self.runs = [run for run in self.runs if self.sites.parts.store.runs.has(run)]  # newer ones are lost
        for name in [name for name in self.sites.agents if not self.is_enrolled(name)]:
            self.sites.leave(name)
            self.start_agent(name)

    def restore_site(self) -> None:
        name = self.any_site()
        self.sites.restore_site(name, self.draw.choice(self.site_backups[name][-KEPT_BACKUPS:]))

    def reinstall(self) -> None:
        name = self.any_site()
        self.sites.reinstall(name)
        self.site_backups[name].clear()

    def go_on_holiday(self) -> None:
        name = self.any_site()
        self.sites.leave(name)
        self.returns_on[name] = self.day + self.draw.randint(3, 5)


@pytest.fixture
def sums(monkeypatch: pytest.MonkeyPatch) -> list[Attempt]:
    """The attempts whose updates any coordinator has summed."""
    summed: list[Attempt] = []

    class RecordingWorker(InlineWorker):
        def submit(self, attempt: Attempt, identities: Mapping[str, bytes]) -> Future[Outcome]:
            if attempt.kind == Kind.TRAIN and attempt.key not in [earlier.key for earlier in summed]:
                summed.append(attempt)
            return super().submit(attempt, identities)

    monkeypatch.setattr(app, "AggregationWorker", RecordingWorker)
    return summed


@pytest.fixture
def sites(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sums: list[Attempt]) -> Iterator[Consortium]:
    monkeypatch.setattr(agent, "REFUSED_S", 0.1)
    consortium = Consortium(tmp_path)
    try:
        for name in NAMES:
            consortium.enroll(name)
        yield consortium
    finally:
        consortium.close()


@pytest.mark.release
@pytest.mark.parametrize("seed", SEEDS)
def test_no_run_fails_and_no_ledger_is_below_the_truth(sites: Consortium, sums: list[Attempt], seed: int):
    month = Month(sites, random.Random(seed))
    try:
        month.play()
    except BaseException:
        for run in month.open_runs():
            detail = sites.service.run(run, rounds=0)
            print(run, detail.run.state, detail.run.reason, detail.current, detail.waits)
        raise
    print(f"{len(month.runs)} runs, {len(sums)} sums")

    for run in month.runs:
        check_run(sites, run, [attempt for attempt in sums if attempt.key.run == run])
    for name in NAMES:
        check_ledger(sites, name, sums)
    for first, second in combinations([attempt for attempt in sums if attempt.recipe.secure.on], 2):
        is_same_round = (first.key.run, first.key.round) == (second.key.run, second.key.round)
        is_same_start = first.key.round == second.key.round == 1 and first.recipe.seed == second.recipe.seed
        if first.base == second.base and (is_same_round or is_same_start):
            assert members(first) == members(second), (first.key, second.key)


def members(attempt: Attempt) -> set[str]:
    return {part.client for part in attempt.uploaded}


def check_run(sites: Consortium, run: str, sums: list[Attempt]) -> None:
    """The model and the sites' local states are those of a plain loop, unless the run says that a state was lost."""
    view = sites.view(run)
    assert (view.state, view.version) == ("finished", ROUNDS), (run, view.reason)
    if sums[0].recipe.dp.mode == "central":
        assert view.privacy.spent >= len(sums), run
    else:
        assert sites.error_of_model(run) < 1e-4, run

    for name in set(NAMES) - set(view.lost_state):
        rounds = [number for number, cohort in enumerate(sites.cohorts(run), start=1) if name in cohort]
        for position, number in enumerate(rounds):
            expected = "".join(map(str, rounds[:position]))
            assert sites.trainers[name].states[run, number] == expected, (name, run, number)


def check_ledger(sites: Consortium, name: str, sums: list[Attempt]) -> None:
    """The site counts each of its private trainings that was in a sum, even in a run that is lost."""
    truth = sum(attempt.recipe.dp.mode == "local" and name in members(attempt) for attempt in sums)
    ledger = sites.ledger(name)
    counted = sum(charge.state == "left" for charge in ledger.charges()) + len(ledger.uncharged())
    print(f"{name} counts {counted} private trainings; {truth} were in sums")
    assert counted >= truth, name
