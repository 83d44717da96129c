"""The site's own page: access, content and decisions."""

import json
import math
import re
import threading
import time
import urllib.request
from dataclasses import replace
from unittest.mock import Mock

import httpx
import numpy as np
import pytest
from starlette.testclient import TestClient

from murmur.clients.agent.studies import SiteStudies
from murmur.clients.settings import SitePolicy, parse_settings
from murmur.clients.site import page_content
from murmur.clients.site.comparisons import keep_comparison
from murmur.clients.site.page_links import is_link, signed_link
from murmur.clients.site.page_routes import _Site, site_app
from murmur.clients.site.page_server import SitePage, new_link
from murmur.clients.site.policy_text import describe_policy
from murmur.clients.site.receipt import verify_receipt
from murmur.clients.site.stop_switch import refusal
from murmur.clients.site.terms import terms_of
from murmur.privacy.dp.accounting import epsilon
from murmur.privacy.dp.local_training import training_event
from murmur.protocol.algorithms import CustomAlgorithm, SentTensor
from murmur.protocol.errors import OperatorError
from murmur.protocol.evaluation.comparison import ALONE, FEDERATED, SiteComparison
from murmur.protocol.evaluation.predictions import Predictions
from murmur.protocol.messages import Kind
from murmur.protocol.reasons import to_json
from murmur.protocol.recipes.privacy import Dp
from murmur.protocol.recipes.training import Train
from murmur.web.text.language import LANGUAGES

from ...waiting import wait_until
from ...web.accessible import flaws
from ...web.english import english_in
from ...web.markup import text_of
from ..furnished import PAGES, furnish, post
from ..scripted import A

PORT, KEY = 8470, "k" * 64
KEY_OF_BETA = "0123 4567 89ab cdef 0123 4567 89ab cdef"
URL = f"http://127.0.0.1:{PORT}"
# keys and values of client.toml, which the policy form quotes
POLICY_WORDS = "|".join(
    (*SitePolicy.model_fields, "mon-fri|Europe/Paris|share_totals|model|random|place|differences|pad")
)
OWN = {"sec-fetch-site": "same-origin"}


@pytest.fixture
def site(party):
    found = party.site("alpha")
    found.record.add_assignment(A)
    body = b'{"fence":3,"code":"x:y","detail":"<b>it is late</b>"}'
    found.before_sending(httpx.Request("POST", f"{URL}/v1/assignments/{A.id}/failure", content=body))
    found.before_sending(httpx.Request("GET", f"{URL}/v1/blobs/0"))
    return found


@pytest.fixture
def stranger(site):
    return TestClient(site_app(site, port=PORT, key=KEY), base_url=URL, follow_redirects=False)


@pytest.fixture
def somebody(stranger):
    assert stranger.get(signed_link("", KEY)).status_code == 200
    return stranger


# Access


@pytest.mark.parametrize("path", ["/", "/sent", "/policy", "/receipt", "/runs/r", "/live"])
def test_nothing_is_shown_without_a_link(stranger, path):
    answer = stranger.get(path)
    assert answer.status_code == 401 and "alpha" not in answer.text and "run1" not in answer.text


def test_a_link_lets_one_browser_in_once(stranger):
    link = signed_link("", KEY)
    first = stranger.get(link)
    cookie = first.headers["set-cookie"].lower()
    assert f"murmur-site-{PORT}=" in cookie and "samesite=strict" in cookie and "httponly" in cookie
    assert stranger.get("/").status_code == 200
    stranger.cookies.clear()
    assert stranger.get(link).status_code == 401 and stranger.get("/").status_code == 401


def test_a_link_is_of_this_agent_and_for_ten_minutes():
    link = signed_link("", KEY).partition("=")[2]
    assert is_link(link, KEY, time.time() + 590) and not is_link(link, KEY, time.time() + 610)
    assert not is_link(link, "another", time.time()) and not is_link("9" + link, KEY, time.time())
    assert not is_link("", KEY, 0) and not is_link("..", KEY, 0)


@pytest.mark.parametrize("host", ["evil.example", f"evil.example:{PORT}", "127.0.0.1:1", ""])
def test_another_name_that_leads_here_is_refused(somebody, host):
    assert somebody.get("/", headers={"host": host}).status_code == 403
    assert somebody.get("/", headers={"host": f"localhost:{PORT}"}).status_code != 403


def test_no_other_page_can_send_a_form(somebody, site):
    for headers in ({}, {"sec-fetch-site": "cross-site"}, {"sec-fetch-site": "same-site"}, {"origin": "http://x"}):
        assert somebody.post("/stop", headers=headers).status_code == 403
    assert site.switch.stopped() is None


def test_every_answer_has_the_policy_that_keeps_scripts_out(somebody):
    for path in ("/", "/sent", "/none", "/runs/none"):
        assert somebody.get(path).headers["content-security-policy"].startswith("default-src 'self'")


# Content


def test_the_first_page_has_the_runs_and_leads_to_the_messages_and_the_policy(somebody, site):
    first_page = somebody.get("/").text
    assert all(f'href="{path}"' in first_page for path in ("/runs/r", "/sent", "/policy"))
    assert re.search(r"No update has left this site yet\. .* 1 message, ", text_of(first_page))
    assert "Refusal or error" not in first_page
    (site.settings.directory / "client.toml").write_text('name = "alpha"\ncoordinator = "http://127.0.0.1:1"\n')
    assert describe_policy(SitePolicy())[0] in somebody.get("/policy").text

    text = somebody.get("/sent").text
    assert "Refusal or error" in text and 'action="/receipt"' in text
    assert "&lt;b&gt;it is late&lt;/b&gt;" in text and "<b>it" not in text  # messages are escaped
    assert "x:y" not in text  # codes are for programs; pages have texts


def test_the_reason_for_a_refusal_is_shown_in_the_viewers_language(somebody, site):
    for detail in (refusal().detail, ""):
        body = json.dumps({"fence": 3, "code": "privacy_refusal:policy_stopped", "detail": to_json(detail)}).encode()
        site.before_sending(httpx.Request("POST", f"{URL}/v1/assignments/{A.id}/failure", content=body))
    text = somebody.get("/sent", headers={"accept-language": "zh-CN"}).text
    assert "本站点已被其用户停止" in text
    assert text.count("privacy_refusal:policy_stopped") == 1  # this site does not share its reasons


def test_a_message_that_came_inside_another_has_its_own_size(somebody, site):
    post(site, "/v1/poll", {"info": {"version": "1", "tasks": ["digits"], "gpus": []}})
    row = somebody.get("/sent").text.partition("About this agent")[2].partition("</tr>")[0]
    assert "49 B" in row


def test_a_site_that_approves_runs_shows_that_none_is_waiting(party):
    for name, ask, said in (("alpha", True, "No run is waiting"), ("beta", False, "allows runs without approval")):
        party.policies[name] = {"ask": ask}
        assert said in _Site(party.site(name), PORT, KEY, lambda: False)._parts("en")["site_notice"]


def test_a_run_shows_what_it_asks_for_and_what_left_for_it(somebody):
    text = somebody.get("/runs/r").text
    for said in ("Task", "1 epoch in batches of", "readable: the coordinator sees", A.model[:12], "1 message"):
        assert said in text
    assert somebody.get("/runs/other").status_code == 404


def test_a_run_shows_its_training_and_not_the_final_evaluation(somebody, site):
    last = {"id": "r.3.1.alpha", "round": 3, "algorithm": "auto", "kind": Kind.EVALUATE}
    site.record.add_assignment(A.model_copy(update={"rounds": 2, "id": "r.2.2.alpha", "algorithm": "auto"}))
    site.record.add_assignment(A.model_copy(update=last))
    assert "In all rounds, it uploads and downloads" in somebody.get("/runs/r").text


def test_the_first_page_says_that_the_site_is_suspended(somebody, site):
    site.link = Mock(trouble=None, is_suspended=True)
    assert "keeps this site out of all rounds" in somebody.get("/").text


def test_the_first_page_counts_a_first_model_that_was_sent(somebody, site):
    first = A.model_copy(update={"id": "r.0.1.alpha", "round": 0, "kind": Kind.CREATE})
    site.record.add_assignment(first)
    offer = {"fence": 1, "sha256": "0" * 64, "size": 100}
    site.before_sending(httpx.Request("POST", f"{URL}/v1/assignments/{first.id}/upload", json=offer))
    assert "It has also sent 1 untrained model, unmasked." in somebody.get("/").text


def test_what_is_only_counted_has_its_sum(somebody):
    text = somebody.get("/sent?page=x").text
    assert "Downloads" in text and "downloads of models" in text


def test_a_receipt_comes_with_its_signature(somebody):
    answer = somebody.get("/receipt?month=" + time.strftime("%Y-%m", time.gmtime()))
    assert "murmur-receipt-alpha" in answer.headers["content-disposition"]
    assert [m["kind"] for m in verify_receipt(answer.content)["sent"]] == ["failure"]
    assert somebody.get("/receipt?month=May").status_code == 400


def test_what_is_left_of_an_epsilon_is_the_budget_without_what_was_spent(party, monkeypatch):
    party.policies["alpha"] = {"epsilon": 3.0}
    site = party.site("alpha")
    asked, computed = [], threading.Event()

    def spent(charges, delta):  # takes seconds in reality
        asked.append(len(charges))
        assert computed.wait(60)
        return replace(epsilon([], delta, unit="example"), value=1.25)

    monkeypatch.setattr(page_content, "spent", spent)
    boards = page_content.Boards(site)

    def said():
        return [(b.dataset, page_content.budget_left(b), b.trainings) for b in boards.budgets()]

    assert said() == [("all", "3 of 3 left", 0)]
    train, dp = Train(batch_size=10), Dp(mode="local", clip_norm=1.0, noise_multiplier=4.0)
    site.ledger.reserve(A, "all", training_event(train, dp, 1000), SitePolicy())
    assert said() == said() == [("all", "being computed", 1)]
    before = boards.version()
    computed.set()
    wait_until(lambda: boards.version() != before, 30, "an open page is told")
    assert said() == [("all", "1.75 of 3 left", 1)]
    assert asked == [1]  # once for each state of the ledger


@pytest.mark.parametrize(
    ("spent", "budget", "said"),
    [(math.inf, None, "unlimited, no budget"), (1.25, None, "1.25 spent, no budget"),
     (math.inf, 3.0, "none of 3 left"), (4.0, 3.0, "none of 3 left")],
)  # fmt: skip
def test_an_epsilon_without_a_bound_or_beyond_it_is_marked(spent, budget, said):
    about = page_content.Budget(dataset="all", spent=spent, budget=budget, trainings=1)
    assert page_content.budget_left(about) == said


def test_each_setting_of_the_policy_has_its_sentence():
    other = {
        "require_secure": False, "min_clients": 9, "min_threshold": 9, "min_degree": 9, "colluders": 2, "ask": True,
        "trusted": {"beta": KEY_OF_BETA}, "resume": False, "require_dp": True,
        "epsilon": 3.0, "delta": 1e-6, "share_metrics": True, "accept_new": False, "share_errors": True,
        "algorithms": ["fedavg"], "create_models": False, "compare_metrics": True, "share_results": "ask",
        "hours": ["sat"], "timezone": "UTC", "min_people": 9, "require_padding": True, "totals_agreed": ["beta"],
        "code_reviewers": ["beta"], "require_waiting": True,
    }  # fmt: skip
    assert other.keys() == SitePolicy.model_fields.keys()
    for name, value in other.items():
        needed = {"trusted": other["trusted"]} if name == "code_reviewers" else {}
        assert describe_policy(SitePolicy(**needed, **{name: value})) != describe_policy(SitePolicy(**needed)), name


# Language and accessibility


@pytest.fixture
def furnished(party, monkeypatch):
    monkeypatch.setattr(
        "murmur.clients.site.page_content.spent", lambda charges, delta: epsilon([], delta, unit="example")
    )
    party.policies["alpha"] = {"epsilon": 3.0, "ask": True, "colluders": 1, "trusted": {"beta": KEY_OF_BETA}}
    client = TestClient(site_app(furnish(party.site("alpha")), port=PORT, key=KEY), base_url=URL)
    assert client.get(signed_link("", KEY)).status_code == 200
    return client


SAME = (  # the same in all languages: runs with their outcomes, names, paths and commands, and texts of sent messages
    r"digits:Digits|masked|plain|delivered|late|refused|failed|none|alpha|beta|digits|H100|POST|news|Flower|Opacus"
    r"|murmur client \w+|train_|\.toml|\[policy\]|http:|\S*/pytest-of-\S*|share_errors|\by\b|it is late|it failed"
)


@pytest.mark.parametrize("language", LANGUAGES)
def test_its_pages_are_translated_and_accessible(furnished, language):
    for path in PAGES:
        html = furnished.get(path, headers={"accept-language": language}).text
        assert flaws(html, language) == [], path
        assert language == "en" or english_in(html, f"{SAME}|beta|gamma|{POLICY_WORDS}") == [], path


def test_its_language_is_chosen_by_a_button_and_kept(furnished, stranger):
    page = furnished.get("/sent?page=1").text
    assert 'action="/language"' in page and 'name="back" value="/sent?page=1"' in page
    chosen = {"language": "zh-Hans", "back": "/sent?page=1"}
    answer = furnished.post("/language", data=chosen, headers=OWN, follow_redirects=False)
    assert (answer.status_code, answer.headers["location"]) == (303, "/sent?page=1")
    assert "迄今已发送" in furnished.get("/").text
    assert furnished.post("/language", data={"language": "tlh"}, headers=OWN).status_code == 422
    assert furnished.post("/language", data=chosen).status_code == 403
    assert "/language" not in stranger.get(signed_link("", KEY)).text  # the link would not open a second time


def test_what_changes_comes_in_the_language_of_the_page(site):
    app = _Site(site, PORT, KEY, lambda: False)
    assert "策略允许运行" in app._parts("zh-Hans")["site_notice"]
    assert "allows runs without approval" in app._parts("en")["site_notice"]


def test_the_page_of_a_run_is_updated(somebody, site):
    page = somebody.get("/runs/r").text
    assert 'data-live="/live?run=r"' in page and 'data-part="run_asked"' in page
    assert somebody.get("/live?run=other").status_code == 404
    site.record.end_assignment(A.id, "delivered")
    streamed = _Site(site, PORT, KEY, lambda: False)._parts("en", "r")
    assert "Delivered" in streamed["run_asked"] and "1 message" in streamed["run_meta"]
    assert all(f'data-part="{name}"' in page for name in streamed)


# Decisions


def test_the_site_is_stopped_and_resumed_on_its_page(somebody, site):
    assert somebody.post("/stop", headers=OWN).status_code == 303
    assert (
        site.switch.stopped().by == "the site's page"
        and "It takes no work until you resume it" in somebody.get("/").text
    )
    assert somebody.post("/resume", headers=OWN).status_code == 303 and site.switch.stopped() is None


def test_the_first_page_asks_about_totals_until_the_staff_answer(somebody, site):
    (site.settings.directory / "client.toml").write_text('name = "alpha"\ncoordinator = "http://127.0.0.1:1"\n')
    assert 'action="/totals"' in somebody.get("/").text and 'name="totals_agreed"' in somebody.get("/policy").text
    assert somebody.post("/totals", data={"answer": "yes"}, headers=OWN).status_code == 303

    assert site.settings.share_totals == "yes" and 'action="/totals"' not in somebody.get("/").text
    policy_page = somebody.get("/policy").text
    assert 'value="yes" required checked' in policy_page and 'name="totals_agreed"' not in policy_page


def test_the_question_about_totals_is_one_line_below_the_requests(somebody, site):
    assert site.record.consent(A) == "waiting"
    page = somebody.get("/").text
    assert page.index("/approve/") < page.index('<details class="prompt">') < page.index('action="/totals"')


def test_the_first_page_answers_three_questions_before_it_lists_runs(somebody, site):
    assert site.record.consent(A) == "waiting"
    page = text_of(somebody.get("/").text)
    answers, _table = page.split("Questions and runs")
    assert re.search(r"What is asked of this site\? .* What has left this site\? .* Did joining pay off\?", answers)
    assert answers.count("Train a model with this site") == 1


def test_the_first_page_draws_whether_joining_paid_off(somebody, site):
    labels = np.arange(200) % 2
    logits = np.concatenate([0.5 - labels[:20], labels[20:] - 0.5])  # wrong for a tenth
    models = {
        ALONE: Predictions.of("binary", np.zeros(200), labels),
        FEDERATED: Predictions.of("binary", logits, labels),
    }
    about = {"task": "t", "model": "m", "sha256": "a" * 64, "created_at": page_content.now()}
    keep_comparison(site.settings, SiteComparison.of(models, rounds=3, fine_tune=0, other_start=False, **about))
    page = somebody.get("/").text
    assert re.search(r"Joining paid off: .* Alone 0\.500 .* Federated 0\.900 ", text_of(page))
    assert '<rect width="50.0%"' in page and not flaws(page, "en")

    (site.settings.directory / "comparison.t.json").write_text("{")
    page = somebody.get("/").text
    assert "is damaged" in page and 'action="/stop"' in page


def test_a_run_that_waits_is_answered_as_it_was_shown(somebody, site):
    assert site.record.consent(A) == "waiting"
    assert f'action="/runs/r/approve/{terms_of(A)}"' in somebody.get("/").text
    assert somebody.post(f"/runs/r/approve/{'0' * 64}", headers=OWN).status_code == 404
    assert site.record.consent(A) == "waiting"
    assert somebody.post(f"/runs/r/approve/{terms_of(A)}", headers=OWN).status_code == 303
    assert site.record.consent(A) == "approved"
    page = somebody.get("/runs/r").text
    assert "/deny/" in page and "/approve/" not in page  # a decision is not offered again
    assert somebody.post(f"/runs/r/deny/{terms_of(A)}", headers=OWN).status_code == 303
    assert site.record.consent(A) == "denied"
    site.record.end_assignment(A.id, "late")
    assert ">Denied<" in somebody.get("/").text.partition("Questions and runs")[2]
    assert somebody.post(f"/runs/r/maybe/{terms_of(A)}", headers=OWN).status_code == 404


# Server


def test_it_is_served_on_loopback_alone_and_gone_with_its_agent(site):
    page = SitePage(site, 0)
    assert page._socket.getsockname()[0] == "127.0.0.1"
    with pytest.raises(OperatorError, match=f"cannot listen on port {page.port}"):
        SitePage(site, page.port)
    page.start()
    folder = site.settings.directory
    assert (folder / "site.json").stat().st_mode & 0o777 == 0o600
    assert json.loads((folder / "site.json").read_text())["url"] == page.url
    with urllib.request.urlopen(new_link(folder), timeout=60) as answer:
        assert answer.status == 200
    page.close()
    with pytest.raises(OperatorError, match="no page is served"):
        new_link(folder)


def test_a_run_with_its_own_algorithm_shows_what_the_site_will_send():
    counts = SentTensor(name="counts", shape=(3, 10), most=1e6)
    custom = CustomAlgorithm(name="histogram", sha256="a" * 64, options={"bins": 10}, model=(), sends=(counts,))
    facts = dict(page_content.facts(A.model_copy(update={"custom": custom})))
    assert facts["Algorithm"] == "histogram, bins = 10" and facts["SHA-256 of the algorithm's file"] == "a" * 64
    assert facts["Tensors it sends"] == "counts (3 × 10)"
    trained = custom.model_copy(update={"model": None})
    assert (
        "the change of the model, counts"
        in dict(page_content.facts(A.model_copy(update={"custom": trained})))["Tensors it sends"]
    )


@pytest.mark.release
def test_a_sites_studies_show_mapping_and_check(site, tmp_path):
    (tmp_path / "study.toml").write_text('name = "heart"\n[columns]\nage = { range = [18, 110] }\n')
    (tmp_path / "map.toml").write_text('study = "study.toml"\ntable = "t.csv"\n[columns]\nage = { from = "Alter" }\n')
    (tmp_path / "t.csv").write_text("Alter\n61\n470\n")
    about = {"name": "alpha", "coordinator": "https://c", "tasks": {"heart": {"study": "map.toml"}}}
    site.settings = parse_settings(about, tmp_path)
    site.studies = SiteStudies(site.settings)
    somebody = TestClient(site_app(site, port=PORT, key=KEY), base_url=URL, follow_redirects=False)
    assert somebody.get(signed_link("", KEY)).status_code == 200
    page = somebody.get("/studies").text
    assert "Alter" in page and "470 is outside 18 to 110" in page and "Does not fit" in page and not flaws(page, "en")
    assert 'href="/studies"' in somebody.get("/").text

    page = somebody.get("/studies/heart").text
    assert '<option value="Alter" selected>' in page and not flaws(page, "en")
    digest = page.partition('name="digest" value="')[2][:64]
    form = {"digest": digest, "0.from": "Alter", "0.code": "470", "0.value": "47", "table": "other.csv"}
    assert somebody.post("/studies/heart", data=form, headers={"sec-fetch-site": "cross-site"}).status_code == 403
    somebody.headers["sec-fetch-site"] = "same-origin"
    assert somebody.post("/studies/heart", data=form | {"0.times": "nan"}).status_code == 422
    assert "Your table fits the study" in somebody.post("/studies/heart", data=form, follow_redirects=True).text
    assert 'table = "t.csv"' in (tmp_path / "map.toml").read_text()
    assert somebody.post("/studies/heart", data=form).status_code == 409  # the form is outdated now
    for extra, is_confirmed in (({}, False), ({"0.confirmed": "on"}, True)):
        form["digest"] = somebody.get("/studies/heart").text.partition('name="digest" value="')[2][:64]
        page = somebody.post("/studies/heart", data=form | {"0.guess": "similar name"} | extra, follow_redirects=True)
        assert ("not confirmed: similar name" not in page.text) == is_confirmed
    assert somebody.get("/studies/other").status_code == 404


def test_the_first_page_names_runs_in_words_and_explains_messages_and_their_bytes(somebody, site):
    post(site, f"/v1/assignments/{A.id}/answers/reveal", {"shares": "x" * 1000})
    text = text_of(somebody.get("/").text)
    assert "Train a model with this site&#39;s task t" in text
    text = text_of(somebody.get("/sent").text)
    assert "Unmasking key shares that let the coordinator read the sum" in text
    assert "Keys and signatures for masking 1.0 kB" in text


def test_an_analysis_has_no_estimate_of_its_time_from_its_limit_of_rounds(site):
    analysis = CustomAlgorithm.model_construct(name="study.regression", options={})
    request = page_content.Boards(site).request(A.model_copy(update={"custom": analysis, "rounds": 72}))
    assert dict(request)["How long"] == "Until the question is answered. The limit is 72 rounds."


def test_the_staff_see_every_value_that_a_flower_app_will_get():
    messages = {"train": {"1": {"lr": 0.1, "folder": "out"}, "5": {"lr": 0.05, "folder": "out"}}}
    assignment = A.model_copy(update={"train": A.train.model_copy(update={"flower": messages})})
    assert dict(page_content.facts(assignment))["Settings of Flower apps"] == "lr = 0.1, 0.05; folder = out"
    assert assignment.deciding_settings() == A.deciding_settings()  # a setting may have no effect on the update
