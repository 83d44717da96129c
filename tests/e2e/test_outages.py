"""Hours of training survive outages, restarts and restores: first one at a time, then in a seeded month."""

import os
import random
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from murmur.clients.site.stop_switch import Switch
from murmur.commands.run.other_start import instead_of_waiting
from murmur.protocol.reasons import Why
from murmur.web.run.wait_log import outlook_lines

from ..command import murmur
from ..seed import SEED
from .consortium import LOCAL, until
from .hospital_time import BURST_ROUND, EXAMPLES, HOUR, MINUTE, Hospitals

pytestmark = pytest.mark.slow

FOUR = ("boston", "lyon", "oslo", "perth")
WITH_LATE = {"cohort": {"max_late": 3}}
SEEDS = range(SEED, SEED + int(os.environ.get("MURMUR_TEST_MONTHS", "2")))


@pytest.fixture
def sites(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Hospitals]:
    hospitals = Hospitals(tmp_path, monkeypatch)
    try:
        hospitals.add(*FOUR)
        yield hospitals
    finally:
        hospitals.close()


def finish_and_check(sites: Hospitals, run: str) -> None:
    sites.finish_run(run)
    assert sites.view(run).state == "finished", sites.view(run).reason
    sites.check_versions(run)
    sites.check_work()
    sites.check_secrecy()


def reach_version(sites: Hospitals, run: str, version: int) -> None:
    while (sites.view(run).version or 0) < version:
        assert not sites.view(run).over, sites.view(run).reason
        sites.step(sites.now() + 20 * MINUTE)
    sites.wait(MINUTE)


def follow_remedy(sites: Hospitals, run: str) -> str:
    """Run the command that `run show` prints for a failed run, and return the new run."""
    remedy = instead_of_waiting(sites.service.run(run, rounds=1), sites.data)
    assert remedy, sites.view(run).reason
    sites.allow_commands()
    done = murmur(*shlex.split(remedy.rpartition("murmur ")[2]))
    assert done.code == 0, done.err
    return done.out.split()[1]


def test_no_outage_costs_a_step_or_an_attempt(sites: Hospitals):
    run = sites.start(rounds=1)
    sites.wait(10 * MINUTE)
    sites.cut.add("lyon")
    sites.wait(HOUR)
    lines = [*outlook_lines(sites.service.run(run, rounds=1))]
    assert lines == ["waiting for lyon: its agent is offline", "Who can act: the staff of lyon"]

    sites.cut.update(FOUR)
    sites.wait(10 * HOUR)
    for name in FOUR:
        sites.bring_back(name)
        sites.wait(1)
    finish_and_check(sites, run)
    assert sites.cohorts(run) == [FOUR] and [attempt.key.attempt for attempt in sites.sums] == [1]
    until(lambda: not sites.kept_updates(), "the deletion of the updates")


@pytest.mark.release
@pytest.mark.parametrize("killed", [True, False])
def test_a_restarted_site_rejoins_its_round_and_each_update_is_charged_once(sites: Hospitals, killed: bool):
    sites.trainers["lyon"].round_s = HOUR
    sites.trainers["oslo"].round_s = 20 * MINUTE  # it sends its update in both attempts
    run = sites.start(rounds=1, **LOCAL)
    sites.wait(30 * MINUTE)
    if killed:  # with a finished update
        sites.cut.add("lyon")
        sites.wait(HOUR)
    sites.end_agent("lyon", killed=killed)
    sites.bring_back("lyon")
    finish_and_check(sites, run)
    assert sites.cohorts(run) == [FOUR] and sites.sums[0].key.attempt == 2
    for name in FOUR:
        assert [charge.state for charge in sites.ledger(name).charges() if charge.state != "void"] == ["left"]


@pytest.mark.release
def test_a_site_that_stops_after_its_round_waits_for_the_repeat_with_more_bits(sites: Hospitals):
    run = sites.start(rounds=BURST_ROUND + 1)
    reach_version(sites, run, BURST_ROUND - 1)
    switch = Switch(sites.folder / "perth")
    switch.request_stop()
    until(switch.is_stopping, "the agent's answer")
    sites.wait(2 * HOUR)
    until(switch.stopped, "the stop")
    finish_and_check(sites, run)
    assert [attempt.scaled for attempt in sites.sums if attempt.key.round == BURST_ROUND] == [True, False]
    assert sites.cohorts(run)[-2:] == [FOUR, FOUR[:3]]


@pytest.mark.release
def test_a_late_update_survives_a_restart_and_a_restore(sites: Hospitals):
    sites.trainers["perth"].round_s = 4.5 * HOUR
    run = sites.start(rounds=5, **WITH_LATE)
    reach_version(sites, run, 1)
    backup = sites.back_up()
    until(lambda: sites.step() or sites.trainers["perth"].due is None, "the late update")
    sites.end_agent("perth", killed=False)
    sites.bring_back("perth")
    reach_version(sites, run, 4)
    cohorts = sites.cohorts(run)
    assert any(attempt.late for attempt in sites.sums)

    sites.restore(backup)
    sites.service.resume_run(run, "admin")
    finish_and_check(sites, run)
    assert sites.cohorts(run)[:4] == cohorts

    # The finished run's late update is deleted, so the same backup can't repeat its sum any more.
    until(lambda: not sites.kept_updates(), "the deletion of the updates")
    sites.restore(backup)
    sites.service.resume_run(run, "admin")
    sites.finish_run(run)
    finish_and_check(sites, follow_remedy(sites, run))


def test_a_run_that_can_never_repeat_a_sum_ends_with_a_command_that_works(sites: Hospitals):
    run = sites.start(rounds=3)
    reach_version(sites, run, 1)
    backup = sites.back_up()
    reach_version(sites, run, 2)
    sites.restore(backup)
    sites.end_agent("perth", killed=True)
    sites.service.revoke("perth", "admin")
    sites.service.resume_run(run, "admin")
    sites.finish_run(run)
    assert (sites.view(run).state, sites.view(run).why.code) == ("failed", Why.NO_SUM_ACCEPTED)

    continued = follow_remedy(sites, run)
    finish_and_check(sites, continued)
    assert sites.cohorts(continued) == [FOUR[:3]] * 2


@pytest.mark.release
def test_a_trained_run_finishes_without_a_final_evaluation_that_it_cannot_repeat(sites: Hospitals):
    run = sites.start(rounds=1)
    sites.wait(MINUTE)
    publish = sites.parts.store.rounds.publish
    backups = []

    def back_up_after(*arguments):
        is_published = publish(*arguments)
        backups.append(sites.back_up())
        return is_published

    sites.parts.store.rounds.publish = back_up_after
    sites.finish_run(run)
    sites.restore(backups[0])
    sites.end_agent("perth", killed=True)
    sites.service.revoke("perth", "admin")
    sites.service.resume_run(run, "admin")
    finish_and_check(sites, run)
    assert sites.view(run).why == Why.NOT_MEASURED(clients="perth")


class Month:
    """Five sites start a run of six rounds every 15 days. While it trains, something goes wrong about every hour."""

    def __init__(self, sites: Hospitals, draw: random.Random) -> None:
        self.sites = sites
        self.draw = draw
        self.returns_at: dict[str, float] = {}

    def play(self) -> None:
        sites = self.sites
        restored_run = self.draw.randrange(2)
        for number, settings in enumerate([self.draw.choice([{}, {"cohort": {"min": 4}}]), WITH_LATE]):
            next_start = sites.now() + 360 * HOUR
            for trainer in sites.trainers.values():
                trainer.round_s = self.draw.uniform(1.5, 2) * HOUR
            if settings is WITH_LATE:
                sites.trainers["quito"].round_s = self.draw.uniform(4, 7) * HOUR

            run = sites.start(rounds=6, **settings)
            self.disturb_until(run, version=self.draw.randint(1, 2))
            if number == restored_run:
                backup = sites.back_up()
                self.disturb_until(run, version=self.draw.randint(3, 5))
                print("restore")
                sites.restore(backup)
                sites.service.resume_run(run, "admin")
            self.disturb_until(run, version=6)

            self.return_sites(due=next_start)
            sites.finish_run(run)
            if sites.view(run).state == "failed":
                print("remedy:", sites.view(run).reason)
                sites.check_versions(run)
                run = follow_remedy(sites, run)
            finish_and_check(sites, run)
            sites.skipped_s += next_start - sites.now()
            sites.bring_back(*EXAMPLES)

    def disturb_until(self, run: str, version: int) -> None:
        sites = self.sites
        deadline = sites.now() + 200 * HOUR
        while not sites.view(run).over and (sites.view(run).version or 0) < version:
            assert sites.now() < deadline, sites.service.run(run, rounds=1)
            next_at = sites.now() + self.draw.uniform(0.1, 2.5) * HOUR
            while sites.now() < next_at:
                sites.step(min([next_at, *self.returns_at.values()]))
                self.return_sites(due=sites.now())
            self.disturb()

    def disturb(self) -> None:
        sites = self.sites
        kind = self.draw.choices(["outage", "all cut", "kill", "shut down", "restart"], [8, 2, 3, 3, 1])[0]
        away_s = MINUTE * 720 ** self.draw.random()  # from a minute to a night
        names = [*EXAMPLES] if kind == "all cut" else [self.draw.choice([*EXAMPLES])]
        print(f"{sites.skipped_s / HOUR:.2f} h: {kind} of {names} for {away_s / HOUR:.2f} h")
        if kind == "restart":
            sites.shut_down()
            sites.serve()
            return
        for name in names:
            if kind in ("outage", "all cut"):
                sites.cut.add(name)
            elif name in sites.agents:
                sites.end_agent(name, killed=kind == "kill")
            self.returns_at.setdefault(name, sites.now() + away_s)

    def return_sites(self, due: float) -> None:
        names = [name for name, at in self.returns_at.items() if at <= due + 1]
        self.returns_at = {name: at for name, at in self.returns_at.items() if name not in names}
        self.sites.bring_back(*names)


@pytest.mark.release
@pytest.mark.parametrize("seed", SEEDS)
def test_a_month_of_outages(sites: Hospitals, seed: int):
    sites.add("quito")
    Month(sites, random.Random(seed)).play()
    scaled = sum(attempt.scaled for attempt in sites.sums)
    late = sum(bool(attempt.late) for attempt in sites.sums)
    print(f"{len(sites.sums)} sums, {scaled} scaled, {late} with late updates")
