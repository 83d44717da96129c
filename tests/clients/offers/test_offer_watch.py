"""Sites with an open task, and a real coordinator in this process. The check of accepted code is replaced."""

import json
from pathlib import Path

import pytest
from starlette.testclient import TestClient

from murmur.clients.agent.agent_state import AgentState
from murmur.clients.identity import Identity
from murmur.clients.offers import watch
from murmur.clients.offers.decisions import Trial
from murmur.clients.offers.trainer import require_accepted
from murmur.clients.settings import SitePolicy, parse_settings
from murmur.clients.site.page_links import signed_link
from murmur.clients.site.page_routes import site_app
from murmur.coordinator.core.cohorts import CHECK_S
from murmur.engine.task.check_result import green, red, yellow
from murmur.protocol.errors import NotAllowed, NotFound
from murmur.protocol.messages import Failure, Poll
from murmur.protocol.offers import OPEN, Offer, OfferAnswer, OfferList
from murmur.protocol.reasons import Why
from murmur.protocol.system.delivery import Outcome, Webhook
from murmur.web.run.site_warnings import site_warnings

from ...coordinator.harness import INFO, PLAIN, World, service

pytestmark = pytest.mark.slow

FIRST = Offer(task="t", reference="task.py:Task", files={"task.py": "WIDTH = 16\n"}, requirements=("torch",))
SECOND = Offer(
    task="t", reference="task.py:Task", files={"task.py": "WIDTH = 32  # <b>\u202e\n"}, requirements=("no-such",)
)


class Federation:
    """The sites a, b and c have an open task, and d has installed its own."""

    def __init__(self, folder: Path) -> None:
        self.world = World(folder / "coordinator")
        self.service = service(self.world)
        self.sites: dict[str, AgentState] = {}
        self.trials = {name: Trial(run="", findings=[green("task", "patient 7")]) for name in "abc"}
        for name in "abcd":
            key = self.world.agent(name).key
            info = INFO.model_copy(update={"code": {"t": "d" * 64 + ":Task" if name == "d" else OPEN}})
            self.world.conversation.poll(name, Poll(info=info))
            values = {"name": name, "coordinator": "https://example.org", "tasks": {"t": {"offers": "data.csv"}}}
            values["site"] = {"webhook": {"url": "https://example.org/hook"}}
            self.sites[name] = AgentState(parse_settings(values, folder / name), Identity(key))

    def offer(self, offer: Offer, **recipe) -> str:
        sha256 = self.service.offer_code(offer, "ada")
        return self.world.start(**PLAIN, task_sha256=sha256, description="A wider model", **recipe)

    def settle(self) -> None:
        for _ in range(2):
            for name in "abc":
                offer_watch = self.sites[name].offer_watch
                offer_watch.update(ServiceLink(self.service, name))
                if offer_watch._trial_thread:
                    offer_watch._trial_thread.join()
        self.world.tick()

    def waits(self, run: str) -> dict[str, str]:
        self.settle()
        return {wait.client: wait.reason for wait in self.service.run(run).waits}

    def may_run(self, name: str, offer: Offer) -> bool:
        self.settle()
        try:
            require_accepted(self.sites[name].offers, self.sites[name].settings, "t", offer.sha256)
        except NotAllowed:
            return False
        return True

    def trust(self, name: str, reviewer: str, key_of: str = "") -> None:
        trusted = {reviewer: self.sites[key_of or reviewer].identity.fingerprint}
        self.sites[name].use_policy(SitePolicy(code_reviewers=(reviewer,), trusted=trusted))


class ServiceLink:
    def __init__(self, service, name: str) -> None:
        self.service, self.name = service, name

    def bearer(self, method, path, kind, tries):
        sha256 = path.removeprefix("/v1/offers").strip("/")
        answer = self.service.offer_for(self.name, sha256) if sha256 else self.service.offers_for(self.name)
        return kind.model_validate_json(answer.model_dump_json())

    def signed(self, path, body, kind, tries):
        assert b"patient" not in body
        self.service.answer_offer(self.name, path.split("/")[3], OfferAnswer.model_validate_json(body))


@pytest.fixture
def federation(tmp_path, monkeypatch):
    (tmp_path / "coordinator").mkdir()
    made = Federation(tmp_path)

    def run_trial(settings, offer, recipe, run, given_up, open_args) -> Trial:
        trial = made.trials[settings.name]
        return Trial(run=run, findings=trial.findings, missing=trial.missing)

    monkeypatch.setattr(watch, "run_trial", run_trial)
    yield made
    for site in made.sites.values():
        site.record.close()


def test_code_runs_only_after_the_acceptance_of_its_own_hash(federation):
    run = federation.offer(FIRST)
    waiting = "its staff have not accepted the offered code yet"
    assert federation.waits(run) == dict.fromkeys("abc", waiting) | {"d": "its task is not open to offered code"}
    assert not federation.may_run("a", FIRST)

    for name in "abc":
        federation.sites[name].offers.decide(FIRST.sha256, "accepted")
    assert federation.waits(run) == {} and federation.may_run("a", FIRST)
    detail = federation.service.run(run)
    assert [assignment.client for assignment in detail.current.assignments] == [*"abc"]
    assert [*site_warnings(detail)] == ["d was left out: its task is not open to offered code."]

    assert federation.waits(federation.offer(SECOND))["a"] == waiting
    assert federation.may_run("a", FIRST) and not federation.may_run("a", SECOND)
    assert "start the run with --offer" in federation.waits(federation.world.start(**PLAIN))["a"]


@pytest.mark.parametrize("ends_check", [True, False])
def test_the_first_round_waits_a_while_for_a_site_that_is_checking(federation, ends_check: bool):
    run = federation.offer(FIRST, cohort={"min": 2})
    for name, state in (("a", "ready"), ("b", "ready"), ("c", "checking")):
        federation.service.answer_offer(name, FIRST.sha256, OfferAnswer(state=state))
    federation.world.tick()
    assert federation.service.run(run).current.why == Why.CHECKS_AWAITED(clients="c")

    if ends_check:
        federation.service.answer_offer("c", FIRST.sha256, OfferAnswer(state="ready"))
    else:
        federation.world.now += CHECK_S
        for name in "abc":
            open_task = Poll(info=INFO.model_copy(update={"code": {"t": OPEN}}))
            federation.world.conversation.poll(name, open_task)
    federation.world.tick()
    cohort = "".join(assignment.client for assignment in federation.service.run(run).current.assignments)
    assert cohort == ("abc" if ends_check else "ab")


def test_no_site_is_called_left_out_before_it_could_answer(federation):
    run = federation.offer(FIRST)
    federation.world.store.run_sites.review(run, federation.world.store.runs.recipe(run))
    assert [*site_warnings(federation.service.run(run))] == ["d was left out: its task is not open to offered code."]


def test_a_run_says_what_each_site_lacks_until_it_is_checked_again(federation):
    run = federation.offer(SECOND)
    federation.settle()
    federation.trials["a"] = Trial(run="", findings=[red("packages", "", "")], missing=["no-such"])
    federation.trials["b"] = Trial(run="", findings=[red("loss", "patient 7", ""), red("patient 7", "", "")])
    for name, decision in (("a", "accepted"), ("b", "accepted"), ("c", "denied")):
        federation.sites[name].offers.decide(SECOND.sha256, decision)
    assert [federation.waits(run)[name] for name in "abc"] == [
        "it lacks packages that the offered code needs: no-such",
        "the offered code failed its check there: loss, other",
        "its staff have denied the offered code",
    ]

    federation.trials["a"] = federation.trials["c"]
    federation.sites["a"].offers.decide(SECOND.sha256, "accepted")
    federation.sites["b"].offer_watch.sandbox_problem = "there is no bwrap"
    waits = federation.waits(run)
    assert "a" not in waits and "its sandbox does not work" in waits["b"]


def test_a_site_logs_that_offered_code_leaves_its_gpus_unused(federation, caplog):
    run = federation.offer(FIRST)
    federation.settle()
    federation.trials["a"] = Trial(run="", findings=[yellow("GPU", "training runs on the CPU", "install PyTorch")])
    federation.sites["a"].offers.decide(FIRST.sha256, "accepted")
    assert "a" not in federation.waits(run) and "the GPUs stay unused" in caplog.messages


def test_a_site_follows_its_reviewer_but_not_a_reviewer_of_that_one(federation):
    federation.trust("b", "a")
    federation.trust("c", "b")
    federation.offer(FIRST)
    federation.settle()
    federation.sites["a"].offers.decide(FIRST.sha256, "accepted")
    assert federation.may_run("b", FIRST) and not federation.may_run("c", FIRST)

    federation.trust("c", "a", key_of="d")
    assert not federation.may_run("c", FIRST)
    federation.sites["c"].offers.decide(FIRST.sha256, "denied")
    federation.trust("c", "a")
    assert not federation.may_run("c", FIRST)

    federation.sites["a"].offers.decide(FIRST.sha256, "denied")
    assert not federation.may_run("b", FIRST)
    decisions = federation.sites["b"].offers.history("", "9")["code_decisions"]
    assert [(decision["state"], decision["reviewer"]) for decision in decisions] == [
        ("accepted", "a"),
        ("waiting", "a"),
    ]


def test_a_denial_during_a_round_uses_no_attempt(federation):
    run = federation.offer(FIRST, cohort={"attempts": 1})
    federation.settle()
    for name in "abc":
        federation.sites[name].offers.decide(FIRST.sha256, "accepted")
    federation.settle()
    conversation = federation.world.conversation
    poll = Poll(info=INFO.model_copy(update={"code": {"t": OPEN}}))
    assignment = conversation.poll("a", poll).assignment

    federation.sites["a"].offers.decide(FIRST.sha256, "denied")
    conversation.fail("a", assignment.id, Failure(fence=assignment.fence, code="not_allowed", detail=Why.CODE_DENIED()))
    federation.settle()
    federation.world.tick(30)
    assert federation.waits(run)["a"] == "its staff have denied the offered code"


@pytest.mark.parametrize("cause", ["the list is full", "the task is closed"])
def test_a_reviewers_late_denial_still_arrives(federation, monkeypatch, cause):
    reviewer = federation.sites["a"]
    federation.trust("b", "a")
    federation.offer(FIRST)
    federation.settle()
    reviewer.offers.decide(FIRST.sha256, "accepted")
    assert federation.may_run("b", FIRST)

    if cause == "the task is closed":
        reviewer.settings = reviewer.settings.model_copy(update={"tasks": {}})
    else:
        offers_for = federation.service.offers_for
        monkeypatch.setattr(
            federation.service, "offers_for", lambda name: OfferList() if name == "a" else offers_for(name)
        )
    reviewer.offers.decide(FIRST.sha256, "denied")
    assert not federation.may_run("b", FIRST)


def test_a_restored_site_learns_its_denial_and_can_accept_again(federation):
    site = federation.sites["a"]
    federation.offer(FIRST)
    federation.settle()
    for decision in ("accepted", "denied"):
        site.offers.decide(FIRST.sha256, decision)
        federation.settle()
    with site.record.file.write() as sql:  # as in a backup from before the denial
        sql.execute("DELETE FROM offer_decision WHERE state = 'denied'")
    assert not federation.may_run("a", FIRST)

    site.offers.decide(FIRST.sha256, "accepted")
    assert federation.may_run("a", FIRST)


def test_other_files_than_the_hash_names_are_not_stored(federation, monkeypatch):
    federation.offer(FIRST)
    monkeypatch.setattr(federation.service, "offer_for", lambda client, sha256: SECOND)
    federation.settle()
    assert federation.sites["a"].offers.all() == []


def test_a_site_outside_the_cohort_gets_no_code(federation):
    federation.offer(FIRST, cohort={"hold_out": ["a"]})
    assert federation.service.offers_for("a").offers == ()
    with pytest.raises(NotFound):
        federation.service.offer_for("a", FIRST.sha256)
    with pytest.raises(NotFound):
        federation.service.answer_offer("a", FIRST.sha256, OfferAnswer(state="ready"))


def test_the_staff_are_told_once_and_read_the_changes_as_text(federation, monkeypatch):
    site = federation.sites["a"]
    notices = []
    monkeypatch.setattr(Webhook, "attempt", lambda self, notice, recipients: notices.append(notice) or Outcome())
    app = site_app(site, port=8470, key="k" * 64)
    browser = TestClient(app, base_url="http://127.0.0.1:8470", headers={"sec-fetch-site": "same-origin"})
    browser.get(signed_link("", "k" * 64))

    federation.offer(FIRST)
    federation.settle()
    site.steward.notify()
    site.steward.notify()
    assert len(notices) == 1 and "Purpose: A wider model" in json.dumps(notices[0])
    assert f"/code/{FIRST.sha256}" in browser.get("/").text
    assert browser.post(f"/code/{FIRST.sha256[:12]}", data={"decision": "accepted"}).status_code == 404
    browser.post(f"/code/{FIRST.sha256}", data={"decision": "accepted"})
    assert federation.may_run("a", FIRST)

    federation.offer(SECOND)
    federation.settle()
    page = browser.get(f"/code/{SECOND.sha256}").text
    assert "WIDTH = 16" in page and "WIDTH = 32  # &lt;b&gt;⟨U+202E⟩" in page and "no-such (not installed)" in page
    assert "WIDTH = 16" not in browser.get(f"/code/{SECOND.sha256}?whole").text
    assert "Waiting for review" in browser.get("/code").text
