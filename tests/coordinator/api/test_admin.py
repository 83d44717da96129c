"""Pausing and resuming with the admin API: rights, views, and what still works in a paused run."""

import asyncio
import threading

import httpx
import pytest
from anyio import to_thread
from fastapi import FastAPI
from fastapi.testclient import TestClient

from murmur.coordinator.api import admin
from murmur.coordinator.api.http import Parts
from murmur.protocol.views.run_lists import cursor

from ..http_agents import BASE, PLAIN, caller

pytestmark = pytest.mark.slow

RUN = "/v1/admin/runs/run"


def test_an_admin_pauses_and_resumes_a_run(app: FastAPI):
    ada = caller(app, "ada", "admin")
    paused = ada.post(f"{RUN}/pause").json()["run"]
    assert (paused["state"], paused["reason"], paused["paused_by"]) == ("paused", "paused by ada", "ada")
    assert ada.post(f"{RUN}/pause").status_code == 200  # pausing twice has no effect
    resumed = ada.post(f"{RUN}/resume").json()["run"]
    assert (resumed["state"], resumed["reason"], resumed["paused_by"]) == ("running", "", None)
    said = [e["data"]["state"] for e in ada.get("/v1/admin/events?run=run").json() if e["kind"] == "run"]
    assert said == ["running", "paused", "running"]


def test_a_viewer_may_do_neither_and_sees_the_run_unchanged(app: FastAPI):
    vera = caller(app, "vera", "viewer")
    for action in ("pause", "resume", "stop"):
        assert vera.post(f"{RUN}/{action}").status_code == 403
    assert vera.get(RUN).json()["run"]["state"] == "running"


def test_a_stranger_is_asked_who_it_is(app: FastAPI):
    assert TestClient(app, base_url=BASE).post(f"{RUN}/pause").status_code == 401


def test_a_run_that_is_not_there_or_over_is_not_paused(app: FastAPI):
    ada = caller(app, "ada", "admin")
    assert ada.post("/v1/admin/runs/none/pause").status_code == 404
    ada.post(f"{RUN}/pause")
    stopped = ada.post(f"{RUN}/stop").json()["run"]  # a paused run can be stopped
    assert (stopped["state"], stopped["reason"], stopped["paused_by"]) == ("stopped", "stopped by ada", None)
    assert ada.post(f"{RUN}/pause").status_code == 409


def test_a_pause_by_the_coordinator_says_so(app: FastAPI):
    parts: Parts = app.state.parts
    parts.store.runs.pause("run", "the disk is full")
    view = parts.store.runs.all()[0]
    assert (view.state, view.reason, view.paused_by, view.over) == ("paused", "the disk is full", "", False)


def test_prometheus_reads_the_state_with_a_token_and_not_without(app: FastAPI):
    assert TestClient(app, base_url=BASE).get("/metrics").status_code == 401
    answer = caller(app, "vera", "viewer").get("/metrics")
    lines = answer.text.splitlines()
    assert answer.headers["content-type"].startswith("text/plain; version=0.0.4")
    assert 'murmur_runs{state="running"} 1.0' in lines and 'murmur_clients{state="active"} 0.0' in lines
    assert 'murmur_run_rounds_done{name="t",run="run"} 0.0' in lines


def test_an_admin_moves_an_alias_and_reads_where_its_version_comes_from(app: FastAPI):
    ada = caller(app, "ada", "admin")
    at = f"{RUN}/versions/0"
    promoted = ada.post(f"{at}/promote", json={"alias": "production"}).json()
    assert (promoted["model"], promoted["n"], promoted["version"], promoted["by"]) == (
        "t",
        1,
        {"run": "run", "n": 0},
        "ada",
    )
    assert ada.get("/v1/admin/aliases?model=t").json() == [promoted] == ada.get("/v1/admin/aliases/t").json()
    assert ada.get("/v1/admin/aliases?model=u").json() == []
    assert ada.get(f"{at}/lineage").json()["aliases"] == ["production"]
    assert ada.get("/v1/admin/models").json()[0]["aliases"] == ["production"]
    card = ada.get(f"{at}/card?license=mit")
    assert card.headers["content-type"] == "text/markdown; charset=utf-8" and "license: mit" in card.text
    assert ada.post("/v1/admin/aliases/t/production/rollback", json={}).status_code == 409
    assert ada.delete("/v1/admin/aliases/t/production?seen=2").status_code == 409
    assert ada.delete("/v1/admin/aliases/t/production?seen=1").status_code == 204
    assert ada.get("/v1/admin/aliases?model=t").json() == []
    assert ada.get("/v1/admin/aliases/t").json()[0]["action"] == "removed"
    assert ada.post(f"{at}/promote", json={"alias": "37"}).status_code == 422
    assert ada.post(f"{RUN}/versions/1/promote", json={"alias": "staging"}).status_code == 404


def test_a_viewer_reads_the_registry_and_moves_nothing(app: FastAPI):
    vera = caller(app, "vera", "viewer")
    assert vera.post(f"{RUN}/versions/0/promote", json={"alias": "production"}).status_code == 403
    assert vera.post("/v1/admin/aliases/t/production/rollback", json={}).status_code == 403
    assert vera.delete("/v1/admin/aliases/t/production").status_code == 403
    assert vera.get(f"{RUN}/versions/0/lineage").json()["code"] == ""
    assert vera.get("/v1/admin/aliases").json() == []


def test_the_code_of_a_start_is_in_its_lineage_and_may_be_left_out(app: FastAPI):
    ada = caller(app, "ada", "admin")
    model = ada.get("/v1/admin/models").json()[0]["sha256"]
    for code in ("c" * 64, ""):
        at = "/v1/admin/runs" + (f"?code={code}" if code else "")
        run = ada.post(at, json={"recipe": PLAIN, "model": model}).json()["id"]
        assert ada.get(f"/v1/admin/runs/{run}/versions/0/lineage").json()["code"] == code
    assert ada.post("/v1/admin/runs?code=x", json={"recipe": PLAIN, "model": model}).status_code == 422


def test_the_process_answers_while_all_of_its_threads_wait_for_the_database(app: FastAPI):
    waiting = threading.Event()

    async def ask() -> int:
        to_thread.current_default_thread_limiter().total_tokens = 1
        busy = asyncio.create_task(to_thread.run_sync(waiting.wait))
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url=BASE) as http:
            await asyncio.sleep(0)
            async with asyncio.timeout(10):
                status = (await http.get("/healthz")).status_code
        waiting.set()
        await busy
        return status

    assert asyncio.run(ask()) == 200


def test_an_unknown_page_is_a_page_in_browsers_and_a_document_for_programs(app: FastAPI):
    browser = TestClient(app, base_url=BASE, headers={"accept": "text/html,application/xhtml+xml,*/*;q=0.8"})
    page = browser.get("/rnus/heart")
    assert page.status_code == 404 and page.headers["content-type"].startswith("text/html")
    assert "There is no page /rnus/heart." in page.text and "content-security-policy" in page.headers
    chinese = browser.get("/rnus", headers={"accept-language": "zh-CN"})
    assert 'lang="zh-Hans"' in chinese.text
    ada = caller(app, "ada", "admin")
    for address in ("/rnus", "/v1/admin/rnus"):
        assert ada.get(address).json()["status"] == 404
    assert browser.get("/v1/admin/rnus", headers=dict(ada.headers)).json()["status"] == 404


def test_lists_of_runs_and_versions_have_pages(app: FastAPI):
    ada = caller(app, "ada", "admin")
    model = ada.get("/v1/admin/models").json()[0]["sha256"]
    for n in range(4):
        assert ada.post("/v1/admin/runs", json={"recipe": PLAIN | {"name": f"n{n}"}, "model": model}).status_code == 201
    everything = {path: ada.get(path).json() for path in ("/v1/admin/runs", "/v1/admin/models")}
    assert len(everything["/v1/admin/runs"]) == len(everything["/v1/admin/models"]) >= 5
    for path, whole in everything.items():
        answer, found = ada.get(f"{path}?limit=2"), []
        while True:
            found += answer.json()
            if "next" not in answer.links:
                break
            answer = ada.get(path + answer.links["next"]["url"])
        assert found == whole
        assert ada.get(f"{path}?after=x").status_code == 422
    elsewhere = cursor("heart", "run")  # refused before a response without `limit` begins
    for path in ("runs?after=", "runs?before=", "models?after="):
        assert ada.get(f"/v1/admin/{path}{elsewhere}").status_code == 422
    named = ada.get("/v1/admin/runs?search=N1&limit=1")
    assert (named.headers["x-total-count"], [r["name"] for r in named.json()]) == ("1", ["n1"])
    assert [r["name"] for r in ada.get("/v1/admin/runs?name=n2").json()] == ["n2"]
    assert ada.get("/v1/admin/runs?sort=wish").status_code == 422
    assert ada.get("/v1/admin/models?limit=0").json() == []


def test_an_event_stream_sends_a_backlog_that_takes_several_reads(app: FastAPI, monkeypatch: pytest.MonkeyPatch):
    ada = caller(app, "ada", "admin")
    for action in ("pause", "resume", "stop"):
        ada.post(f"{RUN}/{action}")
    ids = [event["id"] for event in ada.get("/v1/admin/events?run=run").json()]
    monkeypatch.setattr(admin, "EVENTS_PER_READ", 2)
    app.state.parts.hub.stop()  # so the stream ends instead of waiting

    async def first_lines() -> list[str]:
        return [message.splitlines()[0] async for message in admin._server_sent_events(app.state.parts, 0, "run")]

    assert len(ids) > 2 and asyncio.run(first_lines()) == [f"id: {id_}" for id_ in ids]
