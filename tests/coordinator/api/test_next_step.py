"""The response to a message contains the next step, if the agent asks for it."""

import hashlib
from concurrent.futures import ThreadPoolExecutor

import pytest

from murmur.coordinator.api import agents as agents_api
from murmur.coordinator.api.http import Parts
from murmur.protocol.encoding import b64

from ..harness import MODEL, plain_file
from ..http_agents import Caller, facts, refused, tick

pytestmark = pytest.mark.slow

DATA = plain_file(MODEL.update(), 0.5)
COMPLETE = {"fence": 1, "sha256": hashlib.sha256(DATA).hexdigest(), "weight": 1.0, "metrics": {}, "data": b64(DATA)}
DONE = {"accepted": True, "step": {"kind": "done", "body": "", "reason": ""}}


def test_a_step_that_follows_later_is_left_out_and_a_repeated_message_gets_it(
    parts: Parts, callers: list[Caller], monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(agents_api, "NEXT_STEP_S", 0.0)
    paths = [f"/v1/assignments/{caller.poll().id}/complete?after=" for caller in callers]
    for caller, path in zip(callers, paths, strict=True):
        assert caller.signed(path, COMPLETE).json()["accepted"]
    tick(parts)
    assert callers[0].signed(paths[0], COMPLETE).json() == DONE


def test_a_step_that_follows_before_the_request_waits_is_not_missed(
    parts: Parts, callers: list[Caller], monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(agents_api, "NEXT_STEP_S", 0.0)
    for caller in callers[:2]:
        caller.signed(f"/v1/assignments/{caller.poll().id}/complete", COMPLETE)
    with ThreadPoolExecutor(1) as conductor:
        monkeypatch.setattr(parts.hub, "delivered", lambda: conductor.submit(tick, parts).result())
        assert callers[2].signed(f"/v1/assignments/{callers[2].poll().id}/complete?after=", COMPLETE).json() == DONE


def test_an_unknown_step_is_refused_before_the_update_is_stored(parts: Parts, callers: list[Caller]):
    path, before = f"/v1/assignments/{callers[0].poll().id}/complete?after=lunch", facts(parts)
    refused(callers[0].signed(path, COMPLETE), 422, "bad_request")
    assert facts(parts) == before
