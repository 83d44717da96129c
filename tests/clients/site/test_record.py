"""The record of a site: what it sent, which requests it received and who approved them.

Signed, and written in advance.
"""

import json
import sqlite3
import threading
import time
from contextlib import ExitStack, closing
from pathlib import Path

import httpx
import pytest

from murmur.clients.agent import conversation
from murmur.clients.agent import conversation as conversation_module
from murmur.clients.identity import Identity
from murmur.clients.site.message_kinds import KINDS, describe
from murmur.clients.site.receipt import make_receipt, verify_receipt
from murmur.clients.site.record import FILE, Record
from murmur.clients.site.run_requests import FOLDER, request_in_words
from murmur.clients.site.terms import terms_of
from murmur.clients.site.trained_rows import Protection, Selection, TrainedRows
from murmur.protocol.algorithms import CustomAlgorithm
from murmur.protocol.errors import NotFound, OperatorError, Unavailable
from murmur.protocol.messages import Accepted, Kind, SecureTerms
from murmur.protocol.preparation import Preparation
from murmur.protocol.recipes.privacy import Dp
from murmur.protocol.row_hashes import Rows

from ...waiting import wait_until
from ..conftest import NAMES
from ..coordinator_double import CoordinatorDouble
from ..scripted import A, Script, ok


@pytest.fixture(autouse=True)
def fast(monkeypatch):
    monkeypatch.setattr(conversation_module, "PACE_S", 0.02)
    monkeypatch.setattr(conversation_module, "CONSENT_S", 0.01)


@pytest.fixture
def double(tmp_path, identities):
    return lambda **options: CoordinatorDouble(tmp_path / "coordinator", identities, **options)


@pytest.fixture
def noted(party):
    """Run all clients of a double, with alpha's requests in its record."""

    def talk(coordinator):
        link = coordinator.link("alpha")
        link.before_sending = party.site("alpha").before_sending
        alpha = threading.Thread(target=party.conversation(coordinator, "alpha", link).run, daemon=True)
        alpha.start()
        party.talk(coordinator, *NAMES[1:])
        alpha.join(60)
        assert not alpha.is_alive()
        return party.site("alpha").record

    return talk


@pytest.fixture
def open_record(tmp_path):
    """Open the same record again, like a restarted agent."""
    with ExitStack() as stack:
        yield lambda: stack.enter_context(closing(Record(tmp_path / FILE)))


def until(condition, what):
    wait_until(condition, 20, what, every_s=0.01)


# Sent data


def test_each_message_of_a_masked_round_is_recorded_with_the_hash_that_the_coordinator_knows(
    double, noted, monkeypatch
):
    monkeypatch.setattr(conversation, "INLINE_BYTES", 0)
    coordinator = double()
    record = noted(coordinator)
    rows = {m.kind: m for m in record.outgoing.sent()}
    assert [m.kind for m in reversed(record.outgoing.sent())] == [
        "advert",
        "shares",
        "update",
        "result",
        "agree",
        "reveal",
    ]
    part = coordinator.parts["alpha"]
    assert rows["update"].sha256 == part.complete.sha256 and rows["update"].masked is True
    assert rows["update"].size == rows["update"].bytes == len(part.received)
    assert rows["result"].said == {"sha256": part.complete.sha256} and rows["result"].masked is None
    assert {m.run for m in record.outgoing.sent()} == {"run1"} and {m.tries for m in record.outgoing.sent()} == {1}
    assert {c.kind for c in record.outgoing.counted()} >= {"token", "download", "question"}


def test_of_a_plain_round_the_record_has_the_weight_and_the_metrics_that_left(double, noted, party):
    party.policies = {name: {"require_secure": False} for name in NAMES}
    record = noted(double(masked=False))
    rows = {m.kind: m for m in record.outgoing.sent()}
    assert rows["update"].masked is False
    assert rows["update"].said["weight"] == 100  # alpha's examples
    assert rows["update"].said["metrics"]["loss"] == {"sum": 2.5, "count": 10.0}
    (asked,) = record.assignments()
    assert asked.state == "delivered" and asked.about.task == "digits" and asked.ended_at


@pytest.mark.parametrize("masked", [True, False])
def test_the_record_says_whether_the_coordinator_can_read_a_count(open_record, masked: bool):
    record = open_record()
    terms = SecureTerms(cohort=NAMES, threshold=2, min_clients=3, clip_value=8.0) if masked else None
    record.add_assignment(ROUND_0.model_copy(update={"secure": terms}))
    address = f"http://coordinator/v1/assignments/{ROUND_0.id}/preparation"
    record.outgoing.add(httpx.Request("POST", address, json={"fence": 1, "count": 317}))
    (message,) = record.outgoing.sent()
    assert (message.kind, message.masked, message.said) == ("preparation", masked, None if masked else {"weight": 317})


def test_a_message_is_on_the_record_before_its_first_byte_leaves(open_record):
    record, seen = open_record(), []
    script = Script(lambda request: seen.append([m.kind for m in record.outgoing.sent()]) or ok({"accepted": True}))
    script.link.before_sending = record.outgoing.add
    script.link.signed("/v1/assignments/r.1.1.alpha/failure", b'{"fence":1,"code":"x","detail":"y"}', Accepted)
    assert seen == [["failure"]]
    assert record.outgoing.sent()[0].said == {"code": "x", "detail": "y"}


def test_nothing_is_sent_that_cannot_be_recorded(tmp_path, open_record):
    (tmp_path / FILE).write_text("no database" * 100)
    script = Script(ok({"accepted": True}))
    script.link.before_sending = open_record().outgoing.add
    with pytest.raises(OperatorError, match="cannot be used"):
        script.link.signed("/v1/assignments/r.1.1.alpha/answers/advert", b"{}", Accepted)
    assert script.requests == [] and script.tokens == 0


def test_a_thread_that_outlives_the_agent_sends_nothing(open_record):
    record = open_record()
    record.close()
    with pytest.raises(Unavailable, match="the agent is stopping"):
        record.outgoing.add(httpx.Request("POST", "http://c/v1/agent/poll", content=b"{}"))


def test_the_same_bytes_again_are_one_row_with_one_more_try(open_record):
    record = open_record()
    script = Script(httpx.ConnectError("away"), httpx.ReadError("lost"), ok({"accepted": True}))
    script.link.before_sending = record.outgoing.add
    script.link.signed("/v1/assignments/r.1.1.alpha/answers/advert", b"12345", Accepted)
    (row,) = record.outgoing.sent()
    assert (row.tries, row.size, row.bytes) == (3, 5, 15)


def test_a_message_that_is_not_known_is_on_the_record_too():
    out = describe(httpx.Request("POST", "http://x/v1/assignments/a/later", content=b"abc"))
    assert out.kind == "other" and out.said == {"request": "POST /v1/assignments/a/later"} and not out.counted
    assert describe(httpx.Request("POST", "http://x/v1/assignments/a/answers/later", content=b"abc")).kind == "other"
    assert out.kind in KINDS


# Consent


def test_a_run_waits_for_its_sites_consent_and_then_continues(double, noted, party):
    party.policies["alpha"] = {"ask": True}
    coordinator, record = double(), party.site("alpha").record

    def answer():
        until(lambda: any(a.state == "waiting" for a in record.assignments()), "a question")
        before.extend(m.kind for m in record.outgoing.sent())
        record.decide("run1", "approved")

    before = []
    somebody = threading.Thread(target=answer)
    somebody.start()
    noted(coordinator)
    somebody.join()
    assert before == []  # nothing was sent, and the model was not downloaded
    assert coordinator.totals()[1].clients == 4 and record.assignments()[0].state == "delivered"


def test_a_run_that_is_denied_gets_a_reason(double, party):
    party.policies["alpha"] = {"ask": True}
    coordinator, site = double(), party.site("alpha")
    site.record.consent(coordinator.assignments["alpha"])
    site.record.decide("run1", "denied")
    party.talk(coordinator, "alpha")
    failure = coordinator.parts["alpha"].failure
    assert failure.code == "privacy_refusal:policy_ask" and failure.detail.endswith("run run1 was denied at this site")
    assert party.trainers["alpha"].jobs == [] and site.record.assignments()[0].state == "refused"


def test_consent_is_to_what_was_shown_and_other_terms_are_asked_again(open_record):
    record = open_record()
    assert record.consent(A) == "waiting"
    record.decide("r", "approved", terms_of(A))
    changed = A.model_copy(update={"train": A.train.model_copy(update={"epochs": 9})})
    assert record.consent(A) == "approved" and record.consent(changed) == "waiting"
    later = A.model_copy(update={"round": 2, "model": "1" * 64, "id": "r.2.1.alpha"})
    assert record.consent(later) == "approved"  # another round of the same run
    with pytest.raises(NotFound):
        record.decide("r", "approved", "of no question")
    assert open_record().consent(changed) == "waiting"  # after a restart


ROUND_0 = A.model_copy(update={"run": "r-0123abcd", "round": 0, "kind": Kind.CREATE, "preparation": Preparation()})
SHARING = CustomAlgorithm.model_construct(name="model.shared", sha256="0" * 64, options={}, sends=())
VALUES = A.model_copy(update={"id": "values", "run": "r-0123abcd.1", "custom": SHARING})


def test_one_approval_covers_the_shared_values_and_the_settings_of_the_script(open_record):
    record = open_record()
    record.request(ROUND_0)
    record.decide(ROUND_0.run, "approved")
    assert record.consent(VALUES) == "approved"
    assert record.consent(VALUES.model_copy(update={"run": "r-0123abcd.2", "task_sha256": "other"})) == "waiting"

    train = A.train.model_copy(update={"epochs": 3})
    round_1 = A.model_copy(update={"id": "1", "run": ROUND_0.run, "train": train, "metrics": ("f1",)})
    record.add_assignment(round_1)
    assert record.consent(round_1) == "approved"
    assert record.consent(VALUES.model_copy(update={"run": "r-0123abcd.3"})) == "waiting"


def test_an_approval_that_has_not_mentioned_shared_values_does_not_cover_them(open_record):
    record = open_record()
    record.request(ROUND_0.model_copy(update={"preparation": None}))
    record.decide(ROUND_0.run, "approved")
    record.add_assignment(ROUND_0)
    assert record.consent(VALUES) == "waiting"


@pytest.mark.parametrize("decision", ["approved", "denied"])
def test_a_decision_holds_when_the_learning_rate_changes(open_record, decision):
    record = open_record()
    record.consent(A)
    record.decide("r", decision)
    for factor in (0.5, 2):  # decay and warm-up
        scheduled = A.model_copy(update={"train": A.train.model_copy(update={"lr": A.train.lr * factor})})
        assert record.consent(scheduled) == decision
    assert len(record.consents()) == 1


STORED_TERMS = {  # of `A`, as earlier releases stored them
    "with the learning rate": "b86fb3b523833a23431537bd4d5e21609c6ca6a8920a531b7d24ef0707f06c44",
    "in a round": "92afee4177fe6134b0b29691e36b7d98fc1aa125694545c3870d4883cab29a01",
    "before the optimizer": "a55d109cc537add7ba6460d345969731bdf4beb31397671df42a02da3e681693",
    "before the script": "58c7dc31652dfef5c14d4bb393b1c7fb45b89f2a8a4e3dbd61e9e61680b0f055",
    "before both": "4c331364ada733780d13fda9a4a7a865a9830c9b49a7f761ebd7b0a546e1f6ec",
}


@pytest.mark.parametrize("form", STORED_TERMS)
@pytest.mark.parametrize("decision", ["approved", "denied"])
def test_a_decision_that_an_earlier_release_stored_still_holds(open_record, decision, form):
    record = open_record()
    with record.file.write() as sql:
        sql.execute("INSERT INTO consent VALUES ('r', ?, ?, '', '')", (STORED_TERMS[form], decision))
    assert record.consent(A) == decision
    assert len(record.consents()) == 1


def test_denying_an_older_request_ends_a_later_approval(open_record):
    record = open_record()
    changed = A.model_copy(update={"train": A.train.model_copy(update={"epochs": 9})})
    record.consent(A)
    record.consent(changed)
    record.decide("r", "approved", terms_of(changed))
    record.decide("r", "denied", terms_of(A))
    assert record.consent(changed) == "denied"


def test_a_bound_that_follows_the_updates_is_not_asked_again():
    def of(clip_norm, adaptive):
        dp = Dp(mode="central", clip_norm=clip_norm, noise_multiplier=1.0, adaptive=adaptive)
        return terms_of(A.model_copy(update={"dp": dp}))

    assert of(1.0, True) == of(2.0, True) and of(1.0, False) != of(2.0, False)


# Stop switch


def test_stopping_ends_current_work_and_only_reports_that(double, party):
    coordinator, site = double(), party.site("alpha")
    link = coordinator.link("alpha")
    link.before_sending = site.before_sending
    party.trainers["alpha"].hold.clear()
    talk = party.conversation(coordinator, "alpha", link)
    thread = threading.Thread(target=talk.run, daemon=True)
    thread.start()
    assert party.trainers["alpha"].started.wait(60)
    site.switch.stop("a test")
    thread.join(60)  # its heartbeat detects the switch
    assert not thread.is_alive()
    assert coordinator.parts["alpha"].failure.code == "privacy_refusal:policy_stopped"
    assert [m.kind for m in site.record.outgoing.sent()][:1] == ["failure"]


# Receipts


@pytest.fixture
def receipt(party):
    site = party.site("alpha")
    site.record.add_assignment(A)
    for what in ("answers/advert", "answers/shares", "failure"):
        body = b'{"fence":1,"code":"x","detail":"y"}'
        site.before_sending(httpx.Request("POST", f"http://x/v1/assignments/{A.id}/{what}", content=body))
    site.before_sending(httpx.Request("GET", "http://x/v1/blobs/0"))

    def make(month=""):
        return make_receipt(site.settings, site.identity, site.record, site.ledger, month)

    return make


def test_a_receipt_says_what_left_and_its_signature_holds(receipt, identities):
    found = verify_receipt(receipt())
    assert verify_receipt(receipt().decode().encode("utf-16"))["sent"] == found["sent"]  # as PowerShell saves it
    assert found["client"] == "alpha" and found["fingerprint"] == identities["alpha"].fingerprint
    assert [m["kind"] for m in found["sent"]] == ["advert", "shares", "failure"]
    assert found["asked"][0]["about"]["run"] == "r" and [c["kind"] for c in found["counted"]] == ["download"]


def test_the_request_and_the_receipt_have_the_question_in_words_with_requester_and_purpose(party):
    site = party.site("alpha")
    dictionary = json.dumps({"outcome": "ill", "columns": {"sbp": {"label": "Blood pressure"}, "ill": {}}})
    custom = CustomAlgorithm(name="study.curves", sha256="0" * 64, options={"dictionary": dictionary})
    asked = A.model_copy(update={"custom": custom})
    site.record.add_assignment(asked)
    (folder := site.settings.directory / FOLDER).mkdir(exist_ok=True)
    (folder / "r.json").write_text('{"requested_by": "mei", "description": "For the audit"}')
    expected = ["mei", "For the audit", "Additive curves that predict ill from Blood pressure (sbp)"]
    assert [text for _, text in request_in_words(asked, site.settings, site.record)[:3]] == expected
    signed = verify_receipt(make_receipt(site.settings, site.identity, site.record, site.ledger))["requests"]["r"]
    assert [signed[key] for key in ("requested_by", "description", "question")] == expected


def test_a_receipt_that_was_changed_anywhere_is_refused(receipt):
    data = receipt()
    found = json.loads(data)
    found["sent"][2]["bytes"] -= 1
    for changed in (json.dumps(found).encode(), data.replace(b'"month":null', b'"month":"2026-11"'), data[:-20], b"[]"):
        with pytest.raises(OperatorError, match=r"signature is wrong|not a receipt"):
            verify_receipt(changed)


def test_a_receipt_signed_by_another_key_names_that_key(receipt):
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    from murmur.clients.site.receipt import _signed
    from murmur.protocol.encoding import b64

    other = Identity(Ed25519PrivateKey.generate())
    body = {k: v for k, v in json.loads(receipt()).items() if k != "signature"} | {"public_key": other.public_b64}
    forged = json.dumps({**body, "signature": b64(other.key.sign(_signed(body)))}).encode()
    assert verify_receipt(forged)["fingerprint"] == other.fingerprint


def test_a_receipt_of_a_month_has_that_month_alone(receipt):
    now = time.strftime("%Y-%m", time.gmtime())
    assert len(verify_receipt(receipt(now))["sent"]) == 3
    assert verify_receipt(receipt("2020-12"))["sent"] == verify_receipt(receipt("2020-12"))["counted"] == []
    with pytest.raises(OperatorError, match="2026-11"):
        receipt("November")


def test_the_rows_of_release_0_7_0_stay_protected(tmp_path: Path):
    rows = Rows.of((bytes([row]) for row in range(40)), 40)
    with closing(sqlite3.connect(tmp_path / "record")) as sql, sql:
        sql.execute("CREATE TABLE row_set (digest TEXT PRIMARY KEY, examples INTEGER, hashes BLOB)")
        sql.execute("CREATE TABLE run_rows (run TEXT, digest TEXT, left_out TEXT, is_protected INTEGER)")
        sql.execute("INSERT INTO row_set VALUES (?, ?, ?)", (rows.digest, rows.examples, rows.content))
        sql.execute("INSERT INTO run_rows VALUES ('first', ?, '[3]', 1)", (rows.digest,))

    for _ in range(2):
        with closing(Record(tmp_path / "record")) as record:
            trained = TrainedRows(record)
            assert trained.selections_of("first") == {"train": Selection(rows.digest, (3,), Protection.HASHED)}
            assert trained.of_size(range(100), "train") == [rows]
