"""Runs of many rounds: what is read of them does not grow with them, and all of it can still be read."""

import tracemalloc
from pathlib import Path

import pytest
from fastapi import FastAPI

from murmur.coordinator.store import Store
from murmur.protocol.views import RunDetail

from ..http_agents import caller

pytestmark = pytest.mark.slow

ROUNDS, CLIENTS = 300, 3


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.syspath_prepend(str(Path(__file__).parents[3]))
    from benchmarks.long_run import begin, commit

    store = Store(f"sqlite:///{tmp_path / 'murmur.db'}", clock=lambda: 1e6)
    begin(store, CLIENTS, rounds=2 * ROUNDS)
    commit(store, 1, ROUNDS, CLIENTS)
    yield store
    store.close()


def test_a_part_of_a_run_has_its_rounds_and_an_outline_of_the_older_metrics(store: Store):
    part, whole = store.runs.detail("long", rounds=12), store.runs.detail("long")
    assert [r.n for r in whole.rounds] == [*range(1, ROUNDS + 2)]
    assert part.rounds == whole.rounds[-12:] and part.current == whole.current == whole.rounds[-1]
    assert [a.client for a in part.rounds[0].assignments] == ["c0", "c1", "c2"]
    assert {*part.metrics} <= {*whole.metrics} and len(part.metrics) < len(whole.metrics)
    loss = {m.version: m.value for m in part.metrics if m.name == "loss"}
    assert {*range(ROUNDS - 59, ROUNDS + 1)} <= loss.keys()  # exact where it is newest
    assert (max(loss.values()), loss[1]) == (1, 1)  # the highest value is in the outline


def test_rounds_are_read_from_the_middle_with_all_their_metrics(store: Store):
    part = store.runs.detail("long", rounds=3, before=100)
    assert [r.n for r in part.rounds] == [97, 98, 99] and part.current and part.current.n == ROUNDS + 1
    assert {(m.version, m.name) for m in part.metrics} >= {(n, "loss") for n in (96, 97, 98, 99)}
    assert store.runs.detail("long", rounds=0).rounds == () == store.runs.detail("long", rounds=5, before=1).rounds


def test_an_outline_is_the_same_whether_it_grew_or_was_read_at_once(store: Store):
    from benchmarks.long_run import commit

    store.runs.detail("long", rounds=1)
    commit(store, ROUNDS + 1, ROUNDS + 300, CLIENTS)
    grown = store.runs.detail("long", rounds=1).metrics
    other = Store(str(store.db.engine.url), clock=lambda: 1e6)
    assert grown == other.runs.detail("long", rounds=1).metrics
    other.close()


def test_reading_a_part_takes_no_more_memory_after_more_rounds(store: Store):
    from benchmarks.long_run import commit

    def peak() -> int:
        store.runs.detail("long", rounds=12)
        tracemalloc.start()
        store.runs.detail("long", rounds=12)
        found = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
        return found

    before = peak()
    commit(store, ROUNDS + 1, 4 * ROUNDS, CLIENTS)
    assert peak() < 1.3 * before


def test_the_whole_run_is_sent_in_pieces_that_make_one_object(app: FastAPI, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.syspath_prepend(str(Path(__file__).parents[3]))
    from benchmarks.long_run import begin, commit

    store: Store = app.state.parts.store
    begin(store, CLIENTS, rounds=100)
    commit(store, 1, 45, CLIENTS)
    ada = caller(app, "ada", "admin")
    whole = store.runs.detail("long")
    assert RunDetail.model_validate(ada.get("/v1/admin/runs/long").json()) == whole
    part = RunDetail.model_validate(ada.get("/v1/admin/runs/long?rounds=2&before=40").json())
    assert part.rounds == whole.rounds[37:39]
    assert ada.get("/v1/admin/runs/none").status_code == 404
    assert [v["n"] for v in ada.get("/v1/admin/models?run=long&limit=2").json()] == [45, 44]
    paused = RunDetail.model_validate(ada.post("/v1/admin/runs/long/pause").json())
    assert paused.run.state == "paused" and len(paused.rounds) == 46


def test_pages_show_each_round_and_version_once(app: FastAPI, monkeypatch: pytest.MonkeyPatch):
    """Their lists are read page by page."""
    monkeypatch.syspath_prepend(str(Path(__file__).parents[3]))
    from benchmarks.long_run import begin, commit

    store: Store = app.state.parts.store
    begin(store, CLIENTS, rounds=200)
    commit(store, 1, 110, CLIENTS)
    service = app.state.parts.service
    assert [r.n for r in service.all_rounds("long")] == [*range(1, 112)]
    assert [m.version for m in service.metrics("long") if m.name == "loss"] == [*range(1, 111)]
    pages = [[v.n for v in service.versions("long", most=50, skip=skip)] for skip in (0, 50, 100)]
    assert [n for page in pages for n in page] == [*range(110, -1, -1)] and service.count_versions("long") == 111
    assert {(v.run, v.n) for v in service.first_and_newest(10)} == {("run", 0), ("long", 0), ("long", 110)}
