"""Schemathesis: thousands of requests generated from the OpenAPI document, as an admin and as an agent; never a 500."""

from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest
from fastapi.testclient import TestClient
from hypothesis import HealthCheck, Phase, settings
from hypothesis import given as drawn

from murmur.commands.coordinator.group import openapi_document
from murmur.coordinator.api import agents as agents_api
from murmur.protocol.version import PROTOCOL_VERSION

from ..http_agents import Caller

pytestmark = pytest.mark.slow

ENDLESS = {"/v1/admin/events/stream"}  # a response that does not end; tested separately
CASES = 3  # per address and role, about 200 in total


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(agents_api, "LONG_POLL_S", 0.01)


@pytest.fixture
def tokens(http: TestClient, callers: list[Caller]) -> Iterator[list[dict[str, str]]]:
    people = http.app.state.parts.people  # pyright: ignore
    people.add("root", "admin", None)
    admin = people.api_token("root", lifetime_s=3600).token
    yield [{"Authorization": f"Bearer {admin}"}, {"Authorization": f"Bearer {callers[0].token}"}]


def attack(http: TestClient, tokens: list[dict[str, str]], cases: int, *, derandomize: bool) -> Counter[str]:
    """Return how many requests were "sent", and how many of the "admin" and of the "agent" succeeded."""
    import schemathesis  # imported here because it takes seconds, and every worker imports every file

    schema = schemathesis.openapi.from_dict(http.app.openapi())  # pyright: ignore
    http = TestClient(http.app, base_url="http://127.0.0.1", raise_server_exceptions=False)
    counts = Counter[str]()
    for found in schema.get_all_operations():
        operation = found.ok()
        if operation.path in ENDLESS:
            continue

        def send(case: schemathesis.Case) -> None:
            given = case.as_transport_kwargs(base_url="http://127.0.0.1")
            headers = {k: v for k, v in (given.pop("headers", None) or {}).items() if v.isascii()}
            known = {k: given[k] for k in ("params", "json", "data", "cookies") if given.get(k) is not None}
            if isinstance(known.get("data"), bytes | str):
                known["content"] = known.pop("data")
            http.cookies.clear()
            known.pop("cookies", None)
            for role, token in zip(("admin", "agent"), tokens, strict=True):
                try:
                    answer = http.request(
                        given["method"],
                        given["url"],
                        headers={**headers, "Murmur-Protocol": str(PROTOCOL_VERSION), **token},
                        **known,
                    )
                except httpx.InvalidURL, UnicodeEncodeError:
                    return  # not possible for HTTP clients
                counts["sent"] += 1
                counts[role] += answer.is_success
                assert answer.status_code < 500 or answer.status_code in (503, 507), (case, answer.text)

        run = settings(
            max_examples=cases,
            deadline=None,
            database=None,
            derandomize=derandomize,
            print_blob=True,
            phases=(Phase.generate,),
            suppress_health_check=list(HealthCheck),
        )(drawn(operation.as_strategy())(send))
        run()
    return counts


@pytest.mark.release
def test_no_request_from_the_schema_causes_a_server_error(http: TestClient, tokens: list[dict[str, str]]):
    counts = attack(http, tokens, CASES, derandomize=True)
    print(counts)
    assert counts["sent"] > 150 and counts["admin"] >= 20 and counts["agent"] >= 3


@pytest.mark.release
def test_none_of_thousands_of_requests_from_the_schema_causes_a_server_error(
    http: TestClient, tokens: list[dict[str, str]]
):
    counts = attack(http, tokens, 40 * CASES, derandomize=False)
    assert counts["sent"] >= 4_000 and counts["admin"] >= 200 and counts["agent"] >= 10  # the numbers vary


def test_the_document_that_is_published_is_the_apps():
    published = Path(__file__).parents[3] / "docs" / "openapi.json"
    assert published.read_text() == openapi_document(), "write it anew: murmur coordinator openapi > docs/openapi.json"
