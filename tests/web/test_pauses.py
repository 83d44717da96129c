"""Display of a paused run, a waiting round, and a version without some clients."""

import pytest
from starlette.testclient import TestClient

from murmur.coordinator.service.service import Service
from murmur.protocol.reasons import Why
from murmur.protocol.run_length import remaining_s
from murmur.web.pages.rendering import Renderer
from murmur.web.text import refusals

from .federation import SAID_SILENT, START, Federation
from .markup import Tags, text_of

pytestmark = pytest.mark.slow

RUN = "/runs/heart-disease"
FULL = "the disk is full: 1.2 GB are free and 3.4 GB are needed. Free some space; work goes on once there is room"


def forms(page: str) -> set[str | None]:
    return {form["action"] for form in Tags(page).all("form")}


def tab(browser: TestClient, name: str) -> str:
    return text_of(browser.get(f"{RUN}/{name}").text)


def test_a_run_is_paused_and_resumed_by_one_press_each(admin: TestClient, console: Service) -> None:
    assert {f"{RUN}/pause", f"{RUN}/resume", f"{RUN}/stop"} <= forms(admin.get(RUN).text)
    answer = admin.post(f"{RUN}/pause")
    assert (answer.status_code, answer.headers["location"]) == (303, RUN)
    page = admin.get(RUN).text
    assert 'data-state="paused"' in page and "Paused by ada. Sites may finish" in text_of(page)
    assert "Run paused by ada" in tab(admin, "events")
    assert admin.post(f"{RUN}/resume").status_code == 303
    page = admin.get(RUN).text
    assert 'data-state="running"' in page and "Run resumed by ada" in tab(admin, "events")
    assert [e.data["by"] for e in console.recent_events(None, 2)] == ["ada", "ada"]


@pytest.mark.parametrize("action", ["pause", "resume"])
def test_a_viewer_has_no_buttons_and_may_not_use_their_addresses(
    viewer: TestClient, console: Service, action: str
) -> None:
    assert forms(viewer.get(RUN).text) == {"/logout", "/language"}
    assert viewer.post(f"{RUN}/{action}").status_code == 403
    assert console.run("heart-disease").run.state == "running"


def test_a_run_that_is_finished_can_only_get_more_rounds(admin: TestClient) -> None:
    found = forms(admin.get("/runs/heart-pilot").text)
    assert {"/runs/heart-pilot/pause", "/runs/heart-pilot/stop"} <= {*found}  # hidden until it runs again
    assert "/runs/heart-pilot/resume" in found
    for action in ("pause", "resume"):
        answer = admin.post(f"/runs/heart-pilot/{action}")
        assert answer.status_code == 409 and "run is finished" in text_of(answer.text)
        assert admin.post(f"/runs/none/{action}").status_code == 404
    assert admin.post("/runs/heart-pilot/resume", data={"rounds": "99"}).status_code == 303
    assert "/runs/heart-pilot/stop" in forms(admin.get("/runs/heart-pilot").text)


def test_a_paused_run_can_be_stopped(admin: TestClient, console: Service) -> None:
    console.pause_run("heart-disease", "ada")
    assert admin.post(f"{RUN}/stop").status_code == 303
    assert console.run("heart-disease").run.state == "stopped"


def test_a_pause_by_the_coordinator_gives_its_reason_and_that_it_ends_by_itself(
    admin: TestClient, federation: Federation
) -> None:
    federation.store.runs.pause("heart-disease", FULL)
    said = text_of(admin.get(RUN).text)
    assert f"Paused by the coordinator, resumes automatically: {FULL}." in said
    assert "Run paused by the coordinator: the disk is full: 1.2 GB are free and 3.4 GB are needed" in tab(
        admin, "events"
    )
    for path in ("/", "/runs"):  # rows show its first sentence
        said = text_of(admin.get(path).text)
        assert "3.4 GB are needed" in said and "Free some space" not in said
    federation.store.runs.resume("heart-disease")
    assert "Run resumed by the coordinator" in tab(admin, "events")


def test_a_paused_run_is_not_over(admin: TestClient, console: Service) -> None:
    console.pause_run("heart-disease", "ada")
    said = text_of(admin.get("/").text)
    assert "1 run in progress" in said and "Paused Round 18 of 25 · paused by ada" in said
    page = admin.get(RUN).text
    said = text_of(page)
    assert "Round 18 of 25" in said and "Training, masking, sending" in said
    assert "min left" not in said  # the time of resumption is unknown
    assert "All 3 remaining sites are needed" in said
    assert "Round 18: paused" in page and page.count('aria-current="step"') == 1
    assert "/runs/heart-disease/versions/17" in page


def test_a_round_says_what_it_waits_for(admin: TestClient, federation: Federation) -> None:
    why = "2 sites are online, 3 are needed"
    federation.commit_round("heart-disease")
    federation.store.rounds.explain(federation.attempt("heart-disease").key, why)
    said = text_of(admin.get(RUN).text)
    assert f"Waiting for sites: {why}" in said
    assert f"The sites of this round are not chosen yet: {why}." in tab(admin, "sites")
    assert f"Round 19 waits: {why}" in tab(admin, "events") and "left" not in said
    overview = text_of(admin.get("/").text)
    assert "The run heart-disease waits for" in overview and "Choosing sites" in overview


def test_no_time_is_promised_while_a_round_waits(console: Service, federation: Federation) -> None:
    assert remaining_s(console.run("heart-disease"), START) is not None
    federation.commit_round("heart-disease")
    federation.store.rounds.explain(federation.attempt("heart-disease").key, "2 clients are online, 3 are needed")
    assert remaining_s(console.run("heart-disease"), START) is None


def test_a_version_tells_who_is_in_it_and_who_is_missing(admin: TestClient) -> None:
    page = admin.get(f"{RUN}/versions/17").text
    said = text_of(page)
    assert "From 3 of 4 sites" in said and f"va {SAID_SILENT}" in said
    assert "The participants are known, their individual updates are not." in said
    assert all(f'href="/clients/{name}"' in page for name in ("cleveland", "hungarian", "switzerland", "va"))
    whole = text_of(admin.get(f"{RUN}/versions/16").text)
    assert "From 4 sites" in whole and SAID_SILENT not in whole
    assert "what each of them sent" not in text_of(admin.get("/runs/heart-pilot/versions/9").text)  # it is readable
    first = text_of(admin.get(f"{RUN}/versions/0").text)
    assert "Initial model" in first and "Missing" not in first


def test_rows_of_rounds_and_versions_count_who_is_missing(admin: TestClient) -> None:
    assert f"Committed va: {SAID_SILENT} 3 of 4" in tab(admin, "rounds")
    assert " 3 of 4 " in text_of(admin.get("/models?run=heart-disease").text)


def test_a_run_that_asks_more_clients_than_it_needs_says_so(admin: TestClient, federation: Federation) -> None:
    federation.add_run("large", cohort={"min": 3, "size": 10, "over_select": 1.25})
    assert "3 to 10, the first of 13 invited" in text_of(admin.get("/runs/large/recipe").text)
    assert "the first of" not in text_of(admin.get("/runs/heart-pilot/recipe").text)


def test_missing_clients_are_grouped_by_reason_and_many_are_counted() -> None:
    gone = [(f"site-{i}", "no contact for 60 s") for i in range(5)]
    assert refusals.absence_lines([("va", "no progress for 300 s"), *gone]) == [
        "site-0, site-1, site-2 and 2 more: no contact for 60 s",
        "va: no progress for 300 s",
    ]
    assert refusals.absence_lines([("va", "")]) == ["va"]


@pytest.mark.parametrize(
    ("reason", "brief", "said"),
    [
        (
            Why.SITE_REFUSED(refusal="policy_plain", why="secure only"),
            True,
            "refused: its policy requires secure aggregation",
        ),
        (
            Why.SITE_REFUSED(refusal="summed_before", why="over 4 clients"),
            False,
            "refused: its update was already summed with other sites (over 4 clients)",
        ),
        (Why.SITE_REFUSED(refusal="of_tomorrow", why="two moons"), True, "refused: two moons"),
        (Why.SITE_REFUSED(refusal="of_tomorrow", why=""), False, "refused: of_tomorrow"),
        ("no contact for 60 s", False, "no contact for 60 s"),
    ],
)
def test_a_refusal_is_shown_as_text(reason: str, brief: bool, said: str) -> None:
    assert refusals.client_reason_text(reason, brief=brief) == said


def test_a_refusal_is_explained_in_the_cohort_the_rows_and_the_log(admin: TestClient, federation: Federation) -> None:
    reason = Why.SITE_REFUSED(refusal="policy_min_clients", why=Why.COHORT_TOO_SMALL(n=4, asked=5))
    federation.fail_client("heart-disease", "hungarian", reason)
    said = " ".join(tab(admin, name) for name in ("sites", "rounds", "events"))
    asks = "refused: its policy requires more sites in a sum: raise cohort.min"
    assert f"{asks} (4 sites in the cohort, this site requires 5)" in said
    assert f"hungarian: {asks} " in said and f"hungarian failed in round 18: {asks} " in said
    assert "privacy_refusal" not in said


def test_a_pause_touches_the_parts_that_show_it(console: Service, federation: Federation) -> None:
    from murmur.web.pages.content import PAGES

    console.pause_run("heart-disease", "ada")
    stale = PAGES["run"].stale([federation.last_event])
    drawn = Renderer(console).fragments("run", "heart-disease", stale)
    assert "Paused by ada" in drawn["run_head"] and "Paused" in drawn["run_now"]
    assert "log" in PAGES["run-events"].stale([federation.last_event])
    assert {"overview_status", "overview_runs"} <= set(PAGES["overview"].stale([federation.last_event]))
