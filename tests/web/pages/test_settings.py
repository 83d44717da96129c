"""The pages for privacy, the audit log and settings: what each role sees, and secrets that are shown once."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from html import unescape

import pytest
from starlette.testclient import TestClient

from murmur.coordinator.service.service import Service
from murmur.coordinator.store import tables
from murmur.coordinator.store.access.audit import append_audit_entry
from murmur.protocol.views.audit import AuditView, verify_log

from ..federation import DAY_S, DISTRIBUTED, HOSPITALS, PASSWORD, Federation
from ..markup import HOSTILE, Tags, text_of

pytestmark = pytest.mark.slow


def test_the_privacy_page_says_what_is_spent_and_what_is_to_come_with_unit_and_accountant(
    viewer: TestClient, console: Service, federation: Federation
):
    federation.add_run("heart-private", 2, rounds=5, dp=DISTRIBUTED)
    federation.add_run("heart-local", 1, dp={"mode": "local", "noise_multiplier": 1.0, "clip_norm": 1.0})
    detail = console.run("heart-private")
    assert detail.run.privacy and 0 < detail.run.privacy.value < detail.forecast
    spent, forecast = f"{detail.run.privacy.value:.3g}", f"{detail.forecast:.3g}"
    said = text_of(viewer.get("/privacy").text)
    for words in (spent, forecast, "1e-05", "client-level, RDP", "2 of 5 rounds", "2 sums, distributed noise"):
        assert words in said
    assert "Each site counts per example" in said
    assert "2 runs without differential privacy" in said  # for each hospital


def test_the_audit_log_is_filtered_and_exported_as_it_can_be_verified(viewer: TestClient, console: Service):
    said = text_of(viewer.get("/audit?by=ada&what=st-mary").text)
    assert "site invited st-mary" in said and "run started" not in said and "1 matching entry" in said
    whole = [AuditView.model_validate_json(line) for line in viewer.get("/audit.jsonl").text.splitlines()]
    assert verify_log(whole).head == console.audit()[0][0].sha256
    by_ada = [json.loads(line)["n"] for line in viewer.get("/audit.jsonl?by=ada").text.splitlines()]
    assert by_ada == [entry.n for entry in whole if entry.by == "ada"] and 0 < len(by_ada) < len(whole)


def test_the_verify_button_finds_a_changed_entry(viewer: TestClient, console: Service, federation: Federation):
    good = text_of(viewer.get("/audit?check=true").text)
    assert f"{console.audit()[1]} entries verified" in good and console.audit()[0][0].sha256 in good
    federation.overwrite(tables.audit, tables.audit.c.n == 2, by="eve")
    assert "entry 2 was changed" in text_of(viewer.get("/audit?check=true").text)


def test_a_new_token_is_shown_once(admin: TestClient, federation: Federation):
    made = admin.post("/settings/tokens", data={"name": "notebook", "role": "researcher", "days": "30"})
    (token,) = {word for word in re.findall(r"[\w-]{43}", made.text) if federation.people.holder("api", word)}
    assert made.status_code == 200
    again = admin.get("/settings").text
    assert token not in again and "notebook" in again


def test_a_new_user_gets_a_link_that_is_shown_once(admin: TestClient, console: Service, federation: Federation):
    made = admin.post("/settings/users", data={"name": "bo", "role": "researcher"})
    (link,) = set(re.findall(r"http://127.0.0.1/login\?link=([\w-]+)", made.text))
    assert console.link_account(link, "127.0.0.1").name == "bo"
    assert link not in admin.get("/settings").text
    assert federation.store.accounts.role("bo") == "researcher"
    taken = admin.post("/settings/users", data={"name": "bo", "role": "viewer"})
    assert taken.status_code == 409 and "user named 'bo' already exists" in unescape(taken.text)
    wrong = admin.post("/settings/users", data={"name": "Operator", "role": "viewer"})
    assert wrong.status_code == 422 and "is reserved" in wrong.text


def test_an_unknown_role_is_refused(admin: TestClient, federation: Federation):
    assert admin.post("/settings/users/vera/role", data={"role": "root"}).status_code == 422
    assert federation.store.accounts.role("vera") == "viewer"
    assert admin.post("/settings/users/vera/role", data={"role": "researcher"}).status_code == 303
    assert federation.store.accounts.role("vera") == "researcher"


def test_a_viewer_can_only_end_their_own_sessions(viewer: TestClient, console: Service, admin: TestClient):
    actions = [a["action"] for a in Tags(viewer.get("/settings").text).all("form")]
    ended = [a for a in actions if a and a.endswith("/withdraw")]
    (mine,) = console.credentials("vera")
    assert ended == [f"/settings/credentials/{mine.id}/withdraw"]
    assert len(console.credentials()) > 1


def test_a_wrong_password_is_shown_at_the_form_and_keeps_the_session(viewer: TestClient):
    answer = viewer.post("/settings/password", data={"before": "wrong", "password": "a long enough one"})
    assert answer.status_code == 400 and "the current password is wrong" in answer.text
    good = viewer.post("/settings/password", data={"before": PASSWORD, "password": "a long enough one"})
    assert "Your password was changed." in good.text


def test_after_a_new_password_ones_api_tokens_can_be_revoked(
    admin: TestClient, console: Service, federation: Federation
):
    federation.people.api_token("vera", lifetime_s=DAY_S, label="hers")
    changed = admin.post("/settings/password", data={"before": PASSWORD, "password": "a long enough one"}).text
    assert "Your API tokens (1) still work" in changed
    assert "/settings/tokens/withdraw" in {a["action"] for a in Tags(changed).all("form")}
    assert "1 API token revoked." in admin.post("/settings/tokens/withdraw").text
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
    said = text_of(viewer.get("/clients/va").text)
    assert "30 of 34 (88 %)" in said and "18.5 kB/s" in said  # 73,912 bytes in 4 s
    assert "88 %" in text_of(viewer.get("/clients").text)
    assert "Invite again" in admin.get("/clients/old-clinic").text
    assert "Invite again" not in admin.get("/clients/cleveland").text + viewer.get("/clients/old-clinic").text
