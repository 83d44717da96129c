"""The pages for privacy, the audit log and settings: what each role sees, and secrets that are shown once."""

from __future__ import annotations

import json
from collections.abc import Callable

from starlette.testclient import TestClient

from murmur.protocol.views.audit import AuditView, verify_log

from ..fakes import FakeConsole, id_of
from ..markup import HOSTILE, Tags, text_of


def test_the_privacy_page_says_what_is_spent_and_what_is_to_come_with_unit_and_accountant(viewer: TestClient):
    said = text_of(viewer.get("/privacy").text)
    for words in ("3.2", "4.1", "1e-05", "client, RDP", "17 of 25 rounds", "17 sums, distributed noise"):
        assert words in said
    assert "Each site counts per example" in said
    assert "1 run without differential privacy" in said  # for each hospital


def test_the_audit_log_is_filtered_and_exported_as_it_can_be_verified(viewer: TestClient, console: FakeConsole):
    said = text_of(viewer.get("/audit?by=ada&what=invited").text)
    assert "client invited st-mary" in said and "run started" not in said and "1 matching entry" in said
    whole = [AuditView.model_validate_json(line) for line in viewer.get("/audit.jsonl").text.splitlines()]
    assert verify_log(whole).head == console.entries[-1].sha256
    assert [json.loads(line)["n"] for line in viewer.get("/audit.jsonl?by=ada").text.splitlines()] == [1, 2, 5]


def test_the_verify_button_finds_a_changed_entry(viewer: TestClient, console: FakeConsole):
    good = text_of(viewer.get("/audit?check=true").text)
    assert "5 entries verified" in good and console.entries[-1].sha256 in good
    console.entries[1] = console.entries[1].model_copy(update={"by": "eve"})
    assert "entry 2 was changed" in text_of(viewer.get("/audit?check=true").text)


def test_a_new_token_is_shown_once(admin: TestClient):
    made = admin.post("/settings/tokens", data={"name": "notebook", "role": "researcher", "days": "30"})
    assert made.status_code == 200 and "secret-notebook" in made.text
    again = admin.get("/settings").text
    assert "secret-notebook" not in again and "notebook" in again


def test_a_new_user_gets_a_link_that_is_shown_once(admin: TestClient, console: FakeConsole):
    made = admin.post("/settings/users", data={"name": "bo", "role": "researcher"})
    assert "http://127.0.0.1/login?link=welcome-bo" in made.text
    assert "welcome-bo" not in admin.get("/settings").text
    assert console.people["bo"] == "researcher"
    taken = admin.post("/settings/users", data={"name": "bo", "role": "viewer"})
    assert taken.status_code == 409 and "There is a user named bo already." in taken.text
    wrong = admin.post("/settings/users", data={"name": "Operator", "role": "viewer"})
    assert wrong.status_code == 422 and "is reserved" in wrong.text


def test_a_role_that_is_none_is_refused(admin: TestClient, console: FakeConsole):
    assert admin.post("/settings/users/vera/role", data={"role": "root"}).status_code == 422
    assert console.people["vera"] == "viewer"
    assert admin.post("/settings/users/vera/role", data={"role": "researcher"}).status_code == 303
    assert console.people["vera"] == "researcher"


def test_a_viewer_sees_only_what_is_its_own_to_end(viewer: TestClient, console: FakeConsole, admin: TestClient):
    actions = [a["action"] for a in Tags(viewer.get("/settings").text).all("form")]
    ended = [a for a in actions if a and a.endswith("/withdraw")]
    (mine,) = console.credentials("vera")
    assert ended == [f"/settings/credentials/{mine.id}/withdraw"]
    assert len(console.held) > 1


def test_a_wrong_password_is_shown_at_the_form_and_keeps_the_session(viewer: TestClient):
    answer = viewer.post("/settings/password", data={"before": "wrong", "password": "a long enough one"})
    assert answer.status_code == 400 and "the current password is wrong" in answer.text
    good = viewer.post("/settings/password", data={"before": "right", "password": "a long enough one"})
    assert "Your password was changed." in good.text


def test_after_a_new_password_ones_api_tokens_can_be_revoked(admin: TestClient, console: FakeConsole):
    console.grant("api", "vera", "hers", "viewer", days=90)
    changed = admin.post("/settings/password", data={"before": "right", "password": "a long enough one"}).text
    assert "Your API tokens (1) still work" in changed
    assert "/settings/tokens/withdraw" in {a["action"] for a in Tags(changed).all("form")}
    assert "1 API token revoked." in admin.post("/settings/tokens/withdraw").text
    assert [c.account for c in console.held if c.kind == "api"] == ["vera"]


def test_an_unused_invitation_can_be_withdrawn_by_an_admin(admin: TestClient, viewer: TestClient, console: FakeConsole):
    withdraw = "/invitations/north-bay/withdraw"  # the only one that is neither used nor expired
    assert [a["action"] for a in Tags(admin.get("/clients").text).all("form") if "withdraw" in a["action"]] == [
        withdraw
    ]
    assert "north-bay" in viewer.get("/clients").text and withdraw not in viewer.get("/clients").text
    assert viewer.post(withdraw).status_code == 403
    assert admin.post(withdraw).headers["location"] == "/clients#invitations"
    assert "north-bay" not in text_of(admin.get("/clients").text).split("Invitations")[1]
    assert admin.post(withdraw).status_code == 404


def test_a_researcher_only_has_buttons_for_its_own_runs(browse: Callable[[str], TestClient], console: FakeConsole):
    rhea = browse("rhea")
    for owner, shown in (("ada", False), ("rhea", True)):
        detail = console.details["heart-disease"]
        run = detail.run.model_copy(update={"owner": id_of(owner)})
        console.details["heart-disease"] = detail.model_copy(update={"run": run})
        assert ("/runs/heart-disease/pause" in rhea.get("/runs/heart-disease").text) is shown
        assert rhea.post("/runs/heart-disease/pause", data={"a": "b"}).status_code == (303 if shown else 403)
    assert "/runs/new" in rhea.get("/runs").text
    assert "/clients/st-mary/approve" not in rhea.get("/clients").text


def test_hostile_names_stay_text(admin: TestClient, console: FakeConsole):
    console.people[HOSTILE] = "viewer"
    console.note(HOSTILE, HOSTILE, by=HOSTILE, key=HOSTILE)
    console.grant("api", HOSTILE, HOSTILE, "viewer", days=1)
    console.run_budgets.append(
        console.run_budgets[0].model_copy(update={"run": HOSTILE, "name": HOSTILE, "rounds": {HOSTILE: 1}})
    )
    for path in ("/privacy", "/audit", "/settings"):
        html = admin.get(path).text
        assert "<script>alert" not in html and "<img" not in html
        assert "&lt;script&gt;" in html


def test_a_client_s_page_tells_what_arrived_and_a_revoked_one_is_invited_again(admin: TestClient, viewer: TestClient):
    said = text_of(viewer.get("/clients/cleveland").text)
    assert "38 of 40 (95 %)" in said and "1.2 MB/s" in said
    assert "95 %" in text_of(viewer.get("/clients").text)
    assert "Invite again" in admin.get("/clients/old-clinic").text
    assert "Invite again" not in admin.get("/clients/cleveland").text + viewer.get("/clients/old-clinic").text
