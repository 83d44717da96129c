"""The pages for privacy, the audit log and settings: what each role sees, and secrets that are shown once."""

import json
import re
from collections.abc import Callable

import pytest
from starlette.testclient import TestClient

from murmur.coordinator.service.service import Service
from murmur.coordinator.store import tables
from murmur.coordinator.store.access.audit import append_audit_entry
from murmur.protocol.views.audit import AuditView, verify_log

from ..federation import DAY_S, DISTRIBUTED, HOSPITALS, PASSWORD, Federation
from ..markup import HOSTILE, Tags, text_of

pytestmark = pytest.mark.slow


def tones(html: str) -> set[str]:
    """Return whether a page's messages report a success ("ok"), a mistake ("bad"), or both."""
    return set(re.findall(r'class="note (ok|bad)\b[^"]*" role="(?:status|alert)"', html))


def test_the_privacy_page_says_what_is_spent_and_what_is_to_come_with_unit_and_accountant(
    viewer: TestClient, console: Service, federation: Federation
):
    federation.add_run("heart-private", 2, rounds=5, dp=DISTRIBUTED)
    federation.add_run("heart-local", 1, dp={"mode": "local", "noise_multiplier": 1.0, "clip_norm": 1.0})
    detail = console.run("heart-private")
    assert detail.run.privacy and 0 < detail.run.privacy.value < detail.forecast
    spent, forecast = f"{detail.run.privacy.value:.3g}", f"{detail.forecast:.3g}"
    page_text = text_of(viewer.get("/privacy").text)
    for words in (spent, forecast, "1e-05", "client-level, RDP", "2 of 5", "2 sums", "distributed"):
        assert words in page_text
    assert "per example" in page_text
    assert "2 runs without" in page_text  # for each hospital


def test_the_audit_log_is_filtered_and_exported_as_it_can_be_verified(viewer: TestClient, console: Service):
    page_text = text_of(viewer.get("/audit?by=ada&what=st-mary").text)
    assert "site invited st-mary" in page_text and "run started" not in page_text
    entries = [AuditView.model_validate_json(line) for line in viewer.get("/audit.jsonl").text.splitlines()]
    assert verify_log(entries).head == console.audit()[0][0].sha256
    by_ada = [json.loads(line)["n"] for line in viewer.get("/audit.jsonl?by=ada").text.splitlines()]
    assert by_ada == [entry.n for entry in entries if entry.by == "ada"] and 0 < len(by_ada) < len(entries)


def test_the_verify_button_finds_a_changed_entry(viewer: TestClient, console: Service, federation: Federation):
    intact = viewer.get("/audit?check=true").text
    assert tones(intact) == {"ok"} and console.audit()[0][0].sha256 in intact

    federation.overwrite(tables.audit, tables.audit.c.n == 2, by="eve")
    changed = viewer.get("/audit?check=true").text
    assert tones(changed) == {"bad"} and "entry 2 " in text_of(changed)


def test_a_new_token_is_shown_once(admin: TestClient, federation: Federation):
    response = admin.post("/settings/tokens", data={"name": "notebook", "role": "researcher", "days": "30"})
    (token,) = {word for word in re.findall(r"[\w-]{43}", response.text) if federation.people.holder("api", word)}
    assert response.status_code == 200
    next_page = admin.get("/settings").text
    assert token not in next_page and "notebook" in next_page


def test_a_new_user_gets_a_link_that_is_shown_once(admin: TestClient, console: Service, federation: Federation):
    response = admin.post("/settings/users", data={"name": "bo", "role": "researcher"})
    (link,) = set(re.findall(r"http://127.0.0.1/login\?link=([\w-]+)", response.text))
    assert console.link_account(link, "127.0.0.1").name == "bo"
    assert link not in admin.get("/settings").text
    assert federation.store.accounts.role("bo") == "researcher"
    taken = admin.post("/settings/users", data={"name": "bo", "role": "viewer"})
    assert taken.status_code == 409 and "bad" in tones(taken.text)
    wrong = admin.post("/settings/users", data={"name": "Operator", "role": "viewer"})
    assert wrong.status_code == 422 and "bad" in tones(wrong.text)


def test_an_unknown_role_is_refused(admin: TestClient, federation: Federation):
    assert admin.post("/settings/users/vera/role", data={"role": "root"}).status_code == 422
    assert federation.store.accounts.role("vera") == "viewer"
    assert admin.post("/settings/users/vera/role", data={"role": "researcher"}).status_code == 303
    assert federation.store.accounts.role("vera") == "researcher"


def test_a_viewer_can_only_end_their_own_sessions(viewer: TestClient, console: Service, admin: TestClient):
    actions = [a["action"] for a in Tags(viewer.get("/settings").text).all("form")]
    withdrawals = [a for a in actions if a and a.endswith("/withdraw")]
    (own_session,) = console.credentials("vera")
    assert withdrawals == [f"/settings/credentials/{own_session.id}/withdraw"]
    assert len(console.credentials()) > 1


def test_a_wrong_password_is_shown_at_the_form_and_keeps_the_session(viewer: TestClient, console: Service):
    refused = viewer.post("/settings/password", data={"before": "wrong", "password": "a long enough one"})
    assert refused.status_code == 400 and 'id="password-wrong"' in refused.text

    accepted = viewer.post("/settings/password", data={"before": PASSWORD, "password": "a long enough one"})
    assert tones(accepted.text) == {"ok"}
    assert console.login("vera", "a long enough one", "127.0.0.1")


def test_after_a_new_password_ones_api_tokens_can_be_revoked(
    admin: TestClient, console: Service, federation: Federation
):
    federation.people.api_token("vera", lifetime_s=DAY_S, label="hers")
    changed = admin.post("/settings/password", data={"before": PASSWORD, "password": "a long enough one"}).text
    assert "/settings/tokens/withdraw" in {a["action"] for a in Tags(changed).all("form")}
    assert tones(admin.post("/settings/tokens/withdraw").text) == {"ok"}
    assert [c.account for c in console.credentials() if c.kind == "api"] == ["vera"]


def test_an_unused_invitation_can_be_withdrawn_by_an_admin(admin: TestClient, viewer: TestClient):
    withdraw = "/invitations/north-bay/withdraw"  # the only one that is neither used nor expired
    assert [a["action"] for a in Tags(admin.get("/clients").text).all("form") if "withdraw" in a["action"]] == [
        withdraw
    ]
    assert "north-bay" in viewer.get("/clients").text and withdraw not in viewer.get("/clients").text
    assert viewer.post(withdraw).status_code == 403
    assert admin.post(withdraw).headers["location"] == "/clients#invitations"
    assert "north-bay" not in text_of(admin.get("/clients").text).split("Invitations")[1]
    assert admin.post(withdraw).status_code == 404


def test_a_researcher_only_has_buttons_for_its_own_runs(browse: Callable[[str], TestClient], federation: Federation):
    rhea = browse("rhea")
    for owner, shown in (("ada", False), ("rhea", True)):
        federation.add_run(f"of-{owner}", by=owner)
        assert (f"/runs/of-{owner}/pause" in rhea.get(f"/runs/of-{owner}").text) is shown
        assert rhea.post(f"/runs/of-{owner}/pause", data={"a": "b"}).status_code == (303 if shown else 403)
    assert "/runs/new" in rhea.get("/runs").text
    assert "/clients/st-mary/approve" not in rhea.get("/clients").text


def test_hostile_names_stay_text(admin: TestClient, federation: Federation):
    federation.store.accounts.add(HOSTILE, "viewer", None, by=HOSTILE)
    federation.people.api_token(HOSTILE, lifetime_s=DAY_S, label=HOSTILE)
    with federation.store.db.write() as t:
        append_audit_entry(t, HOSTILE, HOSTILE, by=HOSTILE, key=HOSTILE)
    federation.overwrite(tables.run, name=HOSTILE)
    federation.add_client(f"{HOSTILE}2")
    federation.add_run("private", dp=DISTRIBUTED)
    federation.choose("private", f"{HOSTILE}2", *HOSPITALS)
    federation.commit_round("private")
    for path in ("/privacy", "/audit", "/settings"):
        html = admin.get(path).text
        assert "<script>alert" not in html and "<img" not in html
        assert "&lt;script&gt;" in html


def test_the_page_of_a_client_shows_its_record_and_invites_a_revoked_one_again(admin: TestClient, viewer: TestClient):
    page_text = text_of(viewer.get("/clients/va").text)
    assert "30 of 34 (88 %)" in page_text and "18.5 kB/s" in page_text  # 73,912 bytes in 4 s
    assert "88 %" in text_of(viewer.get("/clients").text)
    assert "Invite again" in admin.get("/clients/old-clinic").text
    assert "Invite again" not in admin.get("/clients/cleveland").text + viewer.get("/clients/old-clinic").text
