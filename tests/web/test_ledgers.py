"""Live updates of the pages for privacy and the audit log."""

import pytest
from starlette.testclient import TestClient

from murmur.coordinator.service.service import Service
from murmur.web.pages.content import PAGES
from murmur.web.pages.rendering import Renderer

from .federation import Federation
from .markup import Tags, text_of

pytestmark = pytest.mark.slow


def test_the_privacy_page_is_live_and_its_fragments_are_what_it_shows_at_first(
    admin: TestClient, console: Service
) -> None:
    page = admin.get("/privacy").text
    assert Tags(page).all("main")[0]["data-live"] == "/live?page=privacy"
    for name, html in Renderer(console).fragments("privacy", "", list(PAGES["privacy"].fragments)).items():
        assert f'data-part="{name}"' in page and html.strip() in page


def test_a_sum_that_is_taken_makes_the_budgets_stale_and_a_clients_progress_does_not(federation: Federation) -> None:
    for kind, stale in (("privacy", ["privacy_runs", "privacy_owners"]), ("progress", [])):
        federation.emit(kind, "heart-disease")
        assert PAGES["privacy"].stale([federation.last_event]) == stale


def test_the_audit_log_announces_new_entries(admin: TestClient, console: Service) -> None:
    page, total = admin.get("/audit").text, console.audit()[1]
    link = next(a for a in Tags(page).all("a") if a.get("class") == "again")
    assert (link["data-shown"], link["href"]) == (str(total), "/audit") and "hidden" in link
    console.stop_run("heart-disease", "ada")
    notice = Renderer(console).fragments("audit", "", ["audit_notice"])["audit_notice"]
    assert f'data-newest="{total + 1}">{total + 1} entries in all' in notice


def test_a_filtered_audit_log_counts_what_fits_and_leads_back_to_all(admin: TestClient, console: Service) -> None:
    page, total = admin.get("/audit?by=ada&what=promoted").text, console.audit()[1]
    assert f"{total} entries in all" in text_of(page) and "3 matching entries Show all" in text_of(page)
    link = next(a for a in Tags(page).all("a") if a.get("class") == "again")
    # new entries are announced, whether they match the filter or not
    assert (link["data-shown"], link["href"]) == (str(total), "/audit?by=ada&what=promoted")
