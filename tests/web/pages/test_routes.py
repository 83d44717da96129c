"""Every page as HTML, for three kinds of visitors; forms, errors, malicious names, and forbidden content."""

import re
from datetime import UTC, datetime
from html import unescape
from pathlib import Path

import pytest
from starlette.testclient import TestClient

from murmur.coordinator.core.rounds import State
from murmur.coordinator.service.service import Service
from murmur.coordinator.store import tables
from murmur.protocol.errors import NotFound
from murmur.protocol.messages import AnswerKind
from murmur.protocol.reasons import Why
from murmur.protocol.views import ClientView, InvitationView, PrivacyView

from ..federation import HOSPITALS, Federation, model_file, sha
from ..harness import ONLY_USERS
from ..markup import HOSTILE, Tags, text_of

PAGES = [
    "/",
    "/activity",
    "/runs",
    "/runs/heart-disease",
    "/runs/heart-pilot",
    "/runs/heart-first-try",
    "/runs/heart-disease/sites",
    "/runs/heart-disease/rounds",
    "/runs/heart-disease/events",
    "/runs/heart-disease/recipe",
    "/runs/heart-disease/versions/17",
    "/runs/heart-disease/versions/0",
    "/clients",
    "/clients/cleveland",
    "/clients/st-mary",
    "/models",
    "/models?run=heart-disease",
    "/models/named/heart-disease",
    "/privacy",
    "/audit",
    "/audit?check=true&by=ada",
    "/settings",
]


@pytest.mark.parametrize("path", PAGES)
def test_a_page_is_well_formed_and_has_one_heading(admin: TestClient, path: str) -> None:
    answer = admin.get(path)
    assert answer.status_code == 200
    tags = Tags(answer.text)
    assert tags.open == []
    assert len(tags.all("h1")) == 1
    ids = [a["id"] for _, a in tags.tags if "id" in a]
    assert len(ids) == len(set(ids))


@pytest.mark.parametrize("path", [*PAGES, "/login", "/runs/none"])
def test_a_page_obeys_the_content_security_policy(admin: TestClient, path: str) -> None:
    answer = admin.get(path)
    assert "default-src 'self'" in answer.headers["content-security-policy"]
    for tag, attrs in Tags(answer.text).tags:
        assert tag != "style"
        assert "style" not in attrs and not [a for a in attrs if a.startswith("on")]
        if tag == "script":
            assert (attrs["src"] or "").startswith("/static/")
        for name in ("src", "href", "action"):
            assert (attrs.get(name) or "/")[0] in "/#?", f"{tag} leads away: {attrs}"


@pytest.mark.parametrize("path", PAGES)
def test_every_input_has_a_label_and_every_table_a_caption(admin: TestClient, path: str) -> None:
    tags = Tags(admin.get(path).text)
    labelled = {a.get("for") for a in tags.all("label")}
    for attrs in tags.all("input") + tags.all("select"):
        assert attrs.get("type") == "hidden" or attrs.get("aria-label") or attrs["id"] in labelled
    assert len(tags.all("caption")) == len(tags.all("table"))


@pytest.mark.parametrize("path", PAGES)
def test_a_stranger_is_asked_to_sign_in_and_then_led_back(stranger: TestClient, path: str) -> None:
    answer = stranger.get(path)
    assert answer.status_code == 303
    assert answer.headers["location"].startswith("/login")
    if path != "/":
        asked = stranger.get(answer.headers["location"])
        (field,) = [a for a in Tags(asked.text).all("input") if a["name"] == "next"]
        assert field["value"] == path


@pytest.mark.parametrize("path", PAGES)
def test_a_viewer_sees_every_page_and_no_action(viewer: TestClient, path: str) -> None:
    answer = viewer.get(path)
    assert answer.status_code == 200
    forms = {a["action"] or "" for a in Tags(answer.text).all("form")}
    own = {"/settings/password", "/settings/tokens"} | {f for f in forms if f.startswith("/settings/credentials/")}
    assert forms - own <= {"/logout", "/language", "/models/versions", "/runs", "/runs/compare", "/clients", "/audit"}


@pytest.mark.parametrize(
    "path",
    [
        "/clients/st-mary/approve",
        "/clients/va/revoke",
        "/invitations",
        *(f"/runs/heart-disease/{action}" for action in ("stop", "pause", "resume")),
    ],
)
def test_a_viewer_may_not_act(viewer: TestClient, path: str, federation: Federation) -> None:
    before = federation.last_event
    assert viewer.post(path, data={"name": "bay-view"}).status_code == 403
    assert federation.last_event == before


def test_a_run_in_groups_shows_each_with_its_size_or_why_it_was_dropped(
    admin: TestClient, federation: Federation
) -> None:
    federation.add_run("grouped")
    federation.choose("grouped", *HOSPITALS, groups=(1, 2, 2, 2))
    why = Why.GROUP_LOST(n=1, why=Why.DROPPED(why=Why.CLIENTS_LEFT(n=2, state="keys", needed=3)))
    federation.store.rounds.drop_group(federation.attempt("grouped").key, 1, why)
    said = text_of(admin.get("/runs/grouped/sites").text)
    assert "Group 1: dropped: too few sites remained while exchanging keys: 2 of the 3 needed" in said
    assert "Group 2: 3 sites" in said and "hungarian group 2" in said


def test_a_run_shows_its_round_phases_cohort_and_sum(admin: TestClient) -> None:
    html = admin.get("/runs/heart-disease").text
    said = text_of(html)
    for words in (
        "Round 18 of 25",
        "about 2 min left",
        "Training, masking, sending",
        "Accuracy",
        "no progress for 60 s",
        "All 3 remaining sites are needed",
    ):
        assert words in said
    assert html.count('aria-current="step"') == 1
    assert html.count('class="chart"') == 2
    assert "Timeline" not in said and "Committed" not in said  # records are in tabs

    for tab, words in (
        ("sites", "Training, 14 of 20"),
        ("events", "va dropped out of round 18"),
        ("rounds", "Committed"),
    ):
        assert f'href="/runs/heart-disease/{tab}"' in html
        assert words in text_of(admin.get(f"/runs/heart-disease/{tab}").text)


def test_a_step_of_secure_aggregation_counts_who_has_answered(admin: TestClient, federation: Federation) -> None:
    federation.add_run("young")
    federation.choose("young", "cleveland", "hungarian", "va", until=State.KEYS)
    for part in federation.attempt("young").parts[:2]:
        federation.store.assignments.answer(part.id, part.fence, AnswerKind.ADVERT, "its keys")
    assert "Exchanging keys 2 of 3" in text_of(admin.get("/runs/young").text)


def test_a_run_without_masks_says_that_updates_can_be_read(admin: TestClient) -> None:
    said = text_of(admin.get("/runs/heart-pilot").text)
    assert "Secure aggregation is off for this run: the coordinator can read each site" in said
    assert "Only the sum of all updates is visible" not in said


def test_a_failed_run_says_why(admin: TestClient) -> None:
    assert "too few sites remained while training and sending: 2 of the 3 needed" in text_of(
        admin.get("/runs/heart-first-try").text
    )


def test_no_page_shows_a_metric_of_one_client(admin: TestClient) -> None:
    for path in ("/clients", "/clients/cleveland"):
        assert not re.search(r"accuracy|loss", admin.get(path).text, re.IGNORECASE)


@ONLY_USERS
def test_a_new_coordinator_says_what_to_do_next(admin: TestClient) -> None:
    assert "Invite the first one" in text_of(admin.get("/").text)
    assert "Invite and approve sites" in text_of(admin.get("/runs").text)
    assert "No model yet" in text_of(admin.get("/models").text)
    assert "No site is approved yet" in text_of(admin.get("/clients").text)


def test_a_run_that_just_began_has_a_page(admin: TestClient, federation: Federation) -> None:
    federation.add_run("young", 0)
    said = text_of(admin.get("/runs/young").text)
    assert "Round 1 of 25" in said and "appear here after the first round" in said
    assert "NaN" not in said


def client(console: Service, name: str) -> ClientView:
    return next(c for c in console.clients() if c.id == name)


def test_approving_a_client_is_one_press(admin: TestClient, console: Service, federation: Federation) -> None:
    page = admin.get("/clients").text
    for group in client(console, "st-mary").fingerprint.split():
        assert f"<code>{group}</code>" in page
    answer = admin.post("/clients/st-mary/approve", data={"fingerprint": client(console, "st-mary").fingerprint})
    assert (answer.status_code, answer.headers["location"]) == (303, "/clients")
    assert client(console, "st-mary").state == "active"
    assert federation.last_event.data == {"client": "st-mary", "state": "active", "by": "ada"}


def test_revoking_a_client_names_who_did_it(admin: TestClient, console: Service, federation: Federation) -> None:
    assert admin.post("/clients/va/revoke").status_code == 303
    assert client(console, "va").state == "revoked"
    assert federation.last_event.data["by"] == "ada"


def test_an_invitations_line_is_shown_once(admin: TestClient) -> None:
    made = admin.post("/invitations", data={"name": "bay-view"})
    line = r"murmur client enroll 'murmur://([\w-]+)@murmur.example:8440\?ca=c{64}' --name bay-view"
    (token,) = set(re.findall(line, unescape(made.text)))
    assert made.status_code == 200 and made.headers["cache-control"] == "no-store"
    again = admin.get("/clients").text
    assert "bay-view" in again and token not in again


@pytest.mark.parametrize("name", ["Bay View", "../etc", "x" * 64 + "y", "<b>", "bay\n"])
def test_a_name_that_no_client_may_have_is_refused(admin: TestClient, console: Service, name: str) -> None:
    before = console.invitations()
    answer = admin.post("/invitations", data={"name": name})
    assert answer.status_code in (200, 422)
    assert "copyline" not in answer.text
    assert console.invitations() == before


def test_an_invitation_that_conflicts_says_why(admin: TestClient) -> None:
    assert "'va' is already enrolled" in unescape(admin.post("/invitations", data={"name": "va"}).text)


def test_a_run_is_stopped_once(admin: TestClient, console: Service) -> None:
    assert admin.post("/runs/heart-disease/stop").headers["location"] == "/runs/heart-disease"
    assert console.run("heart-disease").run.state == "stopped"
    assert 'data-state="stopped"' in admin.get("/runs/heart-disease").text
    again = admin.post("/runs/heart-disease/stop")
    assert again.status_code == 409 and "run is stopped" in text_of(again.text)


@pytest.mark.parametrize(
    "path",
    ["/runs/none", "/runs/none/rounds", "/runs/heart-disease/versions/99", "/clients/none", "/models?run=none"],
)
def test_an_unknown_address_gets_an_error_page(admin: TestClient, path: str) -> None:
    answer = admin.get(path)
    assert answer.status_code == 404
    assert "Not found" in answer.text and answer.headers["content-type"].startswith("text/html")


def test_a_page_number_that_makes_no_sense_is_refused(admin: TestClient) -> None:
    assert admin.get("/models?page=0").status_code == 422
    assert admin.get("/models?page=x").status_code == 422


@pytest.mark.slow
def test_versions_come_fifty_to_a_page(admin: TestClient, federation: Federation) -> None:
    federation.add_simulation("long", 120, rounds=200)
    first, third = admin.get("/models?run=long"), admin.get("/models?run=long&page=3")
    assert "1 to 50 of 121" in text_of(first.text) and "Version 120" in first.text
    assert "101 to 121 of 121" in text_of(third.text) and "Version 0<" in third.text
    assert "data-live" in first.text and "data-live" not in third.text


def test_models_of_one_run_leave_out_the_others(admin: TestClient) -> None:
    page = admin.get("/models?run=heart-pilot").text
    assert sha("heart-pilot", 12) in page and sha("heart-disease", 17) not in page
    assert sha("heart-disease", 17) in admin.get("/models/versions").text


def test_a_version_shows_its_line_of_parents(admin: TestClient) -> None:
    page = admin.get("/runs/heart-disease/versions/2").text.partition('class="lineage"')[2]
    hashes = re.findall(r'title="([0-9a-f]{64})"', page)
    assert hashes == [sha("heart-disease", n) for n in (2, 1, 0)]
    assert "start" in text_of(page)


def test_a_version_is_downloaded_under_its_hash(admin: TestClient) -> None:
    digest = sha("heart-disease", 17)
    answer = admin.get(f"/models/{digest}.safetensors")
    assert answer.content == model_file("heart-disease", 17)
    assert answer.headers["content-disposition"] == "attachment"
    assert answer.headers["etag"] == f'"{digest}"'


@pytest.mark.parametrize("name", ["0" * 64, "passwd", "..%2f..%2fetc%2fpasswd", "A" * 64])
def test_only_hashes_of_versions_can_be_downloaded(admin: TestClient, console: Service, name: str) -> None:
    def find(sha256: str) -> Path:
        assert sha256 == "0" * 64, "what is no hash is not even looked for"
        raise NotFound("There is no such version.")

    console.version_file = find
    assert admin.get(f"/models/{name}.safetensors").status_code == 404


def test_a_stranger_downloads_nothing(stranger: TestClient) -> None:
    assert stranger.get(f"/models/{sha('heart-disease', 17)}.safetensors").status_code == 303


def test_the_manifest_of_a_round_is_one_click_away(admin: TestClient) -> None:
    link = "/runs/heart-disease/rounds/17/manifest.json"
    assert f'href="{link}"' in admin.get("/runs/heart-disease/versions/17").text
    assert "manifest.json" not in admin.get("/runs/heart-disease/versions/0").text
    answer = admin.get(link)
    assert (answer.text, answer.headers["content-disposition"]) == ('{"round":17}', "attachment")
    assert admin.get(f"/runs/heart-disease/rounds/{1 << 70}/manifest.json").status_code == 404
    assert admin.get("/runs/heart-disease/rounds/99/manifest.json").status_code == 404


def test_all_manifests_of_a_run_come_as_one_file(admin: TestClient) -> None:
    link = "/runs/heart-disease/manifests.jsonl"
    assert f'href="{link}"' in admin.get("/runs/heart-disease/rounds").text
    assert admin.get(link).text.splitlines()[:2] == ['{"round":1}', '{"round":2}']
    assert admin.get("/runs/no-such-run/manifests.jsonl").status_code == 404


def test_a_stranger_reads_no_manifest(stranger: TestClient) -> None:
    for path in ("manifests.jsonl", "rounds/17/manifest.json"):
        assert stranger.get(f"/runs/heart-disease/{path}").status_code == 303


def test_metrics_come_as_csv(admin: TestClient) -> None:
    rows = admin.get("/runs/heart-disease/metrics.csv").text.splitlines()
    assert rows[0] == "version,metric,value,count"
    assert len(rows) == 1 + 2 * 17
    assert rows[2].startswith("1,loss,0.6")


@pytest.mark.slow
def test_hostile_names_stay_text_on_every_page(admin: TestClient, federation: Federation) -> None:
    # The protocol refuses such names, but the pages must not rely on it.
    federation.store.clients.invite(HOSTILE, "its token", by=HOSTILE, lifetime_s=60)
    federation.store.clients.enrol(HOSTILE, "its token", bytes(32), {})
    federation.fail_attempt("heart-disease", HOSTILE, retry=True)
    federation.choose("heart-disease", HOSTILE, *HOSPITALS)
    federation.fail_client("heart-disease", HOSTILE, HOSTILE)
    federation.overwrite(tables.client, info={"version": HOSTILE, HOSTILE: [HOSTILE]})
    federation.overwrite(tables.attempt, tables.attempt.c.round == 18, reason=HOSTILE, state="failed")
    federation.overwrite(tables.run, tables.run.c.id == "heart-disease", reason=HOSTILE, created_by=HOSTILE)
    federation.overwrite(tables.run, tables.run.c.id != "heart-disease", name=HOSTILE)
    for table in (tables.metric, tables.result):
        federation.overwrite(table, table.c.name == "accuracy", name=HOSTILE)
    federation.emit(HOSTILE, "heart-disease", **{HOSTILE: HOSTILE})
    assert "&lt;script&gt;" in admin.get("/runs/heart-disease").text
    for path in PAGES:
        answer = admin.get(path)
        assert answer.status_code == 200, path
        html = answer.text
        assert "<script>alert" not in html and "<img" not in html
        assert Tags(html).open == []


def test_the_same_fragment_is_first_painted_and_streamed(admin: TestClient) -> None:
    """Every part of a live page is a fragment of its stream, and vice versa."""
    from murmur.web.pages.content import PAGES as LIVE

    paths = {"overview": "/", "run": "/runs/heart-disease", "versions": "/models/versions"}
    paths |= {name: f"/{name}" for name in ("activity", "runs", "clients", "models")}
    paths |= {f"run-{tab}": f"/runs/heart-disease/{tab}" for tab in ("sites", "rounds", "events", "recipe")}
    for name, path in paths.items():
        html = admin.get(path).text
        parts = {a["data-part"] for _, a in Tags(html).tags if "data-part" in a}
        assert parts == set(LIVE[name].fragments)
        assert re.search(f'data-live="/live[?]page={name}["&]', html)


def test_no_fragment_holds_something_to_press_or_to_fill_in(console: Service) -> None:
    from murmur.web.pages.content import PAGES as LIVE
    from murmur.web.pages.rendering import Renderer

    console.publish_study("heart", {"name": "heart", "columns": {}}, "ada")
    for name, page in LIVE.items():
        run = "heart-disease" if page.one_run else "heart" if name == "study" else ""
        for html in Renderer(console).fragments(name, run, list(page.fragments)).values():
            tags = {t for t, of in Tags(html).tags if of.get("form") != "compare"}  # app.js keeps what is selected
            assert not tags & {"form", "input", "button", "select", "textarea"}
            assert all("data-keep" in a for a in Tags(html).all("details"))  # app.js uses it to keep the element open


def test_static_files_may_be_kept_under_the_address_of_their_content(admin: TestClient) -> None:
    page = admin.get("/").text
    for address in re.findall(r'"(/static/[^"]+)"', page):
        assert "immutable" in admin.get(address).headers["cache-control"]
    assert admin.get("/static/app.css").headers["cache-control"] == "no-cache"
    assert admin.get("/static/app.css?v=old").headers["cache-control"] == "no-cache"
    assert admin.get("/static/none.css").status_code == 404


def test_the_page_of_a_private_run_says_what_its_epsilon_rests_on(admin: TestClient, federation: Federation) -> None:
    assert "Off: nothing limits" in admin.get("/runs/heart-disease/recipe").text
    dp = {"mode": "central", "noise_multiplier": 1.5, "clip_norm": 2.0, "budget": 8.0}
    for run, rounds, lasts in (("short", 1, True), ("long", 25, False)):
        federation.add_run(run, rounds=rounds, dp=dp)
        page = admin.get(f"/runs/{run}").text
        assert ("is too small for all rounds" in page) != lasts
    assert "Nothing spent yet." in page
    assert "clipped to norm 2. The coordinator adds noise of 1.5 times this norm to the sum." in page
    spent = PrivacyView(
        value=3.14159,
        delta=1e-5,
        unit="client",
        accountant="rdp",
        assumptions=("the coordinator is <trusted>",),
        budget=8.0,
        spent=4,
        meaning="Client-level: little is learned.",
    )
    federation.store.ledger.report("long", spent)
    page = admin.get("/runs/long").text
    assert "Epsilon 3.14 at delta 1e-05, client-level, by RDP, budget 8." in page
    assert "Client-level: little is learned." in page and "the coordinator is &lt;trusted&gt;" in page


def test_an_invitation_to_this_machine_only_says_so() -> None:
    def only_here(host: str) -> bool:
        join = f"murmur://{'t' * 20}@{host}:8443?ca={'0' * 64}"
        return InvitationView(name="a", expires_at=datetime.now(UTC), used=False, join=join).only_here

    assert only_here("127.0.0.1") and only_here("localhost") and not only_here("murmur.example")
