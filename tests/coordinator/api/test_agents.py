"""Requests that the coordinator refuses: each with its code, and without changing anything."""

import hashlib
import time

import httpx
import numpy as np
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from fastapi.testclient import TestClient

from murmur.coordinator.api import agents as agents_api
from murmur.coordinator.api.http import MAX_BODY_BYTES, Parts
from murmur.coordinator.service.sign_in import hash_token
from murmur.protocol.reasons import Why
from murmur.protocol.tensors import Layout, TensorSpec
from murmur.protocol.version import PROTOCOL_VERSION

from ..harness import MODEL, plain_file
from ..http_agents import INFO, Caller, enrolled, facts, refused, tick, upload


def good() -> bytes:
    return plain_file(MODEL.update(), 0.5)


def test_a_good_update_is_accepted_and_repeating_every_request_changes_nothing(parts: Parts, callers: list[Caller]):
    assignment = callers[0].poll()
    assert upload(callers[0], assignment, good()).json()["accepted"]
    before = facts(parts)
    data = good()
    digest = hashlib.sha256(data).hexdigest()
    complete = {"fence": 1, "sha256": digest, "weight": 1.0, "metrics": {}}
    assert callers[0].signed(f"/v1/assignments/{assignment.id}/complete", complete).json()["accepted"]
    assert facts(parts) == before


def test_an_unknown_client_is_refused(http: TestClient, parts: Parts):
    before = facts(parts)
    refused(Caller(http, "nobody").signed("/v1/token", {}), 401, "not_authenticated")
    assert facts(parts) == before


def test_a_request_signed_with_another_key_is_refused(http: TestClient, parts: Parts):
    caller = enrolled(http, parts, "a")
    refused(caller.signed("/v1/token", {}, key=Ed25519PrivateKey.generate()), 401, "not_authenticated")


def test_a_signature_over_another_body_or_path_is_refused(http: TestClient, parts: Parts):
    caller = enrolled(http, parts, "a")
    headers = caller.headers("/v1/token", b"{}")
    refused(http.post("/v1/token", content=b"{ }", headers=headers), 401, "not_authenticated")
    refused(http.post("/v1/enrol", content=b"{}", headers=headers), 422, "bad_request")


def test_a_replayed_request_is_refused(http: TestClient, parts: Parts):
    caller = enrolled(http, parts, "a")
    headers = caller.headers("/v1/token", b"{}")
    assert http.post("/v1/token", content=b"{}", headers=headers).status_code == 200
    before = facts(parts)
    refused(http.post("/v1/token", content=b"{}", headers=headers), 401, "replayed")
    refused(caller.signed("/v1/token", {}, created=int(time.time()) - 400), 401, "replayed")
    assert facts(parts) == before


def test_a_pending_client_gets_no_token_and_a_revoked_one_loses_its_own(http: TestClient, parts: Parts):
    caller = enrolled(http, parts, "a", approve=False)
    refused(caller.signed("/v1/token", {}), 403, "not_approved")
    parts.service.approve("a", "admin")
    caller.log_in()
    parts.service.revoke("a", "admin")
    poll = http.post("/v1/poll", json={"info": INFO}, headers=caller.bearer)
    refused(poll, 401, "not_authenticated")
    refused(caller.signed("/v1/token", {}), 401, "not_authenticated")


def test_an_invitation_enrols_one_key_once_and_under_its_name_only(http: TestClient, parts: Parts):
    parts.store.clients.invite("a", hash_token("a-token-of-many-letters"), by="admin", lifetime_s=60)

    def enrol(caller: Caller, name: str, token: str) -> httpx.Response:
        message = {"token": token, "name": name, "public_key": caller.public, "info": INFO}
        return caller.signed("/v1/enrol", message, keyid=name)

    first, second = Caller(http, "a"), Caller(http, "a")
    refused(enrol(first, "b", "a-token-of-many-letters"), 401, "not_authenticated")
    refused(enrol(first, "a", "another-token-of-letters"), 401, "not_authenticated")
    assert enrol(first, "a", "a-token-of-many-letters").status_code == 200
    assert enrol(first, "a", "a-token-of-many-letters").status_code == 200  # the same agent repeats its request
    refused(enrol(second, "a", "a-token-of-many-letters"), 401, "not_authenticated")


def test_enrolment_needs_proof_that_the_key_is_held(http: TestClient, parts: Parts):
    caller = Caller(http, "a")
    parts.store.clients.invite("a", hash_token("a-token-of-many-letters"), by="admin", lifetime_s=60)
    message = {"token": "a-token-of-many-letters", "name": "a", "public_key": caller.public, "info": INFO}
    refused(caller.signed("/v1/enrol", message, key=Ed25519PrivateKey.generate()), 401, "not_authenticated")
    assert parts.store.clients.all() == []


def test_another_clients_assignment_is_refused(parts: Parts, callers: list[Caller]):
    assignment = callers[0].poll()
    before = facts(parts)
    refused(upload(callers[1], assignment, good()), 403, "not_allowed")
    refused(callers[1].get(f"/v1/assignments/{assignment.id}/step?fence=1"), 403, "not_allowed")
    refused(callers[1].get("/v1/assignments/none/step?fence=1"), 404, "not_found")
    assert facts(parts) == before


@pytest.mark.slow
def test_the_next_step_is_waited_for(callers: list[Caller], monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(agents_api, "LONG_POLL_S", 0.5)
    assignment, began = callers[0].poll(), time.monotonic()
    assert callers[0].get(f"/v1/assignments/{assignment.id}/step?fence=1").status_code == 204
    assert time.monotonic() - began >= 0.5


def test_a_blob_that_a_client_was_not_asked_to_work_on_is_refused(parts: Parts, callers: list[Caller]):
    assignment = callers[0].poll()
    assert callers[0].get(f"/v1/blobs/{assignment.model}").status_code == 200
    with parts.blobs.new() as path:
        path.write_bytes(b"secret")
        sha256 = parts.blobs.adopt(path)
    refused(callers[0].get(f"/v1/blobs/{sha256}"), 403, "not_allowed")


def changed(*tensors: TensorSpec) -> bytes:
    return plain_file(Layout(tensors), 0.5)


B, W = MODEL.update().tensors
# Files of the right size with invalid content; other sizes are refused before the upload.
BAD_INSIDE = {
    "a missing and an extra tensor": (changed(TensorSpec("c", "F32", (2,)), W), "missing"),
    "a wrong shape": (changed(B, TensorSpec("w", "F32", (3, 2))), "shape"),
    "a wrong dtype": (changed(B, TensorSpec("w", "I32", (2, 3))), "dtype"),
    "NaN": (good()[:-4] + np.float32(np.nan).tobytes(), "nan"),
    "infinity": (good()[:-4] + np.float32(np.inf).tobytes(), "inf"),
    "no safetensors at all": (b"x" * len(good()), "header"),
}


@pytest.mark.parametrize("what", BAD_INSIDE)
def test_a_bad_update_fails_its_assignment_and_the_round_continues(parts: Parts, callers: list[Caller], what: str):
    data, word = BAD_INSIDE[what]
    assert len(data) == len(good())
    work = [caller.poll() for caller in callers]
    problem = refused(upload(callers[0], work[0], data), 422, "bad_update")
    assert word in problem["detail"].lower()
    rounds = parts.service.run("run").rounds
    assert rounds[0].assignments[0].state == "failed"
    assert "refused" in rounds[0].assignments[0].reason
    refused(upload(callers[0], work[0], good()), 410, "too_late")
    assert parts.service.run("run").run.state == "running"


def test_an_update_with_a_tensor_too_few_or_too_many_is_refused_before_it_is_sent(callers: list[Caller]):
    assignment = callers[0].poll()
    refused(upload(callers[0], assignment, changed(B)), 422, "bad_update")
    extra = TensorSpec("x", "F32", (1,))
    refused(upload(callers[0], assignment, changed(B, W, extra)), 413, "too_large")


def test_more_bytes_than_announced_are_refused(parts: Parts, callers: list[Caller]):
    assignment, data = callers[0].poll(), good()
    path, digest = f"/v1/assignments/{assignment.id}/upload", hashlib.sha256(good()).hexdigest()
    assert callers[0].signed(path, {"fence": 1, "sha256": digest, "size": len(data)}).status_code == 200
    headers = callers[0].bearer | {"Upload-Offset": "0"}
    refused(callers[0].http.patch(f"{path}?fence=1", content=data + b"x", headers=headers), 413, "too_large")
    assert callers[0].get(f"{path}?fence=1").json()["offset"] == 0


def test_an_oversized_message_is_refused_whatever_it_says(callers: list[Caller]):
    body = b'{"info": "' + b"x" * MAX_BODY_BYTES + b'"}'
    refused(callers[0].http.post("/v1/poll", content=body, headers=callers[0].bearer), 413, "too_large")


def test_an_upload_resumes_at_its_offset_and_any_other_gets_the_right_one(callers: list[Caller]):
    assignment, data = callers[0].poll(), good()
    path, digest = f"/v1/assignments/{assignment.id}/upload", hashlib.sha256(data).hexdigest()
    callers[0].signed(path, {"fence": 1, "sha256": digest, "size": len(data)})
    patch = callers[0].http.patch
    assert patch(f"{path}?fence=1", content=data[:7], headers=callers[0].bearer | {"Upload-Offset": "0"}).json() == {
        "offset": 7,
        "size": len(data),
    }
    wrong = patch(f"{path}?fence=1", content=data, headers=callers[0].bearer | {"Upload-Offset": "0"})
    assert refused(wrong, 409, "wrong_offset")["offset"] == 7
    rest = patch(f"{path}?fence=1", content=data[7:], headers=callers[0].bearer | {"Upload-Offset": "7"})
    assert rest.json()["offset"] == len(data)


def test_a_late_update_is_refused(parts: Parts, callers: list[Caller]):
    work = [caller.poll() for caller in callers]
    parts.service.stop_run("run", "admin")
    refused(upload(callers[0], work[0], good()), 410, "too_late")


def test_another_update_than_the_first_is_refused(parts: Parts, callers: list[Caller]):
    assignment = callers[0].poll()
    upload(callers[0], assignment, good())
    before = facts(parts)
    second = plain_file(MODEL.update(), 0.25)
    complete = {"fence": 1, "sha256": hashlib.sha256(second).hexdigest(), "weight": 1.0, "metrics": {}}
    refused(callers[0].signed(f"/v1/assignments/{assignment.id}/complete", complete), 409, "conflict")
    assert facts(parts) == before


def test_a_weight_above_the_runs_cap_and_metrics_it_does_not_have_are_refused(callers: list[Caller]):
    work = [caller.poll() for caller in callers]
    refused(upload(callers[0], work[0], good(), weight=(1 << 24) + 1), 422, "bad_update")
    refused(upload(callers[1], work[1], good(), metrics={"f1": {"sum": 1, "count": 1}}), 422, "bad_update")


@pytest.mark.parametrize(
    "body", [b"", b"[]", b"{", b'{"info": 1}', b'{"info": {"version": "t"}, "more": 1}', b"\xff", b'{"info": NaN}']
)
def test_a_body_that_is_not_the_message_is_refused(callers: list[Caller], body: bytes):
    refused(callers[0].http.post("/v1/poll", content=body, headers=callers[0].bearer), 422, "bad_request")


@pytest.mark.parametrize(("difference", "why"), [(-1, Why.AGENT_TOO_OLD()), (1, Why.COORDINATOR_TOO_OLD())])
def test_another_protocol_version_is_refused_and_the_run_says_which_side_to_upgrade(
    parts: Parts, callers: list[Caller], difference: int, why: str, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(agents_api, "LONG_POLL_S", 0.0)

    def waits() -> dict[str, str]:
        tick(parts)
        return {wait.client: wait.why for wait in parts.service.run("next").waits}

    first = parts.service.run("run")
    (model,) = parts.store.runs.versions("run")
    parts.store.runs.start("next", first.run.recipe, sha256=model.sha256, size=model.bytes, by="admin")

    other_version = {"Murmur-Protocol": str(PROTOCOL_VERSION + difference)}
    stranger = {"Authorization": "Bearer invented"}
    answer = callers[0].http.post("/v1/poll", json={"info": INFO}, headers=stranger | other_version)
    assert refused(answer, 426, "protocol_mismatch")["speaks"] == [PROTOCOL_VERSION]
    assert not any(site.needed_upgrade for site in parts.service.clients())

    answer = callers[0].http.post("/v1/poll", json={"of": "another form"}, headers=callers[0].bearer | other_version)
    refused(answer, 426, "protocol_mismatch")
    assert answer.headers["murmur-protocol"] == str(PROTOCOL_VERSION)
    assert parts.service.clients()[0].needed_upgrade == waits()["a"] == why

    busy = {callers[0].poll().id: {"phase": "training"}}  # such a poll is answered only after it is stored
    callers[0].http.post("/v1/poll", json={"info": INFO, "busy": busy}, headers=callers[0].bearer)
    assert not parts.service.clients()[0].needed_upgrade and waits().get("a") != why


def test_a_secure_answer_in_a_plain_round_is_refused(callers: list[Caller]):
    assignment = callers[0].poll()
    refused(callers[0].signed(f"/v1/assignments/{assignment.id}/answers/advert?fence=1", {}), 422, "bad_request")
    refused(callers[0].signed(f"/v1/assignments/{assignment.id}/answers/hello?fence=1", {}), 422, "bad_request")


def test_a_cloned_agent_is_refused_and_the_first_one_is_notified(
    http: TestClient, parts: Parts, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(agents_api, "LONG_POLL_S", 0.01)
    caller = enrolled(http, parts, "a")

    def poll(process: str, n: int) -> httpx.Response:
        return http.post("/v1/poll", json={"info": INFO}, headers=caller.bearer | {"Murmur-Poll": f"{process}.{n}"})

    first, second = "1" * 16, "2" * 16
    for n, process in enumerate((first, second, first, first)):
        assert poll(process, n).status_code == 200
    refused(poll(second, 5), 409, "conflict")
    assert poll(first, 6).headers["Murmur-Cloned"] == "1"


@pytest.mark.parametrize(("version", "status"), [("0.8\0", 422), ("0.8\\\0", 422), (r"0.8\u0000", 200)])
def test_a_text_with_nul_is_refused(callers: list[Caller], version: str, status: int):
    answer = callers[0].http.post("/v1/poll", json={"info": INFO | {"version": version}}, headers=callers[0].bearer)
    assert answer.status_code == status
