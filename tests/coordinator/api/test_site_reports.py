"""What people see of sites: outdated agents, and the errors that their staff send."""

import pytest
from fastapi.testclient import TestClient

from murmur import __version__
from murmur.aggregation.algorithm.revisions import REVISIONS, identity
from murmur.coordinator.api.http import Parts
from murmur.protocol.algorithms import header_entry
from murmur.protocol.messages import Poll
from murmur.protocol.studies import site_statuses

from ..http_agents import Caller, enrolled, page

pytestmark = pytest.mark.slow

CURRENT = tuple(header_entry(name, identity(name)) for name in REVISIONS)
EARLIER = tuple(entry for entry in CURRENT if not entry.startswith("study.trees="))


@pytest.mark.matrix(at_most=2)
@pytest.mark.parametrize(
    ("version", "knows", "outdated", "ready"),
    [
        (__version__, CURRENT, False, True),
        (__version__, EARLIER, True, False),
        ("0.2.0", CURRENT, True, True),
        ("0.1.0", (), True, False),
        ("10.0.0", EARLIER, False, False),
    ],
)
def test_an_outdated_agent_is_marked_and_ready_only_with_all_analyses(
    http: TestClient, parts: Parts, version: str, knows: tuple[str, ...], outdated: bool, ready: bool
):
    study = parts.service.publish_study("heart", {"name": "heart", "columns": {}}, "ada")
    enrolled(http, parts, "a")
    info = {"version": version, "tasks": ["heart"], "studies": {"heart": {"sha256": study.sha256}}}
    parts.conversation.poll("a", Poll.model_validate({"info": info}), knows=knows)

    (status,) = site_statuses(parts.service.clients(), study)
    assert (status.outdated, status.ready, "upgrade needed" in status.why()) == (outdated, ready, not ready)
    parts.people.add("ada", "admin", None)
    assert ("1 outdated agent" in page(http.app, "ada").get("/").text) == outdated
    for path in ("/clients", "/clients/a", "/runs/new", "/studies/heart"):
        assert ("Outdated agent" in page(http.app, "ada").get(path).text) == outdated, path


def test_admins_see_a_sent_error_as_text_until_the_run_is_deleted(
    http: TestClient, parts: Parts, callers: list[Caller]
):
    path = f"/v1/assignments/{callers[0].poll().id}/error"
    assert callers[1].signed(path, {"text": "not mine"}).status_code == 403
    assert callers[0].signed(path, {"text": "a\0b"}).status_code == 422
    assert callers[0].signed(path, {"text": "KeyError:\n<b>patient 7</b>"}).status_code == 200

    for name, role in (("ada", "admin"), ("otto", "researcher"), ("vera", "viewer")):
        parts.people.add(name, role, None)
        html = page(http.app, name).get("/runs/run").text
        assert ("&lt;b&gt;patient 7" in html) == ("patient 7" in html) == (role == "admin")

    parts.service.stop_run("run", "ada")
    parts.service.delete_run("run", "ada")
    assert callers[0].signed(path, {"text": "again"}).status_code == 404
    assert parts.service.site_errors("run") == []
