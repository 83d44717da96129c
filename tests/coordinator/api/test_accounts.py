"""Accounts in the admin API and on the pages: rights of tokens, and when access ends."""

import asyncio
from urllib.parse import quote

import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient
from starlette.requests import Request

from murmur.coordinator.api import admin as admin_api
from murmur.coordinator.api.http import Parts

from ..http_agents import BASE, caller

pytestmark = pytest.mark.slow

CREDENTIALS = "/v1/admin/credentials"


def with_token(app: FastAPI, token: str) -> TestClient:
    return TestClient(app, base_url=BASE, headers={"Authorization": f"Bearer {token}"})


def browser(app: FastAPI, link: str) -> TestClient:
    """A browser signed in with a one-time link."""
    client = TestClient(app, base_url=BASE, headers={"sec-fetch-site": "same-origin"}, follow_redirects=False)
    assert client.post("/login", data={"link": link}).status_code == 303
    return client


def test_a_token_sees_and_revokes_only_itself_and_what_it_made(app: FastAPI):
    ada = caller(app, "ada", "admin")
    parts: Parts = app.state.parts
    session = browser(app, parts.people.link("ada"))
    first = ada.post("/v1/admin/tokens", json={"name": "wall screen", "role": "viewer", "days": 1}).json()
    screen = with_token(app, first["token"])
    second = screen.post("/v1/admin/tokens", json={"name": "next one", "role": "viewer", "days": 3650}).json()
    assert second["expires_at"] == first["expires_at"]
    assert {c["id"] for c in screen.get(CREDENTIALS).json()} == {first["id"], second["id"]}
    others = {c["id"] for c in ada.get(CREDENTIALS).json()} - {first["id"], second["id"]}
    assert len(others) == 2  # ada's own token and her session
    assert {screen.delete(f"{CREDENTIALS}/{id}").status_code for id in others} == {403}
    assert session.get("/settings").status_code == 200
    assert screen.delete(f"{CREDENTIALS}/{first['id']}").status_code == 204
    assert with_token(app, second["token"]).get("/v1/admin/runs").status_code == 401


def test_who_gets_a_former_users_name_does_not_get_the_runs(app: FastAPI):
    ada, rhea = caller(app, "ada", "admin"), caller(app, "rhea", "researcher")
    old = ada.get("/v1/admin/runs").json()[0]
    model = ada.get("/v1/admin/models").json()[0]["sha256"]
    run = rhea.post("/v1/admin/runs", json={"recipe": old["recipe"], "model": model}).json()["id"]
    assert rhea.post(f"/v1/admin/runs/{run}/pause").status_code == 200
    ada.delete("/v1/admin/users/rhea")
    again = caller(app, "rhea", "researcher").post(f"/v1/admin/runs/{run}/stop")
    assert again.status_code == 403 and "an earlier account named rhea" in again.json()["detail"]


def test_answers_of_the_admin_api_are_not_stored(app: FastAPI):
    ada = caller(app, "ada", "admin")
    model = ada.get("/v1/admin/models").json()[0]["sha256"]
    for path in ("users", "credentials", f"models/{model}", "runs/none", "no-such-address", "../../metrics"):
        assert ada.get(f"/v1/admin/{path}").headers["cache-control"] == "no-store", path
    assert TestClient(app, base_url=BASE).get("/v1/admin/users").headers["cache-control"] == "no-store"


@pytest.mark.matrix(at_most=2)
@pytest.mark.parametrize("name", ["Nora Møller", "what? #1", "100%", "李娜"])
def test_a_user_of_any_name_is_changed_removed_and_signs_in(app: FastAPI, name: str):
    ada = caller(app, "ada", "admin")
    made = ada.post("/v1/admin/users", json={"name": f" {name} ", "role": "viewer"}).json()
    assert made["name"] == name
    mine = browser(app, made["link"])
    assert mine.post("/settings/password", data={"password": "a long enough one"}).status_code == 200
    signed_in = mine.post("/login", data={"user": f"{name} ", "password": "a long enough one"})
    assert signed_in.status_code == 303
    assert ada.put(f"/v1/admin/users/{quote(name, safe='')}/role", json={"role": "admin"}).status_code == 200
    assert mine.post(f"/settings/users/{quote(name, safe='')}/role", data={"role": "viewer"}).status_code == 303
    assert ada.delete(f"/v1/admin/users/{quote(name, safe='')}").status_code == 204


def test_the_current_password_cannot_be_guessed_on_the_settings_page(app: FastAPI):
    caller(app, "ada", "admin")
    parts: Parts = app.state.parts
    parts.people.reset_password("ada", "the right password")
    mine = browser(app, parts.people.link("ada"))

    def change(before: str) -> int:
        answer = mine.post("/settings/password", data={"before": before, "password": "a long enough one"})
        assert ("retry-after" in answer.headers) == (answer.status_code == 429)
        return answer.status_code

    assert [change(f"guess {n}") for n in range(5)] == [400] * 5
    assert change("the right password") == 429
    assert mine.post("/login", data={"user": "ada", "password": "the right password"}).status_code == 429


def test_invitations_are_listed_and_withdrawn(app: FastAPI):
    ada, vera = caller(app, "ada", "admin"), caller(app, "vera", "viewer")
    app.state.parts.service.address = ("127.0.0.1", 8443, None)
    assert ada.post("/v1/admin/invitations", json={"name": "north"}).json()["join"]
    (listed,) = vera.get("/v1/admin/invitations").json()
    assert (listed["name"], listed["used"], listed["join"]) == ("north", False, "")
    assert vera.delete("/v1/admin/invitations/north").status_code == 403
    assert [ada.delete("/v1/admin/invitations/north").status_code for _ in range(2)] == [204, 404]
    assert ada.get("/v1/admin/invitations").json() == []


def test_an_event_stream_ends_when_its_account_is_removed(app: FastAPI):
    caller(app, "ada", "admin")
    caller(app, "sam", "viewer")
    parts: Parts = app.state.parts
    parts.service.address = ("127.0.0.1", 8443, None)
    token = parts.people.api_token("sam", lifetime_s=60).token

    async def listen() -> str:
        parts.hub.attach(asyncio.get_running_loop())
        scope = {"type": "http", "headers": [(b"authorization", f"Bearer {token}".encode())]}
        answer = await admin_api.stream(Request(scope), parts, after=parts.store.events.newest())
        heard: list[str] = []

        async def read() -> None:
            async for message in answer.body_iterator:
                heard.append(str(message))

        reader = asyncio.create_task(read())
        await asyncio.to_thread(parts.service.invite, "first", "ada")
        async with asyncio.timeout(30):
            while "first" not in "".join(heard):
                await asyncio.sleep(0.01)
            await asyncio.to_thread(parts.service.remove_user, "sam", "ada")
            await asyncio.to_thread(parts.service.invite, "secret", "ada")
            await reader
        return "".join(heard)

    assert "secret" not in asyncio.run(listen())
