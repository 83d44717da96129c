"""Only authenticated senders can make the coordinator read a large body."""

import pytest
from fastapi.testclient import TestClient

from murmur.coordinator.api.http import Parts
from murmur.protocol.version import PROTOCOL_VERSION
from murmur.web.request_limits import MAX_BODY_BYTES

from ...large_bodies import CHUNK, bytes_read_by_route
from ..http_agents import refused

pytestmark = pytest.mark.slow


def test_no_route_reads_more_than_the_limit_from_a_stranger(http: TestClient):
    headers = {
        "host": "localhost",
        "murmur-protocol": str(PROTOCOL_VERSION),
        "sec-fetch-site": "same-origin",
        "authorization": "Bearer wrong",
    }
    bytes_read = bytes_read_by_route(http.app, headers)
    assert bytes_read["POST /v1/admin/users"] and bytes_read["POST /login"] and bytes_read["POST /v1/enrol"]
    assert [route for route, size in bytes_read.items() if size > MAX_BODY_BYTES + len(CHUNK)] == []


def test_a_large_message_needs_a_token(http: TestClient, parts: Parts):
    body = b'{"name": "ada", "role": "viewer"}' + b" " * MAX_BODY_BYTES
    headers = {"content-type": "application/json"}
    refused(http.post("/v1/admin/users", content=body, headers=headers), 401, "not_authenticated")
    refused(http.post("/v1/admin/users", content=iter([body]), headers=headers), 413, "too_large")

    headers["authorization"] = f"Bearer {parts.people.api_token(None, lifetime_s=600).token}"
    assert http.post("/v1/admin/users", content=body, headers=headers).status_code == 201
