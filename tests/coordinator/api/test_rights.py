"""Permissions: the right that every route of pages and API needs, and each right tested with each role."""

from collections.abc import Iterator

import pytest
from fastapi import FastAPI
from fastapi.dependencies.models import Dependant
from fastapi.routing import APIRoute
from fastapi.testclient import TestClient

from murmur.coordinator.api.http import Parts, account_of_api_token
from murmur.protocol.views.roles import Right

from ..http_agents import BASE, page, token

pytestmark = pytest.mark.slow

OPEN = {
    "GET /login",
    "POST /login",
    "GET /login/provider",
    "GET /login/callback",
    "GET /login/code",
    "POST /login/code",
    "POST /logout",
    "POST /language",
    "GET /live",
    "GET /openapi.json",
    "GET /healthz",
    "GET /healthz/ready",
}
# All other routes, except for agents', need the right to read.
NEEDS = {
    Right.START: {
        "GET /runs/new",
        "POST /runs/new",
        "POST /studies",
        "POST /studies/{name}/questions",
        "POST /runs/{id}/versions/{n:int}/evaluate",
        "PUT /v1/admin/evaluations/{key}",
        "PUT /v1/admin/models",
        "POST /v1/admin/offers",
        "PUT /v1/admin/studies/{name}",
        "POST /v1/admin/studies/{name}/plans",
        "POST /v1/admin/studies/{name}/releases",
        "POST /v1/admin/runs",
        "PUT /v1/admin/runs/{key}",
        "POST /v1/admin/uploads",
        "PATCH /v1/admin/uploads/{sha256}",
        "POST /v1/admin/uploads/{sha256}/complete",
    },
    Right.STEER: {
        "POST /runs/{id}/describe",
        "POST /runs/{id}/output",
        "POST /v1/admin/runs/{run}/outputs/{client}",
        *(f"POST /runs/{{id}}/{action}" for action in ("stop", "pause", "resume")),
        *(f"POST /v1/admin/runs/{{run}}/{action}" for action in ("stop", "pause", "resume")),
    },
    Right.DELETE: {
        "POST /runs/{id}/prune",
        "POST /runs/{id}/delete",
        "POST /runs/{id}/versions/{n:int}/delete",
        "POST /v1/admin/runs/{run}/prune",
        "DELETE /v1/admin/runs/{run}",
        "DELETE /v1/admin/runs/{run}/versions/{n}",
    },
    # The store also checks this right whenever a dictionary is replaced or a release is made: see test_owners.py.
    Right.LEAD: {"GET /studies/{name}/dictionary", "POST /studies/{name}/releases"},
    Right.CREDENTIAL: {
        "POST /settings/password",
        "POST /settings/second-factor/remove",
        "POST /settings/tokens",
        "POST /settings/tokens/withdraw",
        "POST /settings/credentials/{credential}/withdraw",
        "POST /v1/admin/tokens",
        "DELETE /v1/admin/credentials/{credential}",
    },
    Right.ADMINISTER: {
        "POST /clients/{id}/approve",
        "POST /models/named/{name}/undo",
        "POST /clients/{id}/revoke",
        "POST /clients/{id}/suspend",
        "POST /clients/{id}/reinstate",
        "POST /clients/{id}/describe",
        "POST /alerts/dismiss",
        "POST /invitations",
        "POST /invitations/{name}/withdraw",
        "POST /models/retention",
        "POST /models/retention/remove",
        "PUT /v1/admin/retention",
        "DELETE /v1/admin/retention",
        "POST /runs/{id}/versions/{n:int}/promote",
        "POST /models/named/{name}/rollback",
        "POST /models/named/{name}/remove",
        "GET /settings/notifications",
        *(f"POST /settings/notifications{path}" for path in ("", "/{notification}/test", "/{notification}/remove")),
        "POST /settings/policy",
        "POST /settings/users/{user}/link",
        "POST /settings/users/{user}/reset",
        "POST /settings/users",
        "POST /settings/users/{user}/role",
        "POST /settings/users/{user}/remove",
        "POST /v1/admin/clients/{client}/approve",
        "POST /v1/admin/clients/{client}/revoke",
        "POST /v1/admin/clients/{client}/suspend",
        "POST /v1/admin/clients/{client}/reinstate",
        "PUT /v1/admin/clients/{client}/profile",
        "POST /v1/admin/invitations",
        "DELETE /v1/admin/invitations/{name}",
        "POST /v1/admin/runs/{run}/versions/{n}/promote",
        "POST /v1/admin/aliases/{model}/{alias}/rollback",
        "DELETE /v1/admin/aliases/{model}/{alias}",
        "POST /v1/admin/users",
        "PUT /v1/admin/users/{user}/role",
        "DELETE /v1/admin/users/{user}",
    },
}
READS = {"POST /v1/admin/runs/estimate"}  # the only address that is not a GET and changes nothing


@pytest.fixture
def app(app: FastAPI) -> Iterator[FastAPI]:
    """An app with a run of ada's, one of rhea's, and three people."""
    parts: Parts = app.state.parts
    parts.service.address = ("127.0.0.1", 8443, None)
    for name, role in (("ada", "admin"), ("rhea", "researcher"), ("vera", "viewer")):
        parts.people.add(name, role, None)
    view = parts.store.runs.detail("run").run
    version = parts.store.runs.versions("run")[0]
    rhea = parts.people.holder("link", parts.people.link("rhea"))
    assert rhea
    parts.store.runs.start("hers", view.recipe, sha256=version.sha256, size=version.bytes, by="rhea", owner=rhea.id)
    yield app


def calls(dependant: Dependant) -> Iterator[object]:
    yield dependant.call
    for below in dependant.dependencies:
        yield from calls(below)


def test_every_route_needs_the_right_that_the_table_says(app: FastAPI):
    table = {route: right for right, routes in NEEDS.items() for route in routes}
    found = set[str]()
    routers = [r.original_router for r in app.routes if hasattr(r, "original_router")]  # pyright: ignore
    for route in [*app.routes, *(route for router in routers for route in router.routes)]:
        if not isinstance(route, APIRoute) or (route.path.startswith("/v1/") and "/admin/" not in route.path):
            continue
        (method,) = route.methods
        name = f"{method} {route.path}"
        found.add(name)
        asked = list(calls(route.dependant))
        rights = {call.right for call in asked if hasattr(call, "right")}  # pyright: ignore
        if name in OPEN:
            assert not rights
        elif name in table:
            assert rights == {table[name]}, name
        else:
            assert method == "GET" or name in READS, f"{name} changes something: which right does it need?"
            assert rights == {Right.READ} or account_of_api_token in asked, f"{name} is open to everybody"
    assert set(table) <= found


# The status for each role: a page, starting a run, pausing ada's run and rhea's, an invitation.
GETS = {
    "ada": (200, 200, 303, 303, 200),
    "rhea": (200, 200, 403, 303, 403),
    "vera": (200, 403, 403, 403, 403),
}


@pytest.mark.parametrize("name", GETS)
def test_a_role_gets_of_the_pages_what_it_may_have(app: FastAPI, name: str):
    http = page(app, name)
    got = (
        http.get("/audit").status_code,
        http.get("/runs/new").status_code,
        http.post("/runs/run/pause", data={"a": "b"}).status_code,
        http.post("/runs/hers/pause", data={"a": "b"}).status_code,
        http.post("/invitations", data={"name": "north"}).status_code,
    )
    assert got == GETS[name]


@pytest.mark.parametrize("name", GETS)
def test_a_role_gets_of_the_api_what_it_may_have(app: FastAPI, name: str):
    http = TestClient(app, base_url=BASE, headers=token(app, name))
    start = http.post("/v1/admin/runs", json={}).status_code  # the role is checked before the body
    got = (
        http.get("/v1/admin/audit").status_code,
        {422: 200}.get(start, start),
        {200: 303}.get(code := http.post("/v1/admin/runs/run/pause").status_code, code),
        {200: 303}.get(code := http.post("/v1/admin/runs/hers/pause").status_code, code),
        {201: 200}.get(code := http.post("/v1/admin/invitations", json={"name": "south"}).status_code, code),
    )
    assert got == GETS[name]


def test_a_token_with_a_lesser_role_gets_what_that_role_may_and_makes_no_greater_one(app: FastAPI):
    http = TestClient(app, base_url=BASE, headers=token(app, "ada", "viewer"))
    assert http.post("/v1/admin/runs/run/stop").status_code == 403
    made = http.post("/v1/admin/tokens", json={"name": "more", "role": "admin"}).json()
    assert made["role"] == "viewer"


def test_one_ends_ones_own_sessions_and_an_admin_everybodys(app: FastAPI):
    rhea, vera, ada = (page(app, name) for name in ("rhea", "vera", "ada"))
    people = app.state.parts.people
    (hers,) = people.credentials("rhea")
    assert vera.post(f"/settings/credentials/{hers.id}/withdraw", data={"a": "b"}).status_code == 403
    assert "rhea" not in {c["account"] for c in _held(app, "vera")}
    assert "rhea" in {c["account"] for c in _held(app, "ada")}
    assert rhea.get("/settings").status_code == 200
    assert ada.post(f"/settings/credentials/{hers.id}/withdraw", data={"a": "b"}).status_code == 303
    assert rhea.get("/settings").status_code == 303  # to sign in
    assert vera.post("/settings/credentials/none/withdraw", data={"a": "b"}).status_code == 404


def test_sign_ins_that_fail_are_in_the_log_with_the_address_that_they_came_from(app: FastAPI):
    http = TestClient(app, base_url=BASE, headers={"sec-fetch-site": "same-origin"}, client=("192.0.2.7", 1))
    for user in ("ada", "nobody here"):
        assert http.post("/login", data={"user": user, "password": "wrong"}).status_code == 401
    assert http.get("/login?link=used").status_code == 401
    app.state.parts.service.failed_sign_ins.write()
    (entry,) = app.state.parts.store.audit.entries(what="sign-in failed")
    assert (entry.by, entry.subject, entry.details) == ("nobody", "192.0.2.7", {"tries": "3", "accounts": "ada"})


def _held(app: FastAPI, name: str) -> list[dict[str, str]]:
    return TestClient(app, base_url=BASE, headers=token(app, name)).get("/v1/admin/credentials").json()


def test_users_are_added_changed_and_removed_over_the_api(app: FastAPI):
    http = TestClient(app, base_url=BASE, headers=token(app, "ada"))
    link = http.post("/v1/admin/users", json={"name": "bo", "role": "viewer"}).json()["link"]
    assert app.state.parts.people.redeem(link)
    assert http.post("/v1/admin/users", json={"name": "bo", "role": "admin"}).status_code == 409
    assert http.put("/v1/admin/users/bo/role", json={"role": "researcher"}).json() == {"role": "researcher"}
    assert {u["name"]: u["role"] for u in http.get("/v1/admin/users").json()}["bo"] == "researcher"
    assert http.delete("/v1/admin/users/bo").status_code == 204
    assert http.delete("/v1/admin/users/bo").status_code == 404
    assert http.get("/v1/admin/audit/check").json()["wrong"] == []
    lines = http.get("/v1/admin/audit/log?what=bo").text.splitlines()
    assert [line.split('"action":"')[1].split('"')[0] for line in lines] == [
        "user added",
        "sign-in link created",
        "signed in",
        "user changed",
        "user removed",
    ]
    assert http.get("/v1/admin/privacy").json()[0]["mode"] == "off"
