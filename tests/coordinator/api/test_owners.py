"""Several groups on one coordinator: only the owner of a study or run, or an admin, changes it."""

import operator
import os

import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient
from sqlalchemy import NullPool, create_engine, text, update

from murmur.client import Client
from murmur.client.run_stops import stop_unless_over
from murmur.coordinator.api.http import Parts
from murmur.coordinator.store import Store, tables
from murmur.coordinator.store.run_steps import end_run
from murmur.coordinator.store.sql.migrate import migrate
from murmur.protocol.errors import Conflict, NotAllowed
from murmur.protocol.messages import Poll
from murmur.protocol.questions import FitQuestion
from murmur.protocol.recipe import parse_recipe
from murmur.protocol.views.roles import Account, Role
from murmur.study.browser import BrowserStudies
from murmur.web.study_work import Proposal

from ... import postgres
from ...waiting import at_once
from ..harness import World
from ..http_agents import BASE, INFO, PLAIN, enrolled, page, token

pytestmark = pytest.mark.slow

HEART = {"name": "heart", "columns": {"age": {"unit": "years", "range": [18, 110]}, "sex": {"categories": ["f", "m"]}}}
CHANGED = HEART | {"columns": {"age": {}}}
SITES = ["a", "b", "c"]
ROLES: dict[str, Role] = {"ada": "admin", "rhea": "researcher", "otto": "researcher"}


@pytest.fixture
def parts(app: FastAPI) -> Parts:
    """A coordinator with rhea's study heart and her run `hers`. Otto is a researcher of another group."""
    parts: Parts = app.state.parts
    for name, role in ROLES.items():
        parts.people.add(name, role, None)
    api(app, "rhea").publish_study("heart", HEART)

    (version,) = parts.store.runs.versions("run")
    owner = account(parts, "rhea").id
    parts.store.runs.start(
        "hers", parse_recipe(PLAIN), sha256=version.sha256, size=version.bytes, by="rhea", owner=owner
    )
    return parts


def account(parts: Parts, name: str) -> Account:
    holder = parts.people.holder("link", parts.people.link(name))
    assert holder
    return holder


def api(app: FastAPI, name: str) -> Client:
    client = Client.__new__(Client)
    client._http = TestClient(app, base_url=BASE, headers=token(app, name))
    return client


def test_only_the_owner_or_an_admin_replaces_a_dictionary_or_makes_a_release(app: FastAPI, parts: Parts):
    otto = api(app, "otto")
    with pytest.raises(NotAllowed, match="the study heart belongs to rhea"):
        otto.publish_study("heart", CHANGED)
    with pytest.raises(NotAllowed, match="the study heart belongs to rhea"):
        otto.release_study("heart", SITES)
    unchanged = otto.publish_study("heart", HEART)  # a shared script may publish it again
    assert (unchanged.values, unchanged.by, unchanged.releases) == (HEART, "rhea", ())

    assert api(app, "ada").publish_study("heart", CHANGED).by == "ada"
    assert otto.study_owner("heart") == "rhea"
    assert api(app, "rhea").publish_study("heart", HEART).values == HEART
    assert len(api(app, "rhea").release_study("heart", SITES).releases) == 1


def test_a_study_has_no_field_that_earlier_programs_reject(app: FastAPI, parts: Parts):
    document = api(app, "otto")._http.get("/v1/admin/studies/heart").json()
    assert document.keys() == {"name", "sha256", "values", "by", "published_at", "releases"}


def test_a_new_account_with_the_owners_name_owns_nothing(app: FastAPI, parts: Parts):
    parts.people.remove("rhea")
    parts.people.add("rhea", "researcher", None)
    with pytest.raises(NotAllowed, match="an earlier account named rhea"):
        api(app, "rhea").publish_study("heart", CHANGED)


def test_others_ask_questions_once_the_owner_has_made_a_release(app: FastAPI, parts: Parts):
    table = {"heart": {"sha256": parts.service.study("heart").sha256}}
    for site in SITES:
        enrolled(TestClient(app, base_url=BASE), parts, site)
        parts.conversation.poll(site, Poll.model_validate({"info": INFO | {"tasks": ["heart"], "studies": table}}))
    work = BrowserStudies(parts.service, parts.blobs, operator.call)
    otto = account(parts, "otto")
    question = FitQuestion(formula="age ~ sex")

    with pytest.raises(NotAllowed, match=r"first question freezes .* belongs to rhea.* murmur study release heart"):
        work.ask("heart", question, "", otto)
    with pytest.raises(NotAllowed, match="belongs to rhea"):
        work.publish(CHANGED, otto)

    api(app, "rhea").study("heart").release()
    assert work._study_runs("heart", otto)._release_for_run({"age"}).sites == tuple(SITES)


@pytest.mark.parametrize("cohort", [{"clients": SITES}, {"clients": [*SITES, "d"]}, {}], ids=["fewer", "any 3", "any"])
def test_no_recipe_gets_around_a_release(app: FastAPI, parts: Parts, cohort: dict):
    """Sites would refuse each later sum over all four, because it could be subtracted from this one."""
    recipe = parse_recipe({"name": "x", "task": "heart", "cohort": cohort, "strategy": {"name": "study.statistics"}})
    with pytest.raises(Conflict, match="no release yet"):
        api(app, "otto").start_run(recipe)
    api(app, "rhea").release_study("heart", [*SITES, "d"])
    with pytest.raises(Conflict, match="current release: a, b, c, d"):
        api(app, "otto").start_run(recipe)


def test_a_release_that_the_sites_refused_blocks_no_other(app: FastAPI, parts: Parts):
    """After a restore, only the sites remember the study's first release."""
    rhea = api(app, "rhea")
    rhea.release_study("heart", SITES)
    (version,) = parts.store.runs.versions("run")
    analysis = {"task": "heart", "cohort": {"clients": SITES}, "strategy": {"name": "study.statistics"}}
    recipe = parse_recipe({"name": "x"} | analysis)
    parts.store.runs.start("asked", recipe, sha256=version.sha256, size=version.bytes, by="rhea")
    with pytest.raises(Conflict, match="would reveal the sums of d"):
        rhea.release_study("heart", [*SITES, "d"])

    with parts.store.db.write() as transaction:
        end_run(transaction, "asked", "failed", by="coordinator")
    assert rhea.release_study("heart", [*SITES, "d"]).releases[-1].sites == (*SITES, "d")
    with pytest.raises(Conflict, match="current release: a, b, c, d"):
        parts.service.resume_run("asked", "rhea")


def test_pages_offer_changes_of_a_study_only_to_its_owner_and_admins(app: FastAPI, parts: Parts):
    for name in ROLES:
        html = page(app, name).get("/studies/heart").text
        assert "Owner: rhea" in html
        assert ("Edit the dictionary" in html) == ("New release…" in html) == (name != "otto")

    otto = page(app, "otto")
    assert "rhea or an admin has to make a release first" in otto.get("/studies/heart").text
    proposal = Proposal(values={}, columns={"age": {}}, events={}).model_dump_json()
    for response in (
        otto.get("/studies/heart/dictionary"),
        otto.post("/studies/heart/releases", data={"sites": SITES}),
        otto.post("/studies", data={"proposal": proposal, "name": "heart", "replaces": "heart", "0.use": "on"}),
    ):
        assert response.status_code == 403 and "heart belongs to rhea" in response.text
        assert "change your role" not in response.text and "This replaces" not in response.text
    assert parts.service.study("heart").values == HEART


@pytest.mark.parametrize("action", ["stop", "pause", "resume", "prune", "delete", "versions/0/delete"])
def test_another_researcher_changes_nothing_of_a_run(app: FastAPI, parts: Parts, action: str):
    http = api(app, "otto")._http
    path = f"/v1/admin/runs/hers/{action}"
    by_api = http.delete(path.removesuffix("/delete")) if action.endswith("delete") else http.post(path, json={})
    by_page = page(app, "otto").post(f"/runs/hers/{action}", data={"a": "b"})
    for response in (by_api, by_page):
        assert response.status_code == 403 and "the run hers belongs to rhea" in response.text


def test_a_command_accepts_that_a_run_is_over_but_not_that_it_may_not_stop_it(app: FastAPI, parts: Parts):
    with pytest.raises(NotAllowed):
        stop_unless_over(api(app, "otto"), "hers")

    rhea = api(app, "rhea")
    assert stop_unless_over(rhea, "hers")
    assert rhea.run("hers").run.state == "stopped"
    assert not stop_unless_over(rhea, "hers")


def test_the_owner_deletes_her_run_and_its_files(app: FastAPI, parts: Parts):
    rhea = api(app, "rhea")
    rhea.stop_run("hers")
    for path, button in (("/runs/hers/recipe", "Delete this run"), ("/runs/hers/versions/0", "Delete file…")):
        assert [name for name in ROLES if button in page(app, name).get(path).text] == ["ada", "rhea"]
    assert "Promote version" not in page(app, "rhea").get("/runs/hers/versions/0").text

    rhea.prune_run("hers")
    rhea.delete_version("hers", 0)
    rhea.delete_run("hers")
    assert [run.id for run in rhea.runs()] == ["run"]


def test_a_run_from_before_the_upgrade_is_stopped_by_its_owner_and_deleted_by_an_admin(app: FastAPI, parts: Parts):
    with parts.store.db.write() as transaction:
        transaction.execute(update(tables.run).values(admins_delete=True))
    api(app, "rhea").stop_run("hers")
    assert "Delete this run" not in page(app, "rhea").get("/runs/hers/recipe").text
    with pytest.raises(NotAllowed, match="only an admin may delete it"):
        api(app, "rhea").delete_run("hers")
    api(app, "ada").delete_run("hers")


def test_one_of_two_who_publish_a_name_together_gets_it(world: World):
    names = iter(("rhea", "otto"))

    def publish() -> None:
        name = next(names)
        world.store.studies.publish(
            "heart", name * 16, {}, by=name, account=Account(id=name, name=name, role="researcher")
        )

    at_once(2, publish)
    owner = world.store.studies.owner("heart")
    assert owner and owner.name == world.store.studies.get("heart").by


def test_existing_studies_and_runs_keep_their_rights(database: str, request: pytest.FixtureRequest):
    if database.startswith("sqlite"):
        return upgrade_and_check(database)
    with postgres.database(request.getfixturevalue("postgres_server"), f"earlier{os.getpid()}") as empty_database:
        upgrade_and_check(empty_database)


def upgrade_and_check(url: str) -> None:
    engine = create_engine(url, poolclass=NullPool)
    migrate(engine, to="0025")
    with engine.begin() as connection:
        connection.execute(text("INSERT INTO study VALUES ('0', 'heart', '{}', 'rhea', 1)"))
        columns = "id, name, state, reason, recipe, created_at, created_by, owner"
        connection.execute(
            text(f"INSERT INTO run ({columns}) VALUES ('old', 't', 'stopped', '', '{{}}', 1, 'rhea', 'r')")
        )

    store = Store(url, clock=lambda: 2.0)
    otto = Account(id="o", name="otto", role="researcher")
    store.studies.publish("heart", "1", CHANGED, by="otto", account=otto)
    store.studies.release("heart", SITES, by="otto", account=otto)
    assert store.studies.get("heart").values == CHANGED and store.studies.owner("heart") is None

    store.runs.start("new", parse_recipe(PLAIN), sha256="0" * 64, size=1, by="otto", owner="o")
    assert store.deletion.only_admins_delete("old") and not store.deletion.only_admins_delete("new")
    store.close()
