"""Either side can lose its memory: restored coordinators, and restored or reinstalled sites."""

import random
import shutil
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest
from sqlalchemy.exc import OperationalError

from murmur.clients.agent import agent, agent_state, catching_up
from murmur.clients.agent.peer_journal import PeerJournal
from murmur.clients.checks.connection_check import check_connection
from murmur.clients.site import memory
from murmur.coordinator import app
from murmur.coordinator.core.conductor import Conductor
from murmur.coordinator.store import site_memories
from murmur.coordinator.store.restores import Restores
from murmur.engine.task.check_result import Report
from murmur.protocol import catch_up
from murmur.protocol.catch_up import Entry, SiteMemory
from murmur.protocol.reasons import Why
from murmur.web.run.site_warnings import site_warnings

from ..clients.conftest import NAMES
from ..command import murmur
from .consortium import CENTRAL, LOCAL, PLAIN, Consortium, InlineWorker, until

pytestmark = pytest.mark.slow

A, B, C, D = NAMES[:4]


@pytest.fixture
def sites(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Consortium]:
    """Three sites. Their memories are compared in pages of two entries."""
    monkeypatch.setattr(app, "AggregationWorker", InlineWorker)
    monkeypatch.setattr(agent, "REFUSED_S", 0.1)
    for module in (catch_up, catching_up, memory, site_memories):
        monkeypatch.setattr(module, "PAGE_ENTRIES", 2)

    consortium = Consortium(tmp_path)
    try:
        for name in (A, B, C):
            consortium.enroll(name)
        yield consortium
    finally:
        consortium.close()


def backed_up_in_round_3(sites: Consortium, rounds: int, **settings: object) -> tuple[str, Path]:
    """Return a run, and a backup from which it will continue with round 3. The run then finishes."""
    run = sites.start(rounds=2, **settings)
    assert sites.finish(run).state == "finished", sites.view(run).cause
    for trainer in sites.trainers.values():
        trainer.hold.clear()
    sites.service.resume_run(run, "admin", rounds)
    backup = sites.back_up()
    for trainer in sites.trainers.values():
        trainer.hold.set()
    assert sites.finish(run).state == "finished", sites.view(run).reason
    return run, backup


def actions(sites: Consortium) -> list[tuple[str, str]]:
    return [(entry.action, entry.subject) for entry in sites.service.audit_entries()]


@pytest.mark.release
def test_a_site_discards_the_local_state_of_an_update_that_did_not_count(sites: Consortium):
    run = sites.start(rounds=1)
    sites.finish(run)

    # C uploads in round 2 and leaves. Two sites can't unmask the sum, and repeat the round with D.
    sites.trainers[A].hold.clear()
    sites.service.resume_run(run, "admin", 2)
    until((sites.folder / C / "work" / "own" / f"{run}.2.safetensors").exists, "the upload of C")
    sites.leave(C)
    sites.trainers[A].hold.set()
    sites.enroll(D)
    sites.finish(run)

    sites.leave(D)
    sites.join(C)
    sites.finish(run, rounds=3)
    assert sites.cohorts(run) == [(A, B, C), tuple(sorted((A, B, D))), (A, B, C)]
    assert (sites.state_of(A, run, 3), sites.state_of(C, run, 3)) == ("123", "13")


# A restored coordinator


@pytest.mark.release
@pytest.mark.parametrize("by_hand", [False, True])
def test_lost_rounds_are_repeated_with_their_cohorts_and_local_states(sites: Consortium, by_hand: bool):
    run, backup = backed_up_in_round_3(sites, rounds=6)
    sites.enroll(D)
    lost_run = sites.start(rounds=1)
    sites.finish(lost_run)

    printed = sites.restore(backup, by_hand=by_hand)
    until(lambda: sites.view(run).state == "paused" and sites.all_have_reported(), "the sites' reports")
    assert by_hand or (run in printed and f"{A}, {B}, {C}" in printed)
    assert {("coordinator restored", "coordinator"), ("lost run reported", lost_run)} <= set(actions(sites))

    # The site that has enrolled since follows the advice. It was in no lost sum, so it repeats none.
    sites.leave(D)
    assert "--new-key" in murmur("client", "status", "--dir", sites.folder / D).out
    sites.enroll(D, new_key=True)
    assert sites.finish(run).state == "finished", sites.view(run).reason
    assert sites.cohorts(run) == [(A, B, C)] * 6
    assert sites.error_of_model(run) < 1e-4
    assert sites.state_of(A, run, 6) == "123456"
    assert not sites.view(run).lost_state


@pytest.mark.release
def test_a_run_says_so_if_the_state_before_the_lost_rounds_is_gone(sites: Consortium, monkeypatch):
    monkeypatch.setattr(agent_state, "SPARE_BYTES", 0)
    sites.leave(A)
    sites.join(A)
    run, backup = backed_up_in_round_3(sites, rounds=6, **PLAIN)

    sites.restore(backup)
    assert sites.finish(run).lost_state == {A: 2}
    assert (sites.state_of(A, run, 6), sites.state_of(B, run, 6)) == ("3456", "123456")
    assert any(f"{A} lost its local state of round 2" in text for text in site_warnings(sites.service.run(run)))


def test_a_site_without_its_state_repeats_no_masked_sum_and_a_new_run_works(sites: Consortium):
    run, backup = backed_up_in_round_3(sites, rounds=4)
    (sites.folder / A / "work" / "own" / f"{run}.2.safetensors").unlink()
    sites.restore(backup)

    view = sites.finish(run)
    assert view.version == 2
    assert view.cause.client == A and "start a new run" in view.cause.reason

    first_version = sites.service.versions(run)[-1]
    new_run = sites.service.start_run(view.recipe, first_version.sha256, by="admin")
    assert sites.finish(new_run).state == "finished", sites.view(new_run).reason
    assert [sites.state_of(name, new_run, 2) for name in (A, B, C)] == ["12"] * 3


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("masks", [True, False])
def test_the_noise_of_lost_rounds_is_counted_before_the_run_continues(sites: Consortium, masks: bool):
    run, backup = backed_up_in_round_3(sites, rounds=5, secure={"on": masks}, **CENTRAL)
    for name in (A, B, C):
        sites.leave(name)

    sites.restore(backup)
    sites.service.resume_run(run, "admin")
    until(lambda: sites.waits(run) == dict.fromkeys((A, B, C), Why.MEMORY_AWAITED), "the wait for the reports")

    sites.join(A)
    assert sites.view(run).privacy.spent == 5
    sites.join(B)
    assert sites.waits(run) == {C: Why.MEMORY_AWAITED}
    sites.join(C)
    assert sites.finish(run).privacy.spent == 5 + 3


@pytest.mark.release
def test_a_restored_run_names_the_awaited_sites_before_the_conductor_has_seen_it(sites: Consortium, monkeypatch):
    run, backup = backed_up_in_round_3(sites, rounds=3, **CENTRAL)
    for name in (A, B, C):
        sites.leave(name)
    monkeypatch.setattr(Conductor, "_select_cohort", lambda *_: False)

    sites.restore(backup)
    sites.service.resume_run(run, "admin")
    assert sites.waits(run) == dict.fromkeys((A, B, C), Why.MEMORY_AWAITED)


@pytest.mark.release
@pytest.mark.parametrize("repeats_rounds", [False, True])
def test_a_start_with_an_older_database_loses_no_local_state(sites: Consortium, repeats_rounds: bool):
    run, older = backed_up_in_round_3(sites, rounds=4, **PLAIN)
    unknown_run = sites.start(rounds=1, **PLAIN)
    sites.finish(unknown_run)
    newer = sites.back_up()
    state = sites.folder / A / "work" / "own" / f"{run}.4.safetensors"
    state.write_text("1234 first")

    sites.restore(older, by_hand=True)
    until(lambda: len([*sites.folder.glob("*/work/own/*.aside")]) == 3 * 3, "three lost rounds at three sites")
    if repeats_rounds:
        sites.finish(run)
        assert state.read_text() == "1234"
    next(sites.folder.glob(f"{C}/work/own/{run}.4.*.aside")).unlink()

    sites.restore(newer)
    assert sites.finish(run, rounds=5).lost_state == {C: 4}
    assert (sites.state_of(A, run, 5), sites.state_of(B, run, 5)) == ("1234 first5", "12345")
    assert sites.state_of(A, unknown_run, 1) == "1"


@pytest.mark.release
def test_sites_lose_nothing_to_an_empty_database_a_failing_one_or_a_missing_volume(sites: Consortium, monkeypatch):
    run = sites.start(rounds=2, **PLAIN)
    sites.finish(run)

    # The coordinator starts with an empty database.
    right_data = sites.data
    sites.shut_down()
    sites.data = sites.folder / "empty"
    sites.serve()
    until(lambda: all(agent._site.memory.refused_key for agent, _ in sites.agents.values()), "the refusals")
    sites.shut_down()
    sites.data = right_data

    # Its right database fails in the first comparison of each site.
    compare = Restores.compare
    failed_for: set[str] = set()

    def fail_once(restores: Restores, name: str, site_memory: SiteMemory) -> list[Entry]:
        if name not in failed_for:
            failed_for.add(name)
            raise OperationalError("SELECT", None, ConnectionError("the connection was lost"))
        return compare(restores, name, site_memory)

    monkeypatch.setattr(Restores, "compare", fail_once)
    sites.serve()
    until(lambda: not any(agent._site.memory.refused_key for agent, _ in sites.agents.values()), "the comparisons")
    assert failed_for == {A, B, C}

    # A site starts without the volume of its working folder.
    workdir = sites.folder / A / "work"
    sites.leave(A)
    volume = workdir.rename(sites.folder / "volume")
    sites.join(A)
    sites.leave(A)
    shutil.rmtree(workdir)
    volume.rename(workdir)
    sites.join(A)

    assert not sites.finish(run, rounds=3).lost_state
    assert [sites.state_of(name, run, 3) for name in (A, B, C)] == ["123"] * 3


@pytest.mark.release
def test_a_restart_or_a_move_without_a_loss_spends_nothing(sites: Consortium):
    run = sites.start(rounds=2, **CENTRAL)
    sites.finish(run)
    sites.shut_down()
    sites.serve()
    sites.finish(run, rounds=3)
    assert ("coordinator restored", "coordinator") not in actions(sites)

    sites.restore(sites.back_up())
    assert sites.finish(run, rounds=4).privacy.spent == 4


def test_a_restored_coordinator_waits_for_a_site_that_has_left_since_the_backup(sites: Consortium):
    until(lambda: all(site.online for site in sites.service.clients()), "the first polls")
    backup = sites.back_up()
    sites.leave(C)
    sites.restore(backup)
    run = sites.start(rounds=1)
    until(lambda: sites.waits(run) == {C: Why.OFFLINE}, "the wait")
    sites.join(C)
    assert sites.finish(run).state == "finished"


@pytest.mark.release
def test_a_site_that_was_revoked_after_the_backup_is_suspended(sites: Consortium):
    backup = sites.back_up()
    sites.service.revoke(C, "admin")
    sites.parts.hub.wake([C])
    sites.shut_down()  # ends its long poll
    sites.serve()
    until(lambda: sites.agents[C][0]._site.memory.refused_key, "the refusal")

    sites.restore(backup)
    until(lambda: sites.all_have_reported(), "the sites' reports")
    assert {site.id: site.suspended_by for site in sites.service.clients()} == {A: None, B: None, C: "coordinator"}


def test_a_site_learns_that_it_is_suspended_and_reinstated(sites: Consortium):
    link = sites.agents[A][0]._site.link
    for is_suspended in (True, False):
        sites.service.suspend(A, "admin", is_suspended)
        until(lambda expected=is_suspended: link.end_poll() or link.is_suspended == expected, "the poll's response")

        report = Report()
        check_connection(sites.agents[A][0]._site.settings, report, bandwidth=False)
        assert report.ok != is_suspended
        (client,) = (client for client in sites.service.clients() if client.id == A)
        assert [wait.why.code for wait in client.waits] == [Why.SUSPENDED] * is_suspended


# A restored or reinstalled site


def test_a_restored_site_recovers_its_ledger_and_journal_and_waits_for_its_staff(sites: Consortium):
    run = sites.start(rounds=1, **LOCAL)
    sites.finish(run)
    backup = sites.back_up_site(A)
    sites.finish(run, rounds=5)
    events = [charge.event for charge in sites.ledger(A).charges()]
    sums = PeerJournal(sites.folder / A / "work")._sums.summed

    sites.restore_site(A, backup)
    assert [charge.event for charge in sites.ledger(A).charges()] == events and len(events) == 5
    assert {key: sums[key] for key in sums if "train" in key}.items() <= (
        PeerJournal(sites.folder / A / "work")._sums.summed.items()
    )
    sites.service.resume_run(run, "admin", 6)
    until(lambda: sites.waits(run) == {A: Why.SITE_BEHIND}, "the wait")
    assert "check the policy" in murmur("client", "status", "--dir", sites.folder / A).out

    sites.command(A, "resume")
    assert sites.finish(run).lost_state == {A: 5}
    assert sites.state_of(A, run, 6) == "16"

    sites.leave(A)  # it has caught up for good
    sites.join(A)
    assert not (sites.folder / A / "stopped.json").exists()


@pytest.mark.release
def test_a_site_gets_back_the_trainings_that_it_had_reported_to_a_restored_coordinator(sites: Consortium):
    site_backup = sites.back_up_site(A)
    run, backup = backed_up_in_round_3(sites, rounds=4, **PLAIN, **LOCAL)
    sites.restore(backup)
    assert sites.finish(run).state == "finished"

    sites.restore_site(A, site_backup)
    assert len(sites.ledger(A).uncharged()) == 4 + 2
    sites.ledger(A).note_examples("t", "icu", 100)
    assert [charge.dataset for charge in sites.ledger(A).charges()] == ["icu"] * 6


@pytest.mark.release
def test_a_restored_site_does_not_take_the_state_of_a_lost_round_for_that_of_its_repetition(sites: Consortium):
    run, backup = backed_up_in_round_3(sites, rounds=4, **PLAIN)
    site_backup = sites.back_up_site(A)
    sites.restore(backup)
    sites.finish(run)

    sites.restore_site(A, site_backup)
    sites.command(A, "resume")
    assert sites.finish(run, rounds=5).lost_state == {A: 4}


@pytest.mark.release
def test_a_denial_after_a_run_has_ended_holds_at_a_site_that_is_reinstalled_without_ask(sites: Consortium):
    sites.enroll(D, ask=True)
    run = sites.start(rounds=1, cohort={"min": 4}, **PLAIN)
    until(lambda: sites.decisions(D), "the request")
    sites.command(D, "approve", run)
    sites.finish(run)
    until(lambda: not sites.agents[D][0]._site.reporter.current().decisions, "the news of the end")
    sites.command(D, "deny", run)
    until(lambda: sites.service.memory_of(D).denied == (run,), "the denial")

    sites.reinstall(D)
    sites.command(D, "resume")
    assert "denied" in sites.finish(run, rounds=2).cause.reason
    sites.command(D, "approve", run)
    assert sites.finish(run, rounds=2).state == "finished"


@pytest.mark.release
def test_a_restored_site_keeps_a_denial_even_after_the_run_has_ended(sites: Consortium):
    sites.enroll(D, ask=True)
    sites.leave(A)
    run = sites.start(rounds=1, cohort={"min": 4}, **PLAIN)
    until(lambda: sites.decisions(D), "the request")
    sites.command(D, "approve", run)
    backup = sites.back_up_site(D)
    sites.command(D, "deny", run)
    until(lambda: sites.view(run).state == "failed", "the denial")

    sites.restore_site(D, backup)
    assert sites.decisions(D) == {run: "denied"}


@pytest.mark.release
def test_a_restored_site_stays_stopped_but_its_staff_can_resume_it_while_its_agent_is_off(sites: Consortium):
    backup = sites.back_up_site(A)
    sites.command(A, "stop")
    until(lambda: sites.service.memory_of(A).stopped, "the stop")
    sites.restore_site(A, backup)
    assert (sites.folder / A / "stopped.json").exists()

    sites.leave(A)
    sites.command(A, "resume")
    sites.join(A)
    assert sites.finish(sites.start(rounds=1)).state == "finished"


@pytest.mark.release
def test_a_run_waits_until_the_others_confirm_a_reinstalled_site_which_has_its_ledger_back(sites: Consortium):
    sites.finish(sites.start(rounds=3, **LOCAL))
    sites.reinstall(C)
    assert "not counted yet: 3" in sites.command(C, "ledger")

    run = sites.start(rounds=1, **LOCAL)
    until(lambda: Why.KEY_TO_CONFIRM in sites.waits(run).values(), "the wait")
    # The first refusal may end the attempt before the other site has seen the key.
    first, second = (A, B) if A in sites.waits(run) else (B, A)
    assert sites.waits(run)[C] is Why.KEY_UNCONFIRMED
    wrong = murmur("client", "confirm", C, sites.fingerprint(second), "--dir", sites.folder / first)
    assert wrong.code and "another fingerprint" in wrong.err
    sites.command(first, "confirm", C, *sites.fingerprint(C).split())

    until(lambda: sites.waits(run).get(second) is Why.KEY_TO_CONFIRM, "the second wait")
    page = sites.agents[second][0].page
    assert page
    with httpx.Client(base_url=page.url, headers={"sec-fetch-site": "same-origin"}, trust_env=False) as browser:
        browser.get(page.link())
        assert f"<code>{sites.fingerprint(C)}</code>" in browser.get("/").text
        assert browser.post("/keys", data={"name": C, "fingerprint": sites.fingerprint(C)}).status_code == 303
        assert "Confirm this key" not in browser.get("/").text

    assert sites.finish(run).state == "finished"
    assert sum(charge.state == "left" for charge in sites.ledger(C).charges()) == 4


@pytest.mark.release
def test_the_coordinator_learns_a_sites_totals_agreed(sites: Consortium):
    sites.enroll(D, totals_agreed=(A, "st.mary-2"))
    until(lambda: sites.parts.store.sites.all()[-1].policy.totals_agreed == (A, "st.mary-2"), "the poll")


@pytest.mark.release
def test_a_run_that_can_do_without_a_reinstalled_site_continues(sites: Consortium):
    sites.enroll(D)
    sites.finish(sites.start(rounds=1, cohort={"min": 4}))
    sites.reinstall(C)
    run = sites.start(rounds=2)
    assert sites.finish(run).state == "finished", sites.view(run).reason
    assert sites.cohorts(run) == [(A, B, D)] * 2


# All of it, in a random order


@pytest.mark.release
@pytest.mark.parametrize("seed", [1, 2])
def test_no_run_fails_and_no_ledger_is_below_the_truth(sites: Consortium, seed: int):
    """Each run gets more rounds after a backup, and is then disturbed."""
    draw = random.Random(seed)
    sites.enroll(D)
    disturbances = ["coordinator", "site", "reinstall", "holiday"] * 2
    draw.shuffle(disturbances)
    local_trainings = dict.fromkeys((A, B, C, D), 0)

    for disturbance in disturbances:
        name = draw.choice((A, B, C, D))
        settings = draw.choice([{}, PLAIN, CENTRAL, LOCAL])
        print(seed, disturbance, name, settings)
        site_backup = sites.back_up_site(name)
        run, backup = backed_up_in_round_3(sites, rounds=4, **settings)
        sums = list(sites.cohorts(run))

        if disturbance == "coordinator":
            sites.restore(backup)
            sites.finish(run)
            sums += sites.cohorts(run)[2:]
        elif disturbance == "site":
            sites.restore_site(name, site_backup)
            sites.command(name, "resume")
        elif disturbance == "reinstall":
            sites.reinstall(name)
            confirm_everywhere(sites, name)
        else:
            sites.leave(name)

        view = sites.finish(run, rounds=5)
        sums += sites.cohorts(run)[4:]
        if disturbance == "holiday":
            sites.join(name)

        assert view.state == "finished", view.reason
        if settings is CENTRAL:
            assert view.privacy.spent == len(sums)
        else:
            assert sites.error_of_model(run) < 1e-4
        for site in local_trainings:
            local_trainings[site] += sum(site in members for members in sums) if settings is LOCAL else 0
            ledger = sites.ledger(site)
            charged = sum(charge.state == "left" for charge in ledger.charges())
            assert charged + len(ledger.uncharged()) >= local_trainings[site]

            own_rounds = "".join(str(n) for n, who in enumerate(sites.cohorts(run), start=1) if site in who)
            if own_rounds.endswith("5") and site not in view.lost_state:
                assert sites.state_of(site, run, 5) == own_rounds


def confirm_everywhere(sites: Consortium, name: str) -> None:
    """Let a run that needs all sites show a new key to them, and confirm it wherever the run asks for that."""
    run = sites.start(rounds=1, cohort={"min": 4})

    def confirm() -> bool:
        for site, why in sites.waits(run).items():
            if why is Why.KEY_TO_CONFIRM:  # the coordinator may not have heard of an earlier confirmation yet
                murmur("client", "confirm", name, sites.fingerprint(name), "--dir", sites.folder / site)
        return sites.view(run).over

    until(confirm, "the confirmations")
    assert sites.finish(run).state == "finished", sites.view(run).reason
