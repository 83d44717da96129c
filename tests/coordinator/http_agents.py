"""Agents that use HTTP with a coordinator in this process, and clients of its admin API."""

import hashlib
import json
import time
from typing import Any

import httpx
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from fastapi import FastAPI
from fastapi.testclient import TestClient
from sqlalchemy import func, select

from murmur.coordinator.api.http import Parts
from murmur.coordinator.service.sign_in import hash_token
from murmur.coordinator.store import tables
from murmur.protocol.encoding import b64
from murmur.protocol.messages import Assignment
from murmur.protocol.signatures import sign
from murmur.protocol.version import PROTOCOL_VERSION

BASE = "http://127.0.0.1"


INFO = {"version": "t", "tasks": ["t"]}


PLAIN = {"name": "t", "task": "t", "rounds": 1, "cohort": {"min": 3}, "secure": {"on": False}}


class Caller:
    """One enrolled organization with low-level HTTP requests."""

    def __init__(self, http: TestClient, name: str) -> None:
        self.http, self.name, self.key, self.token = http, name, Ed25519PrivateKey.generate(), ""
        self.nonces = 0

    @property
    def public(self) -> str:
        return b64(self.key.public_key().public_bytes_raw())

    def headers(self, path: str, body: bytes, **changes: Any) -> dict[str, str]:
        self.nonces += 1
        given = {
            "key": self.key,
            "keyid": self.name,
            "created": int(time.time()),
            "nonce": self.nonces.to_bytes(16, "big"),
        }
        return sign("POST", BASE + path, body, **(given | changes)) | {"Murmur-Protocol": str(PROTOCOL_VERSION)}

    def signed(self, path: str, message: Any, **changes: Any) -> httpx.Response:
        body = message if isinstance(message, bytes) else json.dumps(message).encode()
        return self.http.post(path, content=body, headers=self.headers(path, body, **changes))

    def get(self, path: str) -> httpx.Response:
        return self.http.get(path, headers=self.bearer)

    @property
    def bearer(self) -> dict[str, str]:
        return {"Authorization": f"Bearer {self.token}", "Murmur-Protocol": str(PROTOCOL_VERSION)}

    def log_in(self) -> None:
        self.token = self.signed("/v1/token", {}).json()["token"]

    def poll(self) -> Assignment:
        answer = self.http.post("/v1/poll", json={"info": INFO}, headers=self.bearer).json()
        return Assignment.model_validate(answer["assignment"])


def enrolled(http: TestClient, parts: Parts, name: str, *, approve: bool = True) -> Caller:
    caller = Caller(http, name)
    token = f"{name}-invitation-token"
    parts.store.clients.invite(name, hash_token(token), by="admin", lifetime_s=60)
    message = {"token": token, "name": name, "public_key": caller.public, "info": INFO}
    assert caller.signed("/v1/enrol", message).json()["state"] == "pending"
    if approve:
        parts.service.approve(name, "admin")
        caller.log_in()
    return caller


def tick(parts: Parts) -> None:
    from murmur.coordinator.core.conductor import Conductor

    from .harness import Inline

    conductor = Conductor(parts.store, parts.blobs, parts.hub, Inline(parts.blobs), clock=time.time)
    for _ in range(3):
        conductor.tick()


def facts(parts: Parts) -> tuple[int, ...]:
    """Number of rows of everything that a request could add."""
    counted = (tables.client, tables.update, tables.answer, tables.event, tables.upload, tables.bearer)
    with parts.store.db.read() as c:
        return tuple(c.scalar(select(func.count()).select_from(table)) or 0 for table in counted)


def refused(answer: httpx.Response, status: int, code: str) -> dict[str, Any]:
    assert (answer.status_code, answer.json()["code"]) == (status, code), answer.text
    assert answer.headers["content-type"] == "application/problem+json"
    return answer.json()


def upload(caller: Caller, assignment: Assignment, data: bytes, **message: Any) -> httpx.Response:
    """Announce, send and complete an update; returns the first refusal or the final response."""
    path, digest = f"/v1/assignments/{assignment.id}", hashlib.sha256(data).hexdigest()
    offer = {"fence": assignment.fence, "sha256": digest, "size": len(data)}
    answer = caller.signed(f"{path}/upload", offer)
    if answer.status_code != 200:
        return answer
    sent = caller.http.patch(
        f"{path}/upload?fence={assignment.fence}", content=data, headers=caller.bearer | {"Upload-Offset": "0"}
    )
    if sent.status_code != 200:
        return sent
    given = {"fence": assignment.fence, "sha256": digest, "weight": 1.0, "metrics": {}} | message
    return caller.signed(f"{path}/complete", given)


def caller(app: FastAPI, name: str, role: str) -> TestClient:
    parts: Parts = app.state.parts
    parts.people.add(name, role, None)
    token = parts.people.api_token(name, lifetime_s=60).token
    return TestClient(app, base_url=BASE, headers={"Authorization": f"Bearer {token}"})


def token(app: FastAPI, name: str, role: str | None = None) -> dict[str, str]:
    people = app.state.parts.people
    return {"Authorization": f"Bearer {people.api_token(name, lifetime_s=60, role=role).token}"}


def page(app: FastAPI, name: str) -> TestClient:
    people = app.state.parts.people
    client = TestClient(app, base_url=BASE, headers={"sec-fetch-site": "same-origin"}, follow_redirects=False)
    client.cookies.set("murmur", people.redeem(people.link(name)))
    return client
