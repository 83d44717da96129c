import json

import pytest

from murmur.clients.agent import peer_journal as memory_module
from murmur.clients.agent.peer_journal import PeerJournal
from murmur.clients.settings import SitePolicy
from murmur.protocol.algorithms import CustomAlgorithm
from murmur.protocol.encoding import b64, canonical_json, fingerprint, sha256_hex
from murmur.protocol.errors import OperatorError, PrivacyRefusal
from murmur.protocol.evaluation.question import Question
from murmur.protocol.messages import Assignment, Kind, SecureTerms
from murmur.protocol.recipes.training import Train
from murmur.protocol.run_kinds import EVALUATION

OLD, NEW = bytes(range(32)), bytes(32)


def assignment(round=1, kind=Kind.TRAIN, attempt=1, **changes):
    return Assignment(
        id="x", fence=1, run="r", round=round, attempt=attempt, kind=kind, task="t", model=f"{round:064x}",
        model_bytes=1, train=Train(), mu=0, weighting="uniform", max_weight=1, metrics=(), seed=0, patience_s=1,
        secure=None,
    ).model_copy(update=changes)  # fmt: skip


def test_what_is_remembered_survives_a_restart(tmp_path):
    memory = PeerJournal(tmp_path)
    memory.remember_peers({"beta": OLD})
    memory.join("aa")
    memory.remember_sum(assignment(), ["b", "a"])
    again = PeerJournal(tmp_path)
    assert again.peers == {"beta": OLD} and again.has_joined("aa") and not again.has_joined("bb")
    again.check_sum(assignment(attempt=2), ["a", "b"])
    with pytest.raises(PrivacyRefusal, match="summed with 2 sites"):
        again.check_sum(assignment(attempt=2), ["a", "b", "c"])


def test_other_rounds_are_other_sums(tmp_path):
    memory = PeerJournal(tmp_path)
    memory.remember_sum(assignment(), ["a", "b"])
    memory.check_sum(assignment(round=2), ["a"])
    memory.check_sum(assignment(kind=Kind.EVALUATE), ["a"])


@pytest.mark.parametrize("changes", [{"run": "r2"}, {"run": "r2", "round": 7}, {"run": "r2", "max_weight": 9}], ids=str)
def test_a_second_run_of_the_same_work_is_the_same_update(tmp_path, changes):
    memory = PeerJournal(tmp_path)
    memory.remember_sum(assignment(), ["a", "b", "c"])
    again = assignment(**changes).model_copy(update={"model": assignment().model})
    memory.check_sum(again, ["c", "b", "a"])
    with pytest.raises(
        PrivacyRefusal, match="on this model with these settings was already summed with 3 sites"
    ) as refused:
        PeerJournal(tmp_path).check_sum(again, ["a", "b"])
    assert refused.value.reason == "summed_before"


@pytest.mark.parametrize(
    "changes",
    [
        {"metrics": ("loss",)},
        {"weighting": "examples"},
        {"train": Train(micro_batch=32)},
        {"kind": Kind.EVALUATE, "seed": 1, "metrics": ("loss",)},
    ],
    ids=str,
)
def test_settings_that_change_no_number_are_no_way_around(tmp_path, changes):
    memory, kind = PeerJournal(tmp_path), changes.get("kind", Kind.TRAIN)
    memory.remember_sum(assignment(kind=kind, metrics=("accuracy",)), ["a", "b", "c"])
    with pytest.raises(PrivacyRefusal, match="was already summed with 3 sites"):
        memory.check_sum(assignment(run="r2", **changes), ["a", "b"])


def test_a_statistic_is_summed_again_over_the_same_clients_or_enough_others(tmp_path):
    custom = CustomAlgorithm(name="mean", sha256="a" * 64, model=())
    terms = SecureTerms(cohort=("a", "b", "c"), threshold=2, min_clients=3, clip_value=1)
    first, ten = assignment(custom=custom, secure=terms), [f"c{n}" for n in range(10)]
    PeerJournal(tmp_path).remember_sum(first, ten)
    memory = PeerJournal(tmp_path)  # after a restart
    again = assignment(run="r2", round=4, seed=7, custom=custom, secure=terms)
    memory.check_sum(again, ten)
    memory.check_sum(again, ten[3:])
    memory.check_sum(again, ["x", *ten[2:]])
    for others in (ten[1:], [*ten, "x"], ["x", *ten[1:]]):
        with pytest.raises(PrivacyRefusal, match="earlier sums would reveal the values of"):
            memory.check_sum(again, others)
    memory.check_sum(assignment(run="r2", round=4, seed=7), ten[1:])  # another training, because the seed differs


def test_sums_that_an_earlier_release_noted_still_count(tmp_path):
    old = sha256_hex(canonical_json(["t", "train", f"{1:064x}", assignment().settings_sha256()]))
    names = sha256_hex(canonical_json(["a", "b", "c"]))
    (tmp_path / "journal.json").write_text(json.dumps({"computed": {old: f"3 {names}"}}))
    with pytest.raises(PrivacyRefusal, match="was already summed with 3 sites"):
        PeerJournal(tmp_path).check_sum(assignment(run="r2"), ["a", "b"])


@pytest.mark.parametrize(
    "changes", [{"seed": 1}, {"mu": 0.5}, {"task": "u"}, {"model": "f" * 64}, {"kind": Kind.EVALUATE}], ids=str
)
def test_other_work_is_another_update(tmp_path, changes):
    memory = PeerJournal(tmp_path)
    memory.remember_sum(assignment(), ["a", "b", "c"])
    memory.check_sum(assignment(run="r2").model_copy(update=changes), ["a", "b"])


@pytest.mark.parametrize("changes", [{"seed": 1}, {"model": "f" * 64}], ids=str)
def test_within_a_round_other_settings_are_no_way_around(tmp_path, changes):
    memory = PeerJournal(tmp_path)
    memory.remember_sum(assignment(), ["a", "b", "c"])
    with pytest.raises(PrivacyRefusal, match="update of round 1 was already summed with 3 sites"):
        memory.check_sum(assignment(attempt=2, **changes), ["a", "b"])


def test_of_two_runs_at_the_same_time_the_second_is_refused_where_its_sum_would_be_opened(tmp_path):
    memory = PeerJournal(tmp_path)
    one, other = assignment(), assignment(run="r2")
    memory.check_sum(one, ["a", "b", "c"])
    memory.check_sum(other, ["a", "b"])  # nothing was unmasked yet
    memory.remember_sum(one, ["a", "b", "c"])
    with pytest.raises(PrivacyRefusal):
        memory.remember_sum(other, ["a", "b"])
    PeerJournal(tmp_path).check_sum(one, ["a", "b", "c"])  # the first entry is kept


def test_the_journal_of_release_0_1_0_is_understood(tmp_path):
    (tmp_path / "journal.json").write_text('{"joined": ["aa"], "summed": {"r/1/train": ["a", "b"]}}')
    memory = PeerJournal(tmp_path)
    memory.check_sum(assignment(), ["b", "a"])
    with pytest.raises(PrivacyRefusal, match="summed with 2 sites"):
        memory.check_sum(assignment(), ["a", "c"])
    memory.join("bb")
    with pytest.raises(PrivacyRefusal, match="summed with 2 sites"):
        PeerJournal(tmp_path).check_sum(assignment(), ["a", "c"])


def test_a_large_cohort_takes_one_line_of_the_journal(tmp_path):
    memory = PeerJournal(tmp_path)
    memory.remember_sum(assignment(), [f"client-{i}" for i in range(10_000)])
    assert (tmp_path / "journal.json").stat().st_size < 500


def test_a_key_is_trusted_on_first_use_and_then_for_good(tmp_path):
    memory = PeerJournal(tmp_path)
    memory.check_peers({"beta": OLD}, SitePolicy())
    memory.remember_peers({"beta": OLD})
    memory.check_peers({"beta": OLD, "gamma": NEW}, SitePolicy())
    with pytest.raises(PrivacyRefusal, match=f"beta takes part with the key {fingerprint(NEW)}") as refused:
        memory.check_peers({"beta": NEW}, SitePolicy())
    assert refused.value.reason == "changed_key"


def test_the_policy_file_overrides_what_was_seen(tmp_path):
    memory = PeerJournal(tmp_path)
    memory.remember_peers({"beta": OLD})
    memory.check_peers({"beta": NEW}, SitePolicy(trusted={"beta": b64(NEW)}))
    with pytest.raises(PrivacyRefusal) as refused:
        memory.check_peers({"beta": OLD}, SitePolicy(trusted={"beta": b64(NEW)}))
    assert refused.value.reason == "untrusted"


def test_a_site_may_take_no_new_keys(tmp_path):
    memory = PeerJournal(tmp_path)
    memory.remember_peers({"beta": OLD})
    memory.check_peers({"beta": OLD}, SitePolicy(accept_new=False))
    with pytest.raises(PrivacyRefusal) as refused:
        memory.check_peers({"beta": OLD, "gamma": NEW}, SitePolicy(accept_new=False))
    assert refused.value.reason == "untrusted" and "gamma" in refused.value.detail


@pytest.mark.parametrize("name", ["peers.json", "journal.json", "journal.log"])
@pytest.mark.parametrize("content", ["{", "[]", '"a"', "\udcff"])
def test_a_damaged_file_stops_the_agent(tmp_path, name, content):
    (tmp_path / name).write_bytes(content.encode(errors="surrogateescape") + b"\n")
    with pytest.raises(OperatorError, match=name):
        PeerJournal(tmp_path)


@pytest.mark.parametrize("peers", [{"beta": "not base64"}, {"beta": 5}])
def test_a_key_file_with_other_values_stops_the_agent(tmp_path, peers):
    (tmp_path / "peers.json").write_text(json.dumps(peers))
    with pytest.raises(OperatorError, match="peers"):
        PeerJournal(tmp_path)


def test_the_journal_does_not_grow_for_ever(tmp_path, monkeypatch):
    monkeypatch.setattr(memory_module, "MAX_ENTRIES", 3)
    memory = PeerJournal(tmp_path)
    for i in range(5):
        memory.join(str(i))
        memory.remember_sum(assignment(round=i + 1), ["a"])
    assert [memory.has_joined(str(i)) for i in range(5)] == [False, False, True, True, True]
    PeerJournal(tmp_path).join("5")
    journal = json.loads((tmp_path / "journal.json").read_text())
    assert journal["joined"] == ["3", "4", "5"] and list(journal["summed"]) == ["r/3/train", "r/4/train", "r/5/train"]
    assert len(journal["computed"]) == 3 and (tmp_path / "journal.log").read_bytes() == b""


def test_entries_are_appended_until_the_log_is_full(tmp_path, monkeypatch):
    monkeypatch.setattr(memory_module, "MAX_LOG_LINES", 2)
    memory, lines = PeerJournal(tmp_path), []
    for name in "abcde":
        memory.join(name)
        lines.append((tmp_path / "journal.log").read_text().count("\n"))
    assert lines == [0, 1, 2, 0, 1] and all(map(PeerJournal(tmp_path).has_joined, "abcde"))


def test_a_line_that_a_crash_cut_off_does_not_damage_later_ones(tmp_path):
    (tmp_path / "journal.log").write_text('{"joined": ["a"]}\n{"joined": ["b')
    memory = PeerJournal(tmp_path)
    memory.join("c")
    memory.join("d")
    assert [*map(PeerJournal(tmp_path).has_joined, "abcd")] == [True, False, True, True]


def test_all_analyses_of_a_study_have_the_same_sites_until_three_more_join(tmp_path):
    def analysis(name: str, sha256: str, sites: str):
        terms = SecureTerms(cohort=tuple(sites), threshold=3, min_clients=len(sites), clip_value=1)
        custom = CustomAlgorithm(name=f"study.{name}", sha256=sha256 * 64, model=())
        return assignment(run=sites, seed=len(sites), custom=custom, secure=terms), sites

    PeerJournal(tmp_path).remember_sum(*analysis("statistics", "a", "abc"))
    with pytest.raises(PrivacyRefusal, match="would reveal those of d:"):
        PeerJournal(tmp_path).check_sum(*analysis("regression", "b", "abcd"))
    PeerJournal(tmp_path).check_sum(*analysis("statistics", "a", "abcdef"))
    with pytest.raises(PrivacyRefusal, match="groups of 4"):
        PeerJournal(tmp_path, 4).check_sum(*analysis("statistics", "a", "abcdef"))


def test_a_clone_without_one_site_needs_its_consent(tmp_path):
    terms = SecureTerms(cohort=tuple("abcd"), threshold=3, min_clients=3, clip_value=1)
    PeerJournal(tmp_path).remember_sum(assignment(secure=terms), "abcd")
    clone = assignment(run="r2", mu=0.1, secure=terms)
    with pytest.raises(PrivacyRefusal, match="differs only by d,"):
        PeerJournal(tmp_path).check_sum(clone, "abc")
    PeerJournal(tmp_path, totals_agreed=["d"]).check_sum(clone, "abc")
    PeerJournal(tmp_path).check_sum(clone, "abcd")
    PeerJournal(tmp_path).check_sum(clone, "abcdefg")
    PeerJournal(tmp_path).check_sum(clone.model_copy(update={"model": "f" * 64}), "abc")

    with_other_seed = clone.model_copy(update={"seed": 9})
    journal = PeerJournal(tmp_path)
    journal.check_sum(with_other_seed, "abc")
    journal.require(3, (), is_strict=True)
    with pytest.raises(PrivacyRefusal, match="differs only by d,"):
        journal.check_sum(with_other_seed, "abc")


def test_evaluations_of_a_task_pool_the_same_sites_and_external_ones_do_not_count(tmp_path):
    def evaluation(run, external=""):
        options = {"question": Question(model=run * 64, external=[*external]).model_dump_json()}
        return assignment(run=run, custom=CustomAlgorithm(name=EVALUATION, sha256="a" * 64, model=(), options=options))

    memory = PeerJournal(tmp_path)
    with pytest.raises(PrivacyRefusal, match="2"):
        memory.check_sum(evaluation("1", external="cd"), "abcd")
    memory.remember_sum(evaluation("1", external="d"), "abcd")
    memory.check_sum(evaluation("2"), "abc")
    memory.check_sum(evaluation("2"), "abcdef")
    with pytest.raises(PrivacyRefusal, match=r"would reveal d: pool the same sites as before \(a, b, c\)"):
        memory.check_sum(evaluation("2"), "abcd")
    PeerJournal(tmp_path, totals_agreed=["d"]).check_sum(evaluation("2"), "abcd")
