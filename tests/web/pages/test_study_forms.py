"""The forms of a study, with the functions of `murmur study` behind them."""

import operator
import re
from collections.abc import Iterator
from contextlib import nullcontext
from html.parser import HTMLParser
from pathlib import Path
from typing import Any

import pytest
from starlette.testclient import TestClient

from murmur.coordinator.core import aggregation_worker, algorithms
from murmur.coordinator.service.service import Service
from murmur.studies import plan
from murmur.study import Plan
from murmur.study.browser import BrowserStudies
from murmur.tables.dictionaries import import_dictionary
from murmur.tables.study import make_study, read_study
from murmur.web.text.form_errors import STUDY_LABELS, with_study_labels

from ..accessible import flaws
from ..federation import Federation
from ..harness import _built
from ..markup import text_of

pytestmark = pytest.mark.slow

REDCAP = Path(__file__).parents[3] / "examples" / "study" / "redcap_dictionary.csv"
TRIAL = b"""
name = "trial"
outcome = "state"
[columns]
state = { categories = ["a", "b"] }
smoker = { categories = [0, 1, 9], labels = { 9 = "Unknown" } }
"age <years>" = { range = [0.123456789, 110], usual = [40, 80] }
days = { type = "whole", range = [0, 365] }
"""


class Fields(HTMLParser):
    """What a browser sends of the form that a page's `main` has."""

    def __init__(self, page: str) -> None:
        super().__init__()
        self.values, self._select = dict[str, str](), ""
        self.feed(page[page.index("<main") : page.index("</main>")])

    def handle_starttag(self, tag: str, attrs: list[tuple[str, Any]]) -> None:
        own = dict(attrs)
        if tag == "input" and (own.get("type") != "checkbox" or "checked" in own):
            self.values[own["name"]] = own.get("value", "on")
        elif tag == "select":
            self._select = own["name"]
        elif tag == "option" and ("selected" in own or self._select not in self.values):
            self.values[self._select] = own["value"]


@pytest.fixture(autouse=True)
def _work(federation: Federation, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Everything runs in this process, where a request's thread can't set an alarm."""
    monkeypatch.setattr(algorithms, "_time_limit", lambda *_: nullcontext())
    pages = _built(False)[1].studies
    pages.work = BrowserStudies(federation.service, federation.blobs, operator.call)
    federation.service.begin_algorithm = aggregation_worker._begin
    yield
    pages.work = None


def upload(browser: TestClient, name: str, content: bytes) -> dict[str, str]:
    page = browser.post("/studies", files={"file": (name, content)}).text
    assert not flaws(page, "en")
    return Fields(page).values


@pytest.fixture
def trial(admin: TestClient, federation: Federation) -> dict[str, Any]:
    """Published, with a release of three sites."""
    assert admin.post("/studies", data=upload(admin, "t.toml", TRIAL) | {"0.event": "a"}).status_code == 303
    study = federation.service.study("trial")
    assert "0 sites are ready, 3 are needed" in admin.post("/studies/trial/releases").text
    for site in ("va", "cleveland", "hungarian"):
        federation.poll(site, tasks=["trial"], studies={"trial": {"sha256": study.sha256}})
    assert admin.post("/studies/trial/releases").status_code == 303
    return study.values


def test_an_uploaded_dictionary_equals_the_commands(admin: TestClient, console: Service):
    fields = upload(admin, "../redcap.csv", REDCAP.read_bytes())
    assert not console.studies()
    assert admin.post("/studies", data=fields | {"name": "heart", "outcome": "ill"}).status_code == 303
    study = console.study("heart")
    assert (study.sha256, study.by) == (
        make_study("heart", import_dictionary(REDCAP).columns, "ill", "patient").sha256,
        "ada",
    )


def test_changes_apply_and_what_the_form_does_not_show_stays(admin: TestClient, console: Service):
    fields = upload(admin, "t.toml", TRIAL) | {"0.event": "b", "1.missing": "9", "2.unit": "years"}
    del fields["3.use"]
    admin.post("/studies", data=fields)
    assert console.study("trial").values["columns"] == {
        "state": {"type": "category", "categories": ["a", "b"], "event": "b"},
        "smoker": {"type": "category", "categories": ["0", "1"], "missing": ["9"]},
        "age <years>": {"unit": "years", "range": [0.123456789, 110], "usual": [40, 80]},
    }
    before = console.study("trial").sha256
    assert admin.post("/studies", data=Fields(admin.get("/studies/trial/dictionary").text).values).status_code == 303
    assert console.study("trial").sha256 == before


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"0.event": ""}, "Choose which category of state is the event."),
        ({"3.low": ""}, "Enter both ends of the range of days"),
        ({"3.low": "400"}, "put the smaller number first"),
        ({"name": "My trial"}, "lowercase letters"),
    ],
)
def test_a_mistake_keeps_the_input(admin: TestClient, console: Service, changes: dict[str, str], message: str):
    fields = upload(admin, "t.toml", TRIAL) | {"0.event": "a", "2.label": "Age"} | changes
    refused = admin.post("/studies", data=fields)
    assert refused.status_code == 422 and message in text_of(refused.text)
    assert Fields(refused.text).values == fields and not console.studies()


def test_a_file_that_is_no_dictionary_is_refused_by_its_own_name(admin: TestClient):
    refused = admin.post("/studies", files={"file": ("mine.toml", b"name = ")})
    assert refused.status_code == 422 and "mine.toml" in refused.text and "/mine.toml" not in refused.text


def test_another_study_is_replaced_only_after_a_warning(
    admin: TestClient, federation: Federation, console: Service, trial: dict[str, Any]
):
    federation.now += 1
    warned = admin.post("/studies", data=upload(admin, "r.csv", REDCAP.read_bytes()) | {"name": "trial"})
    assert "This name is taken" in warned.text and console.study("trial").values == trial
    admin.post("/studies", data=Fields(warned.text).values)
    assert "chol" in console.study("trial").values["columns"]


@pytest.mark.matrix(at_most=3)
@pytest.mark.parametrize(
    ("fields", "planner", "arguments"),
    [
        ({"ask": "stats"}, "statistics", {}),
        ({"ask": "stats", "by": "state", "tests": "on"}, "statistics", {"by": "state", "tests": True}),
        ({"ask": "stats", "by": "state", "where": "days > 3"}, "statistics", {"by": "state", "where": "days > 3"}),
        (
            {"outcome": "state", "columns": ["age <years>", "smoker"], "site_effects": "on"},
            "regression",
            {"formula": "state ~ `age <years>` + smoker", "site_effects": True},
        ),
        (
            {"formula": "days ~ state", "errors": "robust"},
            "regression",
            {"formula": "days ~ state", "errors": "robust"},
        ),
        ({"ask": "survival", "outcome": "state", "time": "days"}, "survival", {"formula": "Surv(days, state) ~ 1"}),
        (
            {"ask": "fit_risk_model", "kind": "trees", "outcome": "state", "columns": ["age <years>"]},
            "risk_model",
            {"kind": "trees", "formula": "state ~ `age <years>`"},
        ),
    ],
)
def test_a_question_starts_the_analysis_of_the_command(
    admin: TestClient, console: Service, trial: dict[str, Any], fields: dict[str, Any], planner: str, arguments: Any
):
    started = admin.post("/studies/trial/questions", data=fields | {"purpose": "Main comparison"})
    assert started.status_code == 303, re.findall(r"note bad.*", started.text)
    run = console.run(started.headers["location"].removeprefix("/runs/")).run
    expected = Plan.of(getattr(plan, planner)(read_study(trial, "trial"), **arguments))
    assert run.recipe.strategy.options | {"release": 1} == expected.options
    assert (run.created_by, run.description, len(run.recipe.cohort.clients)) == ("ada", "Main comparison", 3)
    for path in (f"/runs/{run.id}", f"/studies/trial?ask={fields.get('ask', 'fit')}"):
        page = admin.get(path).text
        assert "<years>" not in page and not flaws(page, "en")


def test_site_effects_are_off_as_in_commands(admin: TestClient, trial: dict[str, Any]):
    assert "site_effects" not in Fields(admin.get("/studies/trial").text).values


def test_the_survival_form_proposes_only_what_the_dictionary_names(
    admin: TestClient, federation: Federation, trial: dict[str, Any]
):
    def proposed(**roles: str) -> tuple[str, str]:
        federation.now += 1
        federation.service.publish_study("trial", trial | roles, "ada")
        fields = Fields(admin.get("/studies/trial?ask=survival").text).values
        return fields["outcome"], fields["time"]

    assert proposed(outcome="") == ("", "")
    assert proposed(outcome="days") == ("", "")
    assert proposed() == ("state", "")
    assert proposed(outcome="", event="state", time="days") == ("state", "days")


@pytest.mark.parametrize(
    ("fields", "missing", "message"),
    [
        ({"ask": "survival", "outcome": "state"}, {"time": "days"}, "Choose the outcome and the follow-up time."),
        ({"ask": "fit", "columns": "days"}, {"outcome": "state"}, "Choose the outcome."),
    ],
)
def test_a_question_with_an_empty_choice_is_refused_until_it_is_made(
    admin: TestClient, trial: dict[str, Any], fields: dict[str, str], missing: dict[str, str], message: str
):
    assert message in admin.post("/studies/trial/questions", data=fields).text
    assert admin.post("/studies/trial/questions", data=fields | missing).status_code == 303


def test_a_refused_question_keeps_its_input(admin: TestClient, trial: dict[str, Any]):
    refused = admin.post("/studies/trial/questions", data={"formula": "state ~ weight", "site_effects": "on"})
    assert refused.status_code == 422 and "state ~ weight</textarea>" in refused.text
    assert Fields(refused.text).values["site_effects"] == "on"
    both = admin.post("/studies/trial/questions", data={"formula": "state ~ days", "columns": "smoker"})
    assert "Either choose columns or write a formula." in both.text


def test_a_refusal_names_the_fields_of_the_form(admin: TestClient, trial: dict[str, Any]):
    refused = admin.post("/studies/trial/questions", data={"formula": "state ~ days", "family": "poisson"})
    assert "use “Model: risk-ratio”, or an offset" in text_of(refused.text)
    assert with_study_labels("use --where 'w > 0'. See murmur study status a") == "use “Filter: w > 0”. See “Sites”"


def test_each_flag_in_the_refusals_of_analyses_has_a_label():
    code = "".join(path.read_text() for path in Path(plan.__file__).parent.rglob("*.py") if "xgboost" not in path.name)
    # These remedies need the command: the form always chooses the errors itself, and evaluations have another form.
    without_a_field = {"--errors", "--only-external"}
    assert {*re.findall(r"(?<=[ \"])--[a-z{][a-z-]*", code)} - without_a_field <= STUDY_LABELS.keys()


def test_a_study_is_no_task_to_train(admin: TestClient, trial: dict[str, Any]):
    assert '"trial"' not in admin.get("/runs/new").text
    refused = admin.post("/runs/new", data={"recipe": 'name = "t"\ntask = "trial"\nrounds = 1', "action": "start"})
    assert refused.status_code == 422 and "trial is a study" in refused.text


def test_a_viewer_gets_no_forms(viewer: TestClient, trial: dict[str, Any]):
    assert 'action="/studies' not in viewer.get("/studies").text + viewer.get("/studies/trial").text


def test_the_range_of_a_date_is_shown_and_can_be_changed(admin: TestClient):
    fields = upload(admin, "t.toml", TRIAL + b'seen = { type = "date", range = [2015-01-01, 2020-12-31] }')
    assert admin.post("/studies", data=fields | {"0.event": "a", "4.high": "2024-12-31"}).status_code == 303
    assert "2015-01-01 – 2024-12-31" in admin.get("/studies/trial").text


def test_of_two_edits_of_a_dictionary_the_second_is_refused(admin: TestClient, federation: Federation, trial: dict):
    first = Fields(admin.get("/studies/trial/dictionary").text).values
    federation.now += 1
    assert admin.post("/studies", data=first | {"2.label": "Age at entry"}).status_code == 303
    refused = admin.post("/studies", data=first | {"3.label": "Days"}).text
    assert "has changed since you opened this form" in refused
    assert admin.post("/studies", data=Fields(refused).values).status_code == 422

    again = Fields(admin.get("/studies/trial/dictionary").text).values
    federation.now += 1
    assert admin.post("/studies", data=again | {"3.label": "Days"}).status_code == 303
    *_, age, days = federation.service.study("trial").values["columns"].values()
    assert (age["label"], days["label"]) == ("Age at entry", "Days")
