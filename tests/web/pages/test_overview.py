"""The overview: the latest results of runs and studies, and what waits for whom."""

import re
from pathlib import Path
from typing import Any

import pytest
from starlette.testclient import TestClient

from murmur.coordinator.service.service import Service
from murmur.coordinator.store import tables
from murmur.protocol.availability import Availability
from murmur.protocol.run_length import remaining_s
from murmur.protocol.studies import StudyView
from murmur.web.pages.content import ENDED_READ, activity, overview, runs

from ..federation import Federation
from ..harness import ONLY_USERS
from ..markup import text_of
from ..results import FIT, VALUES, result_file

pytestmark = pytest.mark.slow


def add_result(federation: Federation, run: str, result: dict[str, Any], folder: Path) -> None:
    """Add a finished regression of the study."""
    federation.add_run(run, name="heart", task="heart", rounds=1, strategy={"name": "study.regression"})
    for _ in ("analysis", "final evaluation"):
        federation.choose(run, "va", "cleveland", "hungarian")
        federation.commit_round(run, result_file(result, folder / run))


@pytest.fixture
def study(federation: Federation, tmp_path: Path) -> StudyView:
    """Published, with one regression."""
    published = federation.service.publish_study("heart", VALUES, "ada")
    add_result(federation, "heart-fit", FIT, tmp_path)
    return published


def waiting_texts(console: Service) -> list[str]:
    return [entry.text for entry in overview(console, "").waiting]


def test_the_title_of_a_result_is_not_cut_off(viewer: TestClient, study: StudyView):
    assert '<h2><a href="/runs/heart-fit">' in viewer.get("/").text  # without the class "clamped"


def test_a_viewer_sees_the_estimates_of_a_study_and_the_metrics_of_a_model(
    viewer: TestClient, console: Service, study: StudyView
):
    page = viewer.get("/").text
    results = text_of(page.partition('data-part="overview_runs"')[2])
    assert "Odds ratio (95 % CI)" in results and "1.24 (1.10 to 1.38), p = 0.004" in results
    assert f"heart-pilot {console.run('heart-pilot').run.best['accuracy'].value:.3f}" in results
    assert 'class="forest"' in page and page.count("data-plot=") == 3
    assert "<b>Cholesterol" not in page


def test_an_analysis_is_no_model_on_the_overview(federation: Federation, console: Service, tmp_path: Path):
    before = overview(console, "")
    console.publish_study("heart", VALUES, "ada")
    add_result(federation, "heart-fit", FIT, tmp_path)

    after = overview(console, "")
    assert after.curves == before.curves
    assert not [event for event in activity(console, "").log if event.kind == "model" and event.run == "heart-fit"]


@pytest.mark.release
def test_later_trainings_do_not_push_out_the_last_answer_of_a_study(
    federation: Federation, console: Service, study: StudyView
):
    for n in range(ENDED_READ):
        federation.now += 3600
        federation.add_run(f"later-{n}", 1, rounds=1)
        federation.choose(f"later-{n}", "va", "cleveland", "hungarian")
        federation.commit_round(f"later-{n}")
    runs = [result.run.id for result in overview(console, "").results]
    assert runs == ["heart-fit"]


def test_a_result_that_cannot_be_read_keeps_its_question_on_the_overview(
    federation: Federation, viewer: TestClient, study: StudyView, tmp_path: Path
):
    add_result(federation, "heart-new", FIT | {"estimates": [{"new": 1}]}, tmp_path)
    assert '<h2><a href="/runs/heart-new"' in viewer.get("/").text


def test_the_overview_says_who_has_to_act(
    federation: Federation, console: Service, viewer: TestClient, study: StudyView
):
    console.pause_run("heart-disease", "ada")
    federation.poll("va", studies={"heart": {"sha256": "b" * 64, "red": [], "yellow": []}})

    new_clients, paused_run, unready_study = waiting_texts(console)
    assert new_clients.startswith("New sites wait for an admin")
    assert paused_run == "The run heart-disease waits for ada or an admin to resume it"
    assert unready_study == "The study heart waits for va"
    assert "va: has accepted an earlier dictionary" in text_of(viewer.get("/").text)


def test_a_run_that_waits_for_the_approval_of_a_site_names_it(federation: Federation, console: Service):
    federation.add_run("asking")
    console.report_availability("va", Availability(decisions={"asking": "waiting"}))
    federation.store.rounds.explain(federation.attempt("asking").key, "2 clients online, 3 needed")
    assert "The run asking waits for va" in waiting_texts(console)
    assert runs(console, "").waits["asking"].startswith("va")


def test_the_time_left_ignores_a_pause_between_two_rounds(federation: Federation, console: Service):
    federation.add_run("paused", 4, rounds=9)
    federation.now += 3600
    federation.play_round("paused")
    assert 0 < remaining_s(console.run("paused"), console.now()) < 200


def test_a_site_that_has_run_the_same_code_no_longer_differs_by_its_last_poll(federation: Federation, console: Service):
    federation.add_run("updated")
    facts = {"code": "new:T", "other_code": {"va": "old:T"}}
    federation.overwrite(tables.run, tables.run.c.id == "updated", task_code=facts)
    assert console.run("updated").run.other_code == {"va": "old:T"}
    federation.store.run_sites.add_code("updated", "va", 1, "new:T")
    assert console.run("updated").run.other_code == {}


@pytest.mark.release
def test_an_analysis_counts_with_its_usual_rounds_and_shows_no_limit(
    federation: Federation, console: Service, viewer: TestClient
):
    federation.add_run("fitting", 4, rounds=72, strategy={"name": "study.regression"})
    federation.add_run("training", 4, rounds=9)
    left_s = remaining_s(console.run("fitting"), console.now())
    assert left_s and left_s == pytest.approx(remaining_s(console.run("training"), console.now()), abs=5)
    for path in ("/", "/runs", "/runs/fitting", "/runs/compare"):
        assert not re.search(r"(of |/)72\b", text_of(viewer.get(path).text)), path


def test_a_tag_links_to_the_runs_with_this_tag(console: Service, viewer: TestClient):
    console.describe_run("heart-pilot", "", ("paper",), "ada")
    (address,) = re.findall(r'class="pill mute" href="([^"]+)">paper', viewer.get("/runs/heart-pilot").text)
    listed = viewer.get(address).text
    assert 'href="/runs/heart-pilot"' in listed and 'href="/runs/heart-disease"' not in listed


@ONLY_USERS
def test_the_overview_says_that_all_is_well_only_while_it_is(federation: Federation, viewer: TestClient):
    federation.add_client("va")
    federation.add_simulation("virtual", 2)
    assert "All is well 1 of 1 site online" in text_of(viewer.get("/").text)

    federation.add_client("st-mary", "pending")
    page = text_of(viewer.get("/").text)
    assert "1 thing needs attention" in page and "All is well" not in page
