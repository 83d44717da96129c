"""The run page says whom a round waits for, what a failed run failed of, and which version is best."""

from __future__ import annotations

from datetime import timedelta

import pytest
from starlette.testclient import TestClient

from murmur.protocol.views import Missing
from murmur.web.run import attention

from ..fakes import FakeConsole
from ..markup import text_of

RUN = "/runs/heart-disease"


def wait_for(console: FakeConsole, *silent_s: float, sent: int = 2) -> None:
    """The round's clients: some have sent, others were last heard so many seconds ago."""
    quiet = {
        "started_at": console.time - timedelta(seconds=90),
        "phases": (),
    }
    parts = [console.assignment(f"sent-{n}", "uploaded") for n in range(sent)]
    for n, seconds in enumerate(silent_s):
        at = console.time - timedelta(seconds=seconds)
        parts.append(console.assignment(f"late-{n}", "working", **quiet | {"updated_at": at, "heard_at": at}))
    console.open_round("heart-disease", "collecting", *parts)


def test_the_page_names_the_silent_client_first_and_what_follows(admin: TestClient, console: FakeConsole) -> None:
    wait_for(console, 40, sent=3)
    page = admin.get(RUN).text
    said = text_of(page)
    assert "Waiting for late-0, silent for 40 s , dropped in 20 s ." in said
    assert "The round then continues without it." in said
    assert page.index("Waiting for late-0") < page.index('id="h-cohort"')
    wait_for(console, 40, sent=2)
    assert "Ask the site to check its agent: 2 clients would be left, 3 are needed." in text_of(admin.get(RUN).text)


def test_the_last_ones_that_others_wait_for_are_named(console: FakeConsole) -> None:
    def wait(**change: object) -> attention.Wait | None:
        detail = console.run("heart-disease")
        return attention.waiting(detail.run.model_copy(update=change), detail.current, console.time)

    wait_for(console, 1, sent=3)
    found = wait()
    assert found is not None and (found.who, found.since) == ("late-0", None)
    assert wait(state="paused") is None and wait(state="failed") is None
    wait_for(console, 1, 1, 1, sent=3)
    assert wait() is None, "half of the cohort still works"


@pytest.mark.parametrize(
    ("reason", "change"),
    [
        ("out_of_memory: Training ran out of memory", "train.micro_batch=16"),
        ("operator_error: training ended in NaN or infinity ('w'), in a part that stays at the site", "train.lr=0.005"),
        ("no contact for 60 s while collecting", "cohort.patience_s=120"),
        ("privacy_refusal:policy_plain", ""),  # the run is masked already
        ("task_error: KeyError", ""),
    ],
)
def test_a_failed_run_names_its_first_cause_and_offers_a_change(
    admin: TestClient, console: FakeConsole, reason: str, change: str
) -> None:
    failed = console.details["heart-first-try"]
    cause = {"cause": Missing(client="va", reason=reason)}
    console.details[failed.run.id] = failed.model_copy(update={"run": failed.run.model_copy(update=cause)})
    page = admin.get("/runs/heart-first-try").text
    assert "First failure at va: " in page
    assert ("Retry with" in page) == bool(change)
    for path in ("/runs", "/"):
        assert "va: " in text_of(admin.get(path).text)
    if change:
        address = f"/runs/new?source=heart-first-try&{change}"
        assert address.replace("&", "&amp;") in page
        key, _, value = change.partition("=")
        assert f'value="{value}"' in admin.get(address).text.partition(f'name="{key}"')[2][:400]


def test_the_best_version_is_marked_and_can_be_promoted(admin: TestClient, console: FakeConsole) -> None:
    best = console.run("heart-disease").run.best["accuracy"]
    page = admin.get(RUN).text
    assert page.count('<circle class="best') == 2  # accuracy and loss
    assert f'{RUN}/versions/{best.version}#alias">Promote version {best.version}</a>' in page
    assert page.count("Promote version") == 1
