"""What people see of sites: outdated agents, and the errors that their staff send."""

import pytest
from fastapi.testclient import TestClient

from murmur.coordinator.api.http import Parts
from murmur.protocol.errors import NotFound

from ..http_agents import Caller, page

pytestmark = pytest.mark.slow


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


def test_a_site_is_asked_for_its_output_until_it_sends_that(http: TestClient, parts: Parts, callers: list[Caller]):
    assignment = callers[0].poll().id
    site = assignment.rpartition(".")[2]
    path = f"/v1/assignments/{assignment}/output"
    with pytest.raises(NotFound, match="has not worked"):
        parts.service.ask_for_output("run", "stranger", "ada")
    parts.service.ask_for_output("run", site, "ada")
    assert parts.service.wanted_outputs(site) == ["run"]

    assert callers[1].signed(path, {"text": "not mine"}).status_code == 403
    assert callers[0].signed(path, {"text": "patient 7"}).status_code == 200
    assert parts.service.wanted_outputs(site) == []
    assert [output.text for output in parts.service.script_outputs("run") if output.sent_at] == ["patient 7"]

    parts.service.stop_run("run", "ada")
    parts.service.delete_run("run", "ada")
    assert callers[0].signed(path, {"text": "again"}).status_code == 404
    assert not any(output.text for output in parts.service.script_outputs("run"))
