"""A result keeps the warnings that it was computed with, and is marked once a later change outdates it."""

import json
from pathlib import Path
from typing import Any

import pytest
from starlette.testclient import TestClient

from murmur.coordinator.core.waits import before_round
from murmur.protocol.study_results import Outdated, Result
from murmur.web.pages import study_results

from ..federation import DAY_S, Federation
from ..markup import text_of
from ..results import FIT, VALUES, result_file

pytestmark = pytest.mark.slow

SITES = ("cleveland", "hungarian", "va")
MAPPINGS = {"chol": "01", "ill": "02", "rare": "03", "unused": "04"}
COLUMNS: dict[str, Any] = {**VALUES["columns"], "unused": {"range": [0, 9]}}


class Study:
    """A study whose results use every column except `unused`."""

    def __init__(self, federation: Federation, folder: Path) -> None:
        self.federation = federation
        self.folder = folder
        self.publish()
        with federation.earlier(DAY_S):
            federation.service.release_study("heart", SITES, "ada")
        for site in SITES:
            self.report(site)

    def publish(self, **columns: Any) -> None:
        self.federation.now += 1
        self.federation.service.publish_study("heart", VALUES | {"columns": COLUMNS | columns}, "ada")

    def report(self, site: str, yellow: tuple[str, ...] = (), **mappings: str) -> None:
        table = {"sha256": self.federation.service.study("heart").sha256, "yellow": yellow}
        self.federation.poll(site, studies={"heart": table}, mappings={"heart": MAPPINGS | mappings})

    def start(self, run: str, **options: Any) -> None:
        strategy = {"name": "study.regression", "options": {"dictionary": json.dumps(VALUES), **options}}
        cohort = {"min": 3, "clients": SITES}
        self.federation.add_run(run, name="heart", task="heart", rounds=3, cohort=cohort, strategy=strategy)

    def advance(self, run: str, rounds: int) -> None:
        for _ in range(rounds):
            before_round(self.federation.store, self.federation.attempt(run), (), record=True)
            self.federation.choose(run, *SITES)
            self.federation.commit_round(run, result_file(FIT, self.folder / run))

    def ask(self, run: str, **options: Any) -> None:
        self.start(run, **options)
        self.advance(run, 4)

    def result(self, run: str) -> Result:
        service = self.federation.service
        ((_, result),) = study_results.results(service, "heart", service.runs_by_ids([run]))
        assert result
        return result


@pytest.fixture
def study(federation: Federation, tmp_path: Path) -> Study:
    return Study(federation, tmp_path)


def test_a_corrected_unit_marks_the_result_until_it_is_asked_again(study: Study, viewer: TestClient):
    study.report("va", yellow=("chol",))
    study.ask("first")
    study.report("va", chol="corrected")
    for page in ("/studies/heart", "/runs/first", "/studies/heart/report/report.html"):
        text = text_of(viewer.get(page).text)
        assert "outdated: sites have since changed the mapping of chol (va). Ask the question again." in text
        assert "had yet to check or confirm these columns: chol (va)" in text

    study.federation.now += 1
    study.ask("second")
    report = viewer.get("/studies/heart/report/report.html").text
    assert "outdated" not in report and "had yet to check" not in report
    assert study.result("first").outdated == Outdated(remapped={"chol": ["va"]})


def test_unrelated_changes_leave_a_result_as_it_is(study: Study):
    study.ask("first")
    before = study.result("first").to_dict()
    assert not before.keys() & {"outdated", "unrecorded", "to_check"}

    renamed = COLUMNS["chol"] | {"label": "Total cholesterol", "usual": [3, 8]}
    labelled = COLUMNS["ill"] | {"labels": {"yes": "sick", "no": "well"}}
    study.publish(chol=renamed, ill=labelled, unused={"unit": "kg"}, new={"range": [0, 1]})
    study.report("va", yellow=("chol",), unused="corrected")
    study.federation.poll("cleveland", studies={"heart": {}})  # its table can't be read
    assert study.result("first").to_dict() == before


@pytest.mark.parametrize(
    ("column", "change"),
    [("chol", {"unit": "mg/dL"}), ("chol", {"missing": ["9"]}), ("ill", {"labels": {"no": "sick"}})],
)
def test_a_new_definition_marks_the_result(study: Study, column: str, change: dict[str, Any]):
    study.ask("first")
    study.publish(**{column: COLUMNS[column] | change})
    study.report("va", **{column: "follows the dictionary"})
    result = study.result("first")
    assert result.outdated == Outdated(redefined=[column])
    assert f"has since changed the definition of {column}." in " ".join(result.notes)


def test_a_new_release_marks_the_result(study: Study):
    study.ask("first")
    study.federation.service.release_study("heart", SITES, "ada")
    study.ask("second", release=2)
    assert study.result("first").outdated == Outdated(release=2)
    assert study.result("second").outdated is None


@pytest.mark.parametrize(("rounds", "is_outdated"), [(2, False), (3, True)])
def test_a_change_during_a_run_marks_it_once_the_computation_has_begun(study: Study, rounds: int, is_outdated: bool):
    study.start("first")
    study.advance("first", rounds)
    study.report("va", chol="corrected")
    study.advance("first", 4 - rounds)
    assert bool(study.result("first").outdated) == is_outdated


def test_a_result_names_the_agents_that_report_no_mapping(study: Study):
    study.federation.poll("va", studies={"heart": {"sha256": "a" * 64, "yellow": ["chol"]}})
    study.ask("first")
    study.report("va")
    study.ask("second")
    first = study.result("first")
    assert (first.unrecorded, first.to_check, first.outdated) == (["va"], {"chol": ["va"]}, None)
    assert not study.result("second").unrecorded


def test_a_site_learns_that_a_result_is_outdated(study: Study, viewer: TestClient):
    study.ask("first")
    service = study.federation.service
    assert service.run_results("va", "first").outdated is None
    assert viewer.get("/studies/heart/report/report.zip").status_code == 200

    study.report("va", chol="corrected")
    assert service.run_results("cleveland", "first").outdated == Outdated(remapped={"chol": ["va"]})
    assert '<a href="/studies" aria-current="page">' in viewer.get("/runs/first").text


def test_an_enrolled_site_is_told_how_to_join_a_study(study: Study, admin: TestClient):
    page = admin.post("/invitations", data={"name": "switzerland", "task": "heart"}).text
    assert "murmur client map --study heart --table FILE" in text_of(page)
