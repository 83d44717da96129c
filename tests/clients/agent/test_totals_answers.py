"""A site follows only answers that their sites have signed, and only for totals."""

from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from murmur.clients.agent import totals_answers
from murmur.clients.agent.peer_journal import PeerJournal
from murmur.clients.agent.totals_answers import OwnAnswer
from murmur.clients.settings import SitePolicy
from murmur.protocol.algorithms import CustomAlgorithm
from murmur.protocol.encoding import b64
from murmur.protocol.errors import PrivacyRefusal, Unavailable
from murmur.protocol.evaluation.question import Question
from murmur.protocol.messages import Assignment, Kind, SecureTerms
from murmur.protocol.recipes.training import Train
from murmur.protocol.run_kinds import EVALUATION, SHARED
from murmur.protocol.totals_answers import SignedAnswer

KEY, OTHER_KEY = Ed25519PrivateKey.generate(), Ed25519PrivateKey.generate()
PUBLIC_KEY = KEY.public_key().public_bytes_raw()
YES, NO = SignedAnswer.sign("d", "yes", 1, KEY), SignedAnswer.sign("d", "no", 2, KEY)
TRAINING = Assignment(
    id="x", fence=1, run="r", round=1, attempt=1, kind=Kind.TRAIN, task="t", model="0" * 64, model_bytes=1,
    train=Train(), mu=0, weighting="uniform", max_weight=1, metrics=(), seed=0, patience_s=1,
    secure=SecureTerms(cohort=(*"abcd",), threshold=3, min_clients=3, clip_value=1),
)  # fmt: skip


@pytest.fixture
def journal(tmp_path: Path) -> PeerJournal:
    journal = PeerJournal(tmp_path)
    journal.remember_peers({"d": PUBLIC_KEY})
    return journal


def of_algorithm(name: str, run: str) -> Assignment:
    options = {"question": Question(model="a" * 64).model_dump_json()}
    custom = CustomAlgorithm(name=name, sha256="a" * 64, model=(), options=options)
    return TRAINING.model_copy(update={"run": run, "custom": custom})


@pytest.mark.parametrize(
    "forged",
    [
        SignedAnswer.sign("d", "yes", 9, OTHER_KEY),
        SignedAnswer.sign("d", "yes", 9, OTHER_KEY).model_copy(update={"public_key": b64(PUBLIC_KEY)}),
        SignedAnswer.sign("e", "yes", 9, KEY).model_copy(update={"site": "d"}),
        SignedAnswer.sign("stranger", "yes", 9, OTHER_KEY),
        NO.model_copy(update={"answer": "yes"}),
        YES.model_copy(update={"number": 9}),
        YES.model_copy(update={"public_key": "?"}),
    ],
)
def test_a_forged_answer_does_not_count(journal: PeerJournal, forged: SignedAnswer):
    assert journal.answers.learn([forged], SitePolicy()) == {}


def test_an_answer_stays_until_a_newer_one_withdraws_it(journal: PeerJournal, tmp_path: Path):
    assert journal.answers.learn([YES], SitePolicy()) == {"d": "yes"}
    assert PeerJournal(tmp_path).answers.learn([], SitePolicy()) == {"d": "yes"}
    assert journal.answers.learn([NO], SitePolicy()) == {"d": "no"}
    assert PeerJournal(tmp_path).answers.learn([YES], SitePolicy()) == {"d": "no"}


def test_the_policys_key_decides(journal: PeerJournal):
    journal.answers.learn([YES], SitePolicy())
    policy = SitePolicy(trusted={"d": b64(OTHER_KEY.public_key().public_bytes_raw())})
    assert journal.answers.learn([], policy) == {}
    assert journal.answers.learn([SignedAnswer.sign("d", "no", 0, OTHER_KEY)], policy) == {"d": "no"}


@pytest.mark.parametrize(
    ("answer", "listed", "is_allowed"),
    [("yes", "", True), ("coordinator", "", True), ("no", "", False), ("unanswered", "", False), ("no", "d", False)],
)
def test_an_answer_decides_about_another_pool(tmp_path: Path, answer, listed: str, is_allowed: bool):
    journal = PeerJournal(tmp_path, totals_agreed=listed)
    journal.remember_sum(of_algorithm(EVALUATION, "first"), "abcd")
    if is_allowed:
        journal.remember_sum(of_algorithm(EVALUATION, "second"), "abc", {"d": answer})
    else:
        with pytest.raises(PrivacyRefusal, match="would reveal d"):
            journal.remember_sum(of_algorithm(EVALUATION, "second"), "abc", {"d": answer})


@pytest.mark.parametrize("algorithm", ["", "own.statistic", "study.statistics"])
def test_no_answer_lets_another_kind_of_sum_be_subtracted(journal: PeerJournal, algorithm: str):
    first = of_algorithm(algorithm, "first") if algorithm else TRAINING
    journal.remember_sum(first, "abcd")
    with pytest.raises(PrivacyRefusal, match="subtract"):
        journal.check_sum(first.model_copy(update={"run": "second", "mu": 1}), "abc", dict.fromkeys("abcd", "yes"))


@pytest.mark.parametrize("answer", ["yes", "coordinator"])
def test_shared_values_may_show_a_site_that_lets_everybody_learn_its_totals(journal: PeerJournal, answer: str):
    journal.remember_sum(of_algorithm(SHARED, "first"), "abcd")
    with nullcontext() if answer == "yes" else pytest.raises(PrivacyRefusal, match="values of d"):
        journal.check_sum(of_algorithm(SHARED, "second"), "abc", {"d": answer})


def test_a_site_sends_each_change_once_and_again_after_an_outage(party, monkeypatch: pytest.MonkeyPatch):
    sent: list[SignedAnswer] = []

    def signed(_path, body, _kind, tries):
        if link.is_down:
            raise Unavailable
        sent.append(SignedAnswer.model_validate_json(body))

    monkeypatch.setattr(totals_answers, "RETRY_S", 0.0)
    link = SimpleNamespace(interruptions=0, is_down=False, signed=signed)
    site = party.site("alpha")
    own = OwnAnswer("alpha", site.identity, site.memory)
    for answer in ("unanswered", "yes", "yes"):
        own.send_if_due(link, answer)
    link.interruptions += 1
    own.send_if_due(link, "yes")

    for link.is_down in (True, False):
        own.send_if_due(link, "unanswered")
    assert [signed.answer for signed in sent] == ["yes", "yes", "unanswered"]
    assert sent[2].replaces(sent[1]) and sent[2].is_signed_by(site.identity.public_key)
