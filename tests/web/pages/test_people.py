"""What the pages say about organizations and who contributed, and the forms for it."""

import base64
import html
import io
import re
import zipfile

import pytest

from murmur.coordinator.service.client_models import run_request
from murmur.protocol.availability import Availability, Wait
from murmur.protocol.errors import NotFound
from murmur.protocol.views.run_lists import RunQuery

from ..federation import HOSPITALS, metrics, model_file
from ..harness import ONLY_USERS
from ..markup import Tags, text_of

pytestmark = pytest.mark.slow


def words(response):
    return " ".join(html.unescape(re.sub(r"<[^>]+>", " ", response.text)).split())


@pytest.mark.parametrize(("task", "flag"), [("heart", "--task heart"), ("cardio", "--study cardio")])
def test_an_invitation_is_a_message_with_a_command_for_the_task_or_study(admin, console, federation, task, flag):
    console.publish_study("cardio", {"name": "cardio", "columns": {}}, "ada")
    form = {"name": "lyon", "task": task, "display_name": "<b>CHU</b> Lyon", "contact": "Dr. Roux"}
    assert f"--name lyon {flag} Tell us" in words(admin.post("/invitations", data=form))
    federation.add_client("lyon")
    assert "<b>CHU</b> Lyon Online lyon Dr. Roux" in words(admin.get("/clients/lyon"))


def test_an_invitation_comes_with_a_compose_folder(admin, console):
    console.publish_study("cardio", {"name": "cardio", "columns": {}}, "ada")
    page = admin.post("/invitations", data={"name": "lyon", "task": "cardio"})
    (link,) = (a for a in Tags(page.text).all("a") if a.get("download") == "lyon.zip")
    folder = zipfile.ZipFile(io.BytesIO(base64.b64decode(link["href"].partition(",")[2], validate=True)))
    assert {"lyon/compose.yaml", "lyon/site/", "lyon/tasks/", "lyon/models/"} < {*folder.namelist()}
    lines = folder.read("lyon/.env").decode().splitlines()
    settings = dict(line.split("=", 1) for line in lines if line.startswith("MURMUR"))
    assert settings["MURMUR_CLIENT_STUDY"] == "cardio" and f"'{settings['MURMUR_CLIENT_JOIN']}'" in words(page)


def test_a_site_learns_who_asks_why_and_with_whom(admin, console, federation):
    federation.add_run("second", description="For the 2027 guideline", tags=["paper"], by="rhea")
    admin.post("/clients/va/describe", data={"display_name": "VA Long Beach"})
    request = run_request(console, "cleveland", "second")
    assert (request.requested_by, request.description, request.tags) == ("rhea", "For the 2027 guideline", ("paper",))
    assert request.sites == ("hungarian", "switzerland", "VA Long Beach (va)")
    federation.add_client("bank", tasks=["fraud"])
    with pytest.raises(NotFound):
        run_request(console, "bank", "second")


def test_description_and_tags_change_without_changing_the_recipe(admin, console):
    recipe = console.lineage("heart-pilot", 1).recipe
    admin.post("/runs/heart-pilot/describe", data={"description": "A <i>first</i> try", "tags": "paper, v2"})
    assert "A <i>first</i> try paper v2" in words(admin.get("/runs/heart-pilot"))
    assert [run.id for run in console.run_page(RunQuery(search="paper")).runs] == ["heart-pilot"]
    assert console.lineage("heart-pilot", 1).recipe == recipe
    assert admin.post("/runs/heart-pilot/describe", data={"tags": "Größe"}).status_code == 422


def test_a_site_that_was_no_longer_asked_has_missed_those_rounds(admin, federation):
    federation.add_run("seven", 2, rounds=7)
    federation.play_round("seven", lost=["va"])
    for _ in range(4):
        federation.choose("seven", *HOSPITALS[:3])
        federation.commit_round("seven")
    page = words(admin.get("/runs/seven"))
    assert "Not in all of rounds 1 to 7: va (2 of 7)" in page and "× Measured without va" in page
    assert admin.get("/runs/seven/model").content == model_file("seven", 7)


def test_the_best_version_is_not_one_that_fewer_sites_measured(admin, federation, console):
    for run, sites, rounds in (("four", HOSPITALS, 2), ("three", HOSPITALS[:3], 5)):
        federation.now += 100
        federation.add_run(run, name="m", rounds=rounds)
        for _ in range(rounds + 1):
            federation.choose(run, *sites)
            federation.commit_round(run)
    federation.now += 100
    federation.add_run("untrained", name="m")
    console.stop_run("untrained", "ada")
    (model,), _ = console.models("m")
    assert model.newest.id == "three" and model.newest.best["accuracy"].value > model.best.value
    assert (model.best.run, model.best.sites, model.best.examples) == ("four", HOSPITALS, 920)
    assert model.best.value == pytest.approx(metrics(model.best.n, 1)["accuracy"][0])
    assert "Not compared: 1 run, measured at other sites" in text_of(admin.get("/models/named/m").text)
    assert "Not compared" not in admin.get("/models/named/heart-disease").text
    assert "measured by 4 sites" in text_of(admin.get("/models").text)


def test_the_versions_table_says_who_measured_each_metric(admin, federation):
    federation.add_run("fewer", rounds=2)
    for sites in (HOSPITALS, HOSPITALS[:3]):
        federation.choose("fewer", *sites)
        federation.commit_round("fewer")
    above, *_, last, first, _ = words(admin.get("/models?run=fewer")).split(" Version ")
    assert "Accuracy was measured on 3 sites, 720 examples, unless a row says otherwise" in above
    assert "4 sites, 920 examples" in first and "sites" not in last


@pytest.mark.parametrize("path", ["/clients", "/runs/new"])
def test_a_stopped_site_is_not_shown_as_online(admin, federation, path):
    federation.store.sites.report("cleveland", Availability(site=Wait(code="stopped")))
    assert re.search("cleveland [^A-Z]*Not available [^A-Z]*stopped by its staff", words(admin.get(path)))
    assert "Not available cleveland: stopped by its staff" in words(admin.get("/"))


def test_a_task_file_that_differs_is_named(admin, federation):
    for name in HOSPITALS:
        federation.poll(name, tasks=["t"], code={"t": ("b" if name == "va" else "a") * 64 + ":Task"})
    assert words(admin.get("/clients")).count("task differs: t") == 1
    assert "bbbbbbbbbbbb task differs: t" in words(admin.get("/clients/va"))


def test_a_clients_page_has_its_errors_and_its_studies_in_words(admin, console, federation):
    study = console.publish_study("cardio", {"name": "cardio", "columns": {}}, "ada")
    federation.poll("va", tasks=["cardio"], studies={"cardio": {"sha256": study.sha256, "red": ["age"]}})
    page = words(admin.get("/clients/va"))
    assert "Study cardio doesn't fit: age" in page and "heart-disease round 18 Dropped out no progress" in page


def test_dismissing_hides_past_alerts_but_not_offline_sites(admin):
    assert "data-past" in admin.get("/").text
    admin.post("/alerts/dismiss")
    assert "data-past" not in admin.get("/").text and "Offline: va" in words(admin.get("/"))


def test_sites_are_chosen_with_checkboxes(admin, console):
    form = {"name": "m", "task": "heart-disease", "cohort.clients": list(HOSPITALS[1:]), "action": "start"}
    run = admin.post("/runs/new", data=form).headers["location"].removeprefix("/runs/")
    assert console.run(run).run.recipe.cohort.clients == HOSPITALS[1:]
    assert admin.get(f"/runs/new?source={run}").text.count(" checked>") == 3


@ONLY_USERS
def test_an_empty_coordinator_has_a_checklist(admin):
    assert "Getting started Invite three or more" in words(admin.get("/"))
