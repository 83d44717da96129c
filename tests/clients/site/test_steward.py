"""What a data steward needs: requests in words, notifications, the connection's state, dictionaries, the policy."""

import hashlib
import html
import re
from types import SimpleNamespace
from unittest.mock import Mock

import httpx
import pytest
from starlette.testclient import TestClient

from murmur.clients.agent.agent_state import AgentState
from murmur.clients.agent.coordinator_api import Link
from murmur.clients.agent.peer_keys import list_code
from murmur.clients.identity import create_identity
from murmur.clients.settings import load_settings
from murmur.clients.site import record
from murmur.clients.site.page_links import signed_link
from murmur.clients.site.page_routes import site_app
from murmur.clients.site.run_requests import request_in_words
from murmur.clients.site.steward import Steward
from murmur.protocol.encoding import b64, fingerprint
from murmur.protocol.errors import MurmurError, NotApproved, NotFound, Unavailable
from murmur.protocol.studies import dictionary_sha256
from murmur.protocol.system.delivery import Email, LoginRefused
from murmur.protocol.version import PROTOCOL_VERSION
from murmur.tables.study import load_mapping, load_study

from ...mailbox import smtp_server
from ...web.accessible import flaws
from ...web.results import FIT, result_file
from ..furnished import MASKED

REQUEST = {"requested_by": "rhea", "description": "<b>Guideline</b>\n", "rounds": 10, "sites": ["beta"], "later": 1}
FILE = '# our notes\nname = "alpha"\ncoordinator = "https://coordinator.example"\n'


@pytest.fixture
def answers():
    """The coordinator's answers by path: JSON, or an error."""
    return {"/v1/token": {"token": "t", "expires_s": 600}, "/v1/runs/masked/request": REQUEST}


@pytest.fixture
def site(tmp_path, party, answers):
    def answer(request):
        value, headers = answers.get(request.url.path, NotFound("no route")), {"Murmur-Protocol": str(PROTOCOL_VERSION)}
        if isinstance(value, httpx.TransportError):
            raise value
        if isinstance(value, bytes):
            return httpx.Response(
                200, stream=httpx.ByteStream(value), headers=headers | {"ETag": hashlib.sha256(value).hexdigest()}
            )
        status, body = (value.status, value.problem()) if isinstance(value, MurmurError) else (200, value)
        return httpx.Response(status, stream=httpx.Response(status, json=body).stream, headers=headers)

    (tmp_path / "client.toml").write_text(FILE)
    site = AgentState(load_settings(tmp_path), party.identities["alpha"])
    options = {"transport": httpx.MockTransport(answer), "sleep": lambda seconds: None}
    site.link = Link("https://coordinator.example", name="alpha", identity=site.identity, **options)
    site.record.add_assignment(MASKED)
    site.record.consent(MASKED)
    yield site
    site.record.close()


@pytest.fixture
def browser(site):
    app, headers = site_app(site, port=8470, key="k"), {"sec-fetch-site": "same-origin"}
    browser = TestClient(app, base_url="http://127.0.0.1:8470", headers=headers)
    browser.get(signed_link("", "k"))
    return browser


def words(response):
    assert not flaws(response.text, "en")
    return " ".join(html.unescape(re.sub(r"<[^>]+>", " ", response.text)).split())


def test_a_request_says_who_asks_why_and_what_leaves(site, browser, answers):
    site.steward.describe_runs(site.link)
    answers["/v1/runs/masked/request"] = REQUEST | {"description": "changed afterwards"}
    site.steward.describe_runs(site.link)
    page = words(browser.get("/"))
    assert "Who asks rhea Why <b>Guideline</b> With beta" in page
    assert "Up to 10 rounds" in page and "the coordinator sees only the total of 3 or more sites" in page


def test_a_request_marks_new_partners_and_the_page_confirms_them_by_their_code(site, browser, answers):
    keys = {name: name[0].encode() * 32 for name in ("beta", "gamma", "delta")}
    code = list_code(keys | {"alpha": create_identity(site.settings.key_file).public_key})
    site.journal.keys.remember({"beta": keys["beta"], "gamma": keys["gamma"]})
    terms = MASKED.secure.model_copy(update={"cohort": ("alpha", "beta", "delta", "gamma"), "threshold": 3})
    site.journal.keys.admit(keys, site.settings.policy, terms)
    answers["/v1/runs/masked/request"] = REQUEST | {"site_count": 3, "keys": {name: b64(keys[name]) for name in keys}}
    site.steward.describe_runs(site.link)

    page = words(browser.get("/"))
    assert f"Key of beta {fingerprint(keys['beta'])} Key of delta {fingerprint(keys['delta'])} (new)" in page
    assert f"Code of these keys {code}" in page and "If this site drops out The run continues." in page
    browser.post("/keys", data={"code": code})
    assert "(new)" not in words(browser.get("/"))


def test_a_request_says_if_its_run_waits_for_the_site(site):
    request = dict(request_in_words(MASKED.model_copy(update={"waits": True}), site.settings, site.record))
    assert request["If this site drops out"] == "The run waits for it."


def test_an_earlier_coordinator_states_nothing(site, answers):
    del answers["/v1/runs/masked/request"]
    site.steward.describe_runs(site.link)
    request = dict(request_in_words(MASKED, site.settings, site.record))
    assert (request["Who asks"], request["With"]) == ("not stated", "alpha, beta, gamma")


def test_the_time_is_estimated_from_an_earlier_run(site, monkeypatch):
    earlier = MASKED.model_copy(update={"id": "earlier.1.1.alpha", "run": "earlier"})
    monkeypatch.setattr(record, "utc_now", lambda: "2026-03-02T09:00:00+00:00")
    site.record.add_assignment(earlier)
    monkeypatch.setattr(record, "utc_now", lambda: "2026-03-02T09:12:00+00:00")
    site.record.end_assignment(earlier.id, "delivered")
    site.steward.describe_runs(site.link)
    assert "10 rounds: about 2 h," in dict(request_in_words(MASKED, site.settings, site.record))["How long"]


def test_the_steward_gets_one_mail_despite_an_outage_and_a_restart(site):
    with smtp_server() as box:
        page = site.settings.site.model_copy(update={"email": Email(**box.settings, to=["steward@example.org"])})
        settings = site.settings.model_copy(update={"site": page})
        steward, box.down = Steward(settings, site.record), True
        steward.describe_runs(site.link)
        with pytest.raises(Unavailable):
            steward.notify()
        assert "try later" in steward.error
        box.down = False
        steward.notify()
        Steward(settings, site.record).notify()
    (mail,) = box.mails
    assert mail["Subject"] == "[Murmur] Run masked waits for the approval of alpha" and not steward.error
    assert "Who asks: rhea\nWhy: <b>Guideline</b> \nWhat:" in mail.get_content()


def test_only_a_deferred_steward_gets_the_mail_again_and_a_rejection_stays_visible(site):
    with smtp_server() as box:
        email = Email(**box.settings, to=["a@example.org", "b@example.org", "gone@example.org"])
        settings = site.settings.model_copy(update={"site": site.settings.site.model_copy(update={"email": email})})
        steward, box.replies = Steward(settings, site.record), {"b@example.org": "451 greylisted"}
        steward.describe_runs(site.link)
        with pytest.raises(Unavailable, match="greylisted"):
            steward.notify()
        box.replies.clear()
        for _restart in range(2):
            steward = Steward(settings, site.record)
            steward.notify()
    assert [mail["Delivered-To"] for mail in box.mails] == ["a@example.org", "b@example.org"]
    assert "gone@example.org (550 no such user)" in steward.error


def test_a_refused_password_is_not_tried_again_at_once(site, monkeypatch):
    attempt = Mock(side_effect=LoginRefused("535"))
    monkeypatch.setattr(Email, "attempt", attempt)
    email = Email(to=["a@example.org"], sender="m@example.org", host="127.0.0.1", user="u", password="p")
    settings = site.settings.model_copy(update={"site": site.settings.site.model_copy(update={"email": email})})
    steward = Steward(settings, site.record)
    steward.describe_runs(site.link)
    for _retry in range(3):
        with pytest.raises(Unavailable, match="restart the agent"):
            steward.notify()
    assert attempt.call_count == 1


def test_a_failed_notification_does_not_hold_back_a_new_request(site, monkeypatch):
    tried = []

    def notify():
        tried.append(len(site.record.consents()))
        raise Unavailable("try later")

    def looks():
        yield from (False, False)
        site.record.consent(MASKED.model_copy(update={"run": "other"}))
        yield from (False, False, True)

    monkeypatch.setattr(site.steward, "notify", notify)
    stopped = looks()
    site.steward.run(site.link, SimpleNamespace(wait=lambda seconds: next(stopped)))
    assert tried == [1, 2]


@pytest.mark.parametrize(
    ("error", "label"),
    [(httpx.ConnectError("refused"), "Coordinator not reachable"), (NotApproved("wait"), "Not approved yet")],
)
def test_the_page_shows_whether_the_coordinator_accepts_the_site(site, browser, answers, error, label):
    token, answers["/v1/token"] = answers["/v1/token"], error
    with pytest.raises(MurmurError):
        site.link.manifests("masked")
    assert f"alpha {label}" in words(browser.get("/"))
    answers["/v1/token"] = token
    site.link.run_request("masked")
    assert "alpha Available" in words(browser.get("/"))


def test_a_finished_model_is_downloaded_and_leaves_no_file(site, browser, answers):
    assert "This run has no result" in browser.get("/runs/masked/result", follow_redirects=True).text
    answers["/v1/models/masked"] = b"weights"
    assert browser.get("/runs/masked/result").content == b"weights"
    assert not list(site.settings.workdir.rglob("result.*"))


def test_a_site_sees_the_result_that_it_contributed_to(site, browser, answers, tmp_path):
    answers["/v1/models/masked"] = result_file(FIT, tmp_path / "fit.safetensors")
    (tmp_path / "client.toml").write_text(FILE + '[tasks.digits]\nstudy = "map.toml"\n')
    site.settings = load_settings(tmp_path)
    site.settings.workdir.mkdir(parents=True, exist_ok=True)
    answers["/v1/runs/masked/results"] = {"outdated": {"release": 2}}
    page = browser.get("/runs/masked/result").text
    assert "This result is outdated" in page
    assert "1.24 (1.10 to 1.38), p = 0.004" in page and 'href="?part=values.csv"' in page and not flaws(page, "en")
    assert "chol,mmol/L,0.2,0.05" in browser.get("/runs/masked/result?part=values.csv").text


def test_the_policy_form_changes_the_file_and_the_running_agent(site, browser, tmp_path):
    form = {"digest": re.search(r'name="digest" value="(\w+)"', browser.get("/policy").text)[1], "ask": "true"}
    wrong = browser.post("/policy", data=form | {"min_clients": "1"})
    assert "min_clients" in words(wrong) and wrong.status_code == 422 and not site.settings.policy.ask
    form |= {"min_clients": "5", "algorithms": "fedavg\r\n study.* \r\n", "create_models": "false"}
    assert "Saved." in words(browser.post("/policy", data=form))
    policy = load_settings(tmp_path).policy
    assert (policy.ask, policy.min_clients, policy.algorithms) == (True, 5, ("fedavg", "study.*"))
    assert site.settings.policy.model_dump() == policy.model_dump()
    assert (tmp_path / "client.toml").read_text().startswith(FILE)
    assert browser.post("/policy", data=form).status_code == 409
    form["digest"] = re.search(r'name="digest" value="(\w+)"', browser.get("/policy").text)[1]
    page = browser.post("/policy", data=form | {"min_people": "20", "hours": "sat,sun\r\nmon 18:00-07:00"})
    assert "Not in force until the agent is restarted: min_people" in words(page)
    assert site.settings.policy.hours == ("sat,sun", "mon 18:00-07:00")


@pytest.mark.slow
def test_a_changed_dictionary_is_offered_with_its_differences(site, browser, answers, tmp_path):
    (tmp_path / "study.toml").write_text('name = "heart"\n[columns]\nage = {label = "Age"}\nold = {}\n')
    (tmp_path / "map.toml").write_text(
        'study = "study.toml"\ntable = "t.csv"\n[columns]\nage = {from = "A"}\nold = {from = "B"}\n'
    )
    (tmp_path / "t.csv").write_text("A,B\n61,1\n")
    (tmp_path / "client.toml").write_text(FILE + '[tasks.heart]\nstudy = "map.toml"\n')
    site.settings = load_settings(tmp_path)
    site.studies = type(site.studies)(site.settings)
    values = {"name": "heart", "columns": {"age": {"label": "Age at admission"}}}
    answers["/v1/study"] = {"name": "heart", "sha256": (sha256 := dictionary_sha256(values)), "values": values}
    assert "has a new dictionary" in words(browser.get("/"))
    assert 'age.label "Age" "Age at admission" old {} – Accept' in words(browser.get("/studies"))
    assert browser.post(f"/studies/heart/accept/{'0' * 64}").status_code == 409
    assert "Accept" not in words(browser.post(f"/studies/heart/accept/{sha256}"))
    assert load_study(tmp_path / "study.toml").sha256 == sha256
    assert {name: source.from_ for name, source in load_mapping(tmp_path / "map.toml").columns.items()} == {"age": "A"}
