"""A study's page: dictionary, sites without a value, statistics and results; text of others stays text."""

import re
from pathlib import Path
from typing import Any

import pytest
from starlette.testclient import TestClient

from murmur.coordinator.service.service import Service
from murmur.protocol.studies import StudyView
from murmur.studies import plan
from murmur.web.pages.rendering import environment
from murmur.web.pages.study_results import render_result

from ...studies import cohort
from ...studies.federation import Federation as Sites
from ..accessible import flaws
from ..federation import Federation
from ..markup import text_of
from ..results import CURVES, FIT, STATISTICS, TREES, VALUES, result_file

pytestmark = pytest.mark.slow


@pytest.fixture
def study(federation: Federation, tmp_path: Path) -> StudyView:
    """Published, with four results and three sites: one is ready, one doesn't fit, one has an earlier dictionary."""
    published = federation.service.publish_study("heart", VALUES, "ada")
    reports = {"va": (published.sha256, []), "cleveland": (published.sha256, ["chol"]), "hungarian": ("b" * 64, [])}
    for name, (sha256, red) in reports.items():
        federation.poll(name, studies={"heart": {"sha256": sha256, "red": red, "yellow": ["ill"]}})
    for n, result in enumerate((STATISTICS, FIT, TREES, CURVES)):
        add_result(federation, f"heart-{n}", result, tmp_path)
    return published


def add_result(federation: Federation, run: str, result: dict[str, Any], folder: Path) -> None:
    """Add a finished analysis of the study."""
    sites, strategy = ("va", "cleveland", "hungarian"), {"name": f"study.{result['kind']}"}
    federation.add_run(
        run, name="heart", task="heart", rounds=1, cohort={"min": 3, "clients": sites}, strategy=strategy
    )
    for _ in ("analysis", "final evaluation"):
        federation.choose(run, *sites)
        federation.commit_round(run, result_file(result, folder / run))


def test_the_page_shows_sites_statistics_and_results(viewer: TestClient, study: StudyView):
    assert "heart 1 3" in text_of(viewer.get("/studies").text)
    page = viewer.get("/studies/heart").text
    said = text_of(page)
    for text in (
        "1.24 (1.10 to 1.38), p = 0.004",
        "Event: ill = sick, 380 events.",
        "The mappings of va, cleveland, hungarian were not recorded with this result",
        "area under the ROC curve is 0.798",
        "va ready",
        "cleveland doesn&#39;t fit: chol",
        "hungarian has accepted an earlier dictionary",
        "Mean 6.38, SD 1.51 Quartiles 5.4, 6.2, 7.2 Missing 10%",
        "no suppressed, sick 49%",
        "All statistics of rare are suppressed, because too few people or sites have a value.",
    ):
        assert text in said, text
    assert "had yet to check" not in said  # ill is yellow today, which says nothing about these results
    assert "1 – 7.33: suppressed; 7.33 – 13.7: 400" in page and "&lt; 5: -0.25; ≥ 5: +0.50" in page
    assert re.findall(r'class="forest".*? width="(\d+)"', page) == ["320", "791"]  # the first is for phones
    assert "<b>Cholesterol" not in page and not flaws(page, "en")


def test_a_run_shows_its_answer_and_has_downloads(viewer: TestClient, study: StudyView):
    page = viewer.get("/runs/heart-1").text
    assert "1.24 (1.10 to 1.38), p = 0.004" in page and "No metrics" not in page and not flaws(page, "en")
    assert 'href="/runs/heart-1/sites"' in viewer.get("/runs/heart-1?details=1").text
    assert "Participation by round" in viewer.get("/runs/heart-1/sites").text
    links = re.findall(r'href="(/runs/heart-1/result/[^"]+)"', page)
    files = {link.rpartition("/")[2]: viewer.get(link) for link in links}
    assert all(file.headers["content-disposition"].startswith("attachment") for file in files.values())
    assert "chol,mmol/L,0.2,0.05" in files["values.csv"].text and "<svg" in files["forest.svg"].text
    assert "<h1>Statistical report of the study “heart”</h1>" in files["report.html"].text
    assert viewer.get("/runs/heart-1/result/other.csv").status_code == 404


@pytest.mark.release
def test_tables_curves_and_site_effects_are_shown(tmp_path: Path):
    sites = Sites(tmp_path, cohort.DICTIONARY, cohort.tables())
    macros: Any = environment().get_template("study_parts.html").module
    for analysis, text, file in (
        (plan.statistics(sites.study, by="treated", where="age > 40", columns=["age"]), "Median (IQR)", "flow.svg"),
        (plan.survival(sites.study, "Surv(time, ill) ~ treated", where="visit == 1"), "Number at risk", "values.csv"),
        (plan.regression(sites.study, "ill ~ treated + age", site_effects=True), "its own baseline", "forest.svg"),
    ):
        html = macros.answer(render_result(sites.run(analysis)), "/")
        assert text in html and f'href="/{file}"' in html


def test_the_report_has_the_results_of_the_current_release(viewer: TestClient, study: StudyView, console: Service):
    assert viewer.get("/studies/heart/report/questions.toml").text.count("[[question]]") == 4
    console.release_study("heart", ("a", "b", "c"), "ada")
    assert viewer.get("/studies/heart/report/report.zip").status_code == 404


def test_there_is_a_page_without_studies_and_none_for_an_unknown_one(viewer: TestClient, stranger: TestClient):
    assert "No study is published." in viewer.get("/studies").text
    assert viewer.get("/studies/none").status_code == 404
    assert stranger.get("/studies").status_code == 303


def test_a_result_of_another_release_does_not_break_the_page(
    viewer: TestClient, study: StudyView, tmp_path: Path, federation: Federation
):
    add_result(federation, "heart-new", FIT | {"estimates": [{"new": 1}]}, tmp_path)
    answer: Any = viewer.get("/studies/heart")
    assert answer.status_code == 200


def test_results_keep_their_units_and_late_sites_are_named(viewer: TestClient, study: StudyView, console: Service):
    values = VALUES | {"columns": {"chol": {"unit": "mg/dL"}}}
    console.release_study("heart", ("cleveland", "hungarian", "switzerland"), "ada")
    console.publish_study("heart", values, "ada")
    said = text_of(viewer.get("/studies/heart").text)
    assert "mmol/L Mean 6.38" in said and re.search(r"Not in the release: [^.]*va", said)
