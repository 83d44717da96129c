"""An action applies to what its page has shown, and a refused value is answered at its field."""

import pytest
from starlette.testclient import TestClient

from murmur.coordinator.service.service import Service
from murmur.protocol.errors import Conflict
from murmur.protocol.reasons import Why
from murmur.protocol.views.run_lists import RunQuery
from murmur.web.pages.content import EVENTS_READ

from ..federation import HOSPITALS, Federation
from ..markup import Tags, text_of

MODEL = "/models/named/heart-disease"


def value_of(page: str, name: str) -> str | None:
    return next(field.get("value") for field in Tags(page).all("input") if field.get("name") == name)


def production(console: Service) -> tuple[str, str]:
    """Return the alias's version, and that of a rollback."""
    alias = next(alias for alias in console.aliases("heart-disease") if alias.alias == "production")
    return str(alias.version), str(alias.before)


def test_approve_refuses_a_key_that_the_page_has_not_shown(admin: TestClient, federation: Federation) -> None:
    shown = value_of(admin.get("/clients").text, "fingerprint")
    federation.service.revoke("st-mary", "ada")
    federation.store.clients.invite("st-mary", "new" * 16, by="ada", lifetime_s=60)
    federation.store.clients.enrol("st-mary", "new" * 16, bytes(32), {})

    answer = admin.post("/clients/st-mary/approve", data={"fingerprint": shown})
    assert "st-mary now has another key" in text_of(answer.text)
    assert admin.post("/clients/st-mary/approve").status_code == 422
    assert federation.store.clients.state("st-mary") == "pending"

    admin.post("/clients/st-mary/approve", data={"fingerprint": value_of(answer.text, "fingerprint")})
    assert federation.store.clients.state("st-mary") == "active"


def test_a_refused_invitation_keeps_its_input_and_its_address_has_a_page(admin: TestClient) -> None:
    page = admin.post("/invitations", data={"name": "va", "contact": "Dr. Lee"}).text
    assert "already enrolled" in page
    assert (value_of(page, "contact"), admin.get("/invitations").status_code) == ("Dr. Lee", 200)


def test_undo_restores_the_target_of_a_rollback_and_refuses_a_stale_page(admin: TestClient, console: Service) -> None:
    console.promote("heart-disease", 17, "production", "ada")
    before = production(console)
    console.remove_alias("heart-disease", "production", "ada")
    page = admin.get(MODEL).text
    form = {"alias": "production", "seen": console.alias_history("heart-disease")[0].n}
    assert "Undo: point production to heart-disease@17 again" in text_of(page)
    assert f'name="seen" value="{form["seen"]}"><button type="submit">Undo' in page
    assert admin.post(f"{MODEL}/undo", data=form).status_code == 303
    assert production(console) == before == ("heart-disease@17", "heart-disease@16")

    console.promote("heart-disease", 12, "production", "ada")
    assert "has changed since you opened the page" in admin.post(f"{MODEL}/undo", data=form).text
    assert production(console)[0] == "heart-disease@12"


def test_too_few_further_rounds_are_refused_at_their_field(admin: TestClient, console: Service) -> None:
    rounds = console.run("heart-pilot", rounds=0).run.rounds
    page = admin.post("/runs/heart-pilot/resume", data={"rounds": 1}).text
    field = next(field for field in Tags(page).all("input") if field.get("name") == "rounds")
    assert (field["value"], field["min"], field["aria-invalid"]) == ("1", str(rounds + 1), "true")
    assert "name a larger total of rounds" in page
    assert admin.post("/runs/heart-pilot/resume", data={"rounds": field["min"]}).status_code == 303


def test_wrong_tags_are_refused_at_their_field_with_the_description_kept(admin: TestClient) -> None:
    page = admin.post("/runs/heart-pilot/describe", data={"description": "First try", "tags": "Baseline, Q1"}).text
    assert value_of(page, "tags") == "Baseline, Q1"
    assert ">First try</textarea>" in page
    assert page.count('<p class="note bad" role="alert">') == 1


def test_a_run_with_an_alias_offers_no_deletion(admin: TestClient, console: Service) -> None:
    assert "Delete this run" in admin.get("/runs/heart-pilot/recipe").text
    console.promote("heart-pilot", 1, "staging", "ada")
    page = admin.get("/runs/heart-pilot/recipe").text
    assert "Delete this run" not in page
    assert "these aliases point to it: staging" in page


def test_a_failure_stays_until_it_is_dismissed_however_busy_other_runs_are(
    admin: TestClient, federation: Federation
) -> None:
    admin.post("/alerts/dismiss")
    federation.add_run("doomed")
    federation.choose("doomed", *HOSPITALS)
    federation.fail_client("doomed", "va", Why.SITE_FAILED(error="task_error", why="KeyError"))
    federation.fail_attempt("doomed", Why.CLIENTS_LEFT(n=2, state="collecting", needed=3), retry=False)
    emit_many(federation)
    assert "Run failed at va" in text_of(admin.get("/").text)

    admin.post("/alerts/dismiss")
    emit_many(federation)
    assert "Run failed" not in text_of(admin.get("/").text)


def emit_many(federation: Federation) -> None:
    with federation.store.db.write() as transaction:
        for _ in range(EVENTS_READ):
            transaction.append_event("progress", "heart-disease")


def test_older_pages_of_events_lead_to_the_start_of_a_run(viewer: TestClient, federation: Federation) -> None:
    emit_many(federation)
    address = "/runs/heart-disease/events"
    pages: list[str] = []
    while address:
        pages.append(viewer.get(address).text)
        address = next((link["href"] for link in Tags(pages[-1]).all("a") if link.get("rel") == "next"), None)
    text = text_of("".join(pages))
    assert [text.count(f"Version {n} created") for n in range(1, 18)] == [1] * 17


def test_a_version_can_be_compared_with_another_finished_run(admin: TestClient, console: Service) -> None:
    pilot = console.run("heart-pilot", rounds=0).run
    choices = [option["value"] for option in Tags(admin.get("/runs/heart-disease/versions/17").text).all("option")]
    assert f"heart-pilot@{pilot.result_version}" in choices


def test_a_sites_own_page_approves_the_key_that_it_shows(admin: TestClient, federation: Federation) -> None:
    shown = value_of(admin.get("/clients/st-mary").text, "fingerprint")
    admin.post("/clients/st-mary/approve", data={"fingerprint": shown})
    assert federation.store.clients.state("st-mary") == "active"


def test_a_revoked_site_is_invited_to_replace_its_key(admin: TestClient) -> None:
    assert "--name old-clinic --new-key" in admin.post("/invitations", data={"name": "old-clinic"}).text
    assert "--name lyon\n" in admin.post("/invitations", data={"name": "lyon"}).text


def test_a_deleted_run_is_confirmed_and_its_old_addresses_say_so(admin: TestClient) -> None:
    answer = admin.post("/runs/heart-pilot/delete", follow_redirects=True)
    assert "The run was deleted" in answer.text
    assert "This run was deleted" in admin.get("/runs/heart-pilot/events").text
    assert admin.get("/runs/never-existed").status_code == 404

    comparison = admin.get("/runs/compare?id=heart-pilot&id=heart-disease")
    assert comparison.status_code == 200 and "1 run is left out" in comparison.text


@pytest.mark.parametrize(("n", "is_offered"), [(5, True), (12, False), (15, False)])
def test_delete_is_not_offered_for_a_file_that_an_alias_had_or_that_its_run_needs(admin, n: int, is_offered: bool):
    assert ("Delete file…" in admin.get(f"/runs/heart-disease/versions/{n}").text) is is_offered


def test_a_rule_for_an_unknown_model_is_refused_at_its_field(admin: TestClient) -> None:
    page = admin.post("/models/retention", data={"model": "haert", "days": "3", "every": "10"}).text
    assert value_of(page, "model") == "haert" and 'aria-invalid="true"' in page and "Set this rule" not in page


def test_two_users_cannot_differ_only_in_letter_case(federation: Federation) -> None:
    with pytest.raises(Conflict, match="'vera' already exists"):
        federation.people.add("Vera", "viewer", by="ada")


def test_a_search_for_a_run_finds_its_promotions(console: Service) -> None:
    console.promote("heart-pilot", 3, "candidate", "ada")
    entries, _ = console.audit(what="heart-pilot@3")
    assert [entry.action for entry in entries] == ["alias promoted"]


def test_runs_are_found_by_their_arguments(federation: Federation) -> None:
    federation.add_run("slow", args={"lr": 0.001})
    federation.add_run("fast", args={"lr": 0.5})
    for search in ("lr 0.001", "0.001"):
        assert [run.id for run in federation.service.run_page(RunQuery(search=search)).runs] == ["slow"]


def test_the_events_say_who_had_stopped_a_resumed_run(admin: TestClient, console: Service) -> None:
    console.stop_run("heart-disease", "rhea")
    console.resume_run("heart-disease", "ada")
    assert "Run stopped by rhea, and resumed later" in admin.get("/runs/heart-disease/events").text


def test_the_events_of_failed_further_rounds_name_their_round(admin: TestClient, federation: Federation) -> None:
    federation.service.resume_run("heart-pilot", "ada", 15)
    federation.choose("heart-pilot", *HOSPITALS)
    federation.drop("heart-pilot", "va")
    federation.fail_attempt("heart-pilot", Why.NO_EXAMPLES(), retry=False)

    events = text_of(admin.get("/runs/heart-pilot/events").text)
    assert "va dropped out of round 13" in events and "Round 13, attempt 2 failed" in events
    assert "Final evaluation committed" in events and "Run ended: its further rounds have failed" in events


@pytest.mark.parametrize(("text", "message"), [("0,01", "a decimal point and no commas"), ("a b", "one word")])
def test_a_wrong_argument_is_explained(admin: TestClient, text: str, message: str) -> None:
    assert message in admin.post("/runs/new", data={"name": "x", "task": "heart-disease", "args.lr": text}).text


def test_no_epochs_are_refused_at_their_field(admin: TestClient) -> None:
    page = admin.post("/runs/new", data={"name": "x", "task": "heart-disease", "args.epochs": "0"}).text
    assert 'data-wrong="args.epochs">args.epochs must be at least 1' in page


def test_no_site_is_shown_as_working_on_a_run_that_has_ended(admin: TestClient, console: Service) -> None:
    assert "Working" in text_of(admin.get("/clients/hungarian").text)
    console.stop_run("heart-disease", "ada")
    assert "Working" not in text_of(admin.get("/clients/hungarian").text)
