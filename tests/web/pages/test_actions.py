"""An action applies to what its page has shown, and a refused value is answered at its field."""

from starlette.testclient import TestClient

from murmur.coordinator.service.service import Service
from murmur.protocol.reasons import Why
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
