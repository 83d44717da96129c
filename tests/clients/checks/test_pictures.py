"""A task's picture of its data stays at the site."""

import json

import pytest
from starlette.testclient import TestClient

from murmur.clients.checks.site_check import SiteUnderCheck, inspect
from murmur.clients.settings import TaskEntry
from murmur.clients.site.page_links import signed_link
from murmur.clients.site.page_routes import site_app
from murmur.engine.task.check_result import Report
from murmur.protocol.recipe import parse_recipe

from ...tasks.scans import PLAN, volumes

pytestmark = pytest.mark.release


@pytest.mark.monai
def test_the_checks_picture_is_on_the_sites_page_and_not_in_its_report(party, tmp_path):
    site, report = party.site("alpha"), Report()
    entry = TaskEntry(reference="volumes", options={"folder": str(volumes(tmp_path / "scans"))})
    recipe = parse_recipe({"name": "x", "task": "volumes", "model": PLAN, "metrics": ["loss", "dice"]})
    inspect(SiteUnderCheck(entry=entry, recipe=recipe, settings=site.settings), report, tmp_path)
    assert {line.level for line in report.findings} == {"green"}, report.findings
    assert "iVBOR" not in json.dumps(report.to_json())  # the beginning of a PNG file in base64
    browser = TestClient(site_app(site, port=8000, key="k" * 64), base_url="http://127.0.0.1:8000")
    assert browser.get("/data?task=volumes").status_code == 401
    browser.get(signed_link("", "k" * 64))
    assert 'src="/data?task=volumes"' in browser.get("/data").text
    assert browser.get("/data?task=volumes").content.startswith(b"\x89PNG")
