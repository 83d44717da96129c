"""Alerts on the overview."""

from datetime import timedelta

import pytest
from fastapi.testclient import TestClient

from murmur.coordinator.service.service import Service
from murmur.protocol.reasons import Why
from murmur.protocol.views import LATE, PrivacyView
from murmur.web.pages.alerts import Alert, alerts

from ..federation import HOSPITALS, SAID_SILENT, SILENT, START, Federation
from ..harness import ONLY_USERS

RUN = "heart-disease"
pytestmark = [pytest.mark.slow, ONLY_USERS]


@pytest.fixture
def quiet(federation: Federation) -> Federation:
    """A federation whose only run is in round 3, without alerts."""
    for name in (*HOSPITALS, "a", "b", "c"):
        federation.add_client(name)
    federation.add_run(RUN, 2)
    federation.choose(RUN, "a", "b", "c")
    return federation


def current(federation: Federation) -> list[Alert]:
    service = federation.service
    runs = federation.store.runs.all()
    running = [service.run(run.id) for run in runs if not run.over]
    return alerts(running, runs, service.clients(), service.recent_events(None, 400), service.notices())


def texts(federation: Federation) -> list[str]:
    return [a.text for a in current(federation)]


@pytest.mark.release
def test_there_is_no_alert_while_all_is_well(viewer: TestClient, quiet: Federation) -> None:
    assert texts(quiet) == []
    assert "Needs attention" not in viewer.get("/").text


def test_silent_clients_are_named_before_they_count_as_offline(quiet: Federation, console: Service) -> None:
    (alert,) = alerts([console.run(RUN)], [], console.clients(), [], now=console.now() + timedelta(seconds=45))
    assert alert.text == "No contact with a, b, c in round 3"


def test_the_alert_of_a_failed_run_begins_with_its_first_cause(quiet: Federation) -> None:
    quiet.fail_client(RUN, "b", Why.SITE_FAILED(error="task_error", why="no such column"))
    quiet.fail_attempt(RUN, "0 clients left while collecting, 3 needed", retry=False)
    assert texts(quiet) == ["Run failed at b: no such column"]


def test_a_client_that_goes_offline_during_a_round_is_named(quiet: Federation, console: Service) -> None:
    quiet.now += 5400
    quiet.poll("a")
    console.revoke("c", "ada")
    quiet.add_client("elsewhere", online=False)
    assert texts(quiet) == ["b is offline in the middle of round 3", "Offline: b, cleveland, elsewhere and 3 more"]
    assert current(quiet)[0].at == START - timedelta(seconds=3)


def test_events_that_a_tracker_rejects_and_a_certificate_that_expires_are_shown(
    quiet: Federation, console: Service
) -> None:
    quiet.store.events.sink("0-mlflow", "the server is away")
    quiet.store.events.sink("0-mlflow", "")
    quiet.store.events.sink("0-mlflow", "event 7: MLflow answered 400", rejected=True)
    rejected = "Tracker 0-mlflow rejected an event, which is skipped: event 7: MLflow answered 400"
    assert [(a.text, a.tone) for a in current(quiet)] == [(rejected, "warn")]
    console.certificate_warning = lambda: (
        "the server's certificate expires on 2027-01-05: replace /etc/murmur/chain.pem"
    )
    first = current(quiet)[0]
    assert (first.text, first.tone) == (f"T{console.certificate_warning()[1:]}", "warn")


def test_a_metric_that_is_not_finite_is_shown(quiet: Federation, console: Service) -> None:
    detail = console.run(RUN)
    run = detail.run.model_copy(update={"latest": {"loss": float("nan"), "accuracy": 0.5}})
    (alert,) = alerts([detail.model_copy(update={"run": run})], [], [], [])
    assert alert.text == "Loss of version 2 is not a number"


def test_four_fifths_of_a_privacy_budget_are_shown(quiet: Federation) -> None:
    def spent(value: float) -> list[str]:
        privacy = PrivacyView(value=value, delta=1e-5, unit="client", accountant="rdp", budget=5.0)
        quiet.store.ledger.report(RUN, privacy)
        return texts(quiet)

    assert spent(3.99) == []
    assert spent(4.0) == ["80% of the privacy budget is spent: epsilon 4 of 5"]


def test_a_loss_of_more_than_a_third_of_a_cohort_is_shown_without_late_clients(
    quiet: Federation, console: Service
) -> None:
    quiet.drop(RUN, "a")
    quiet.drop(RUN, "b", reason=LATE)
    assert alerts([console.run(RUN)], [], [], []) == []
    quiet.drop(RUN, "b")
    assert texts(quiet) == ["2 of 3 sites dropped out of round 3"]


def test_a_run_paused_by_the_coordinator_is_shown_but_not_one_paused_by_a_user(
    quiet: Federation, console: Service
) -> None:
    why = "the disk has 12 MB left, 40 MB are needed"
    quiet.store.runs.pause(RUN, f"{why}. Make room")
    assert texts(quiet) == [f"Paused by the coordinator, resumes automatically: {why}"]
    console.pause_run(RUN, "ada")
    assert texts(quiet) == []


def test_failures_are_shown_newest_first_with_a_limit(quiet: Federation) -> None:
    quiet.emit("client", RUN, client="a", round=3, attempt=1, state="dropped", reason=LATE)
    quiet.emit("client", RUN, client="a", round=3, attempt=1, state="dropped", reason=SILENT)
    quiet.emit("phase", RUN, round=3, attempt=1, state="failed", reason="2 left")
    one = current(quiet)
    assert [(a.tone, a.text, a.more) for a in one] == [
        ("bad", "Round 3 failed: 2 left", (f"a dropped out of round 3: {SAID_SILENT}",))
    ]
    for n in range(20):
        quiet.add_run(f"{RUN}-{n}")
        quiet.fail_attempt(f"{RUN}-{n}", "x", retry=False)
    assert len(current(quiet)) == 21


def test_a_failing_tracker_is_shown_until_it_works_again(quiet: Federation) -> None:
    for name in ("0-webhook", "1-mlflow"):
        quiet.store.events.sink(name, "it answered 500")
    quiet.store.events.sink("1-mlflow", "")
    assert texts(quiet) == ["Tracker 0-webhook unreachable, retrying: it answered 500"]


def test_a_failed_run_is_shown_once_with_its_lost_clients(quiet: Federation) -> None:
    for attempt, name in ((1, "a"), (2, "b")):
        quiet.emit("client", RUN, client=name, round=3, attempt=attempt, state="failed", reason=SILENT)
        quiet.emit("phase", RUN, round=3, attempt=attempt, state="failed", reason="2 left")
    quiet.emit("run", RUN, state="failed", reason="2 left")
    assert [(a.text, a.more) for a in current(quiet)] == [
        ("Run failed: 2 left", (f"b failed in round 3: {SAID_SILENT}",))
    ]


def test_clients_lost_in_one_round_for_one_reason_are_one_alert(quiet: Federation) -> None:
    for n, name in enumerate("abcde"):
        reason = Why.SITE_FAILED(error="operator_error", why="training ended in NaN") if n else SILENT
        quiet.emit("client", RUN, client=name, round=3, attempt=1, state="failed", reason=reason)
    assert [(a.text, a.more) for a in current(quiet)] == [
        ("b, c, d and 1 more failed in round 3: training ended in NaN", (f"a failed in round 3: {SAID_SILENT}",))
    ]


def test_a_client_that_refuses_each_round_does_not_hide_other_alerts(quiet: Federation) -> None:
    quiet.emit("phase", RUN, round=1, attempt=1, state="failed", reason="2 left")
    for n in range(1, 20):
        quiet.emit("client", RUN, client="a", round=n, attempt=1, state="failed", reason=SILENT)
    assert texts(quiet) == [f"a failed in round 19: {SAID_SILENT}", "Round 1 failed: 2 left"]


def test_the_overview_shows_them_escaped(viewer: TestClient, quiet: Federation) -> None:
    quiet.emit("phase", RUN, round=3, attempt=1, state="failed", reason="<script>alert(1)</script>")
    page = viewer.get("/").text
    assert "Needs attention" in page and "<script>alert" not in page
