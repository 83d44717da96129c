import os
import time

from murmur.engine.task.local_state import RETENTION_S, IndexedLocalState, LocalState


def left(folder):
    return sorted(path.name for path in folder.iterdir())


def keep(own, tmp_path, run, round):
    path = tmp_path / "new"
    path.write_text(f"{run} after {round}")
    own.adopt(run, round, path)


def test_a_round_begins_with_what_the_clients_last_one_left(tmp_path):
    own = LocalState(tmp_path / "own")
    assert own.before("r", 1) is None
    keep(own, tmp_path, "r", 1)
    keep(own, tmp_path, "r", 4)
    assert own.before("r", 5).read_text() == "r after 4"
    assert own.before("r", 4).read_text() == "r after 1"  # a retry starts from the same state
    assert own.before("r", 1) is None and own.before("q", 9) is None


def test_a_simulations_folder_is_listed_once_and_again_on_request(tmp_path, monkeypatch):
    another_process = LocalState(tmp_path / "own")
    keep(another_process, tmp_path, "a", 1)
    own = IndexedLocalState(tmp_path / "own")
    assert own.before("a", 2).read_text() == "a after 1"

    with monkeypatch.context() as patch:
        patch.delattr(os, "listdir")
        for round in (2, 3, 7):
            keep(own, tmp_path, "a", round)
        assert own.before("a", 7).read_text() == "a after 3" and own.before("a", 3) is None

    keep(another_process, tmp_path, "b", 7)
    own.list_again()
    assert own.before("b", 8).read_text() == "b after 7"
    assert left(tmp_path / "own") == ["a.3.safetensors", "a.7.safetensors", "b.7.safetensors"]


def test_runs_whose_names_begin_alike_are_two(tmp_path):
    own = LocalState(tmp_path / "own")
    keep(own, tmp_path, "r.2", 1)
    keep(own, tmp_path, "r", 10)
    assert own.before("r", 5) is None
    assert own.before("r", 20).read_text() == "r after 10"
    assert own.before("r.2", 20).read_text() == "r.2 after 1"


def test_two_rounds_of_a_run_are_kept_and_unused_runs_are_deleted_only_on_request(tmp_path):
    own = LocalState(tmp_path / "own")
    for round in (1, 2, 11):
        keep(own, tmp_path, "r", round)
    keep(own, tmp_path, "old", 3)
    assert left(tmp_path / "own") == ["old.3.safetensors", "r.11.safetensors", "r.2.safetensors"]
    long_ago = time.time() - RETENTION_S - 60
    os.utime(tmp_path / "own" / "old.3.safetensors", (long_ago, long_ago))
    reopened = LocalState(tmp_path / "own")  # as by a comparison, or a simulation that is resumed
    assert reopened.before("old", 4) is not None
    reopened.delete_expired()
    assert left(tmp_path / "own") == ["r.11.safetensors", "r.2.safetensors"]


def test_a_state_that_was_set_aside_comes_back_with_its_attempt_until_it_expires(tmp_path):
    own = LocalState(tmp_path / "own")
    keep(own, tmp_path, "r", 1)
    keep(own, tmp_path, "r", 2)
    own.set_aside("r", 2, attempt=1)
    own.bring_back("r", 2, attempt=2)
    assert own.before("r", 3).read_text() == "r after 1"
    own.bring_back("r", 2, attempt=1)
    assert own.before("r", 3).read_text() == "r after 2"

    os.utime(own.before("r", 3), (0, 0))
    own.set_aside("r", 2, attempt=1)
    own.delete_expired()
    assert left(tmp_path / "own") == ["r.1.safetensors"]


def test_the_state_of_a_round_that_did_not_count_is_not_missed(tmp_path):
    own = LocalState(tmp_path)
    own.expect("r", 1)
    own.expect("r", 2)
    assert own.before("r", 3, counted=1) is None
    assert own.lost_before("r", 3) == 1


def test_what_a_round_left_that_did_not_count_is_forgotten(tmp_path):
    own = LocalState(tmp_path / "own")
    for n in (1, 3):
        (tmp_path / "kept").write_text(str(n))
        own.adopt("r", n, tmp_path / "kept")
    assert own.before("r", 4).read_text() == "3"
    assert own.before("r", 4, counted=2).read_text() == "1"
    assert own.before("r", 4).read_text() == "1" and own.before("r", 4, counted=0) is None


def test_older_states_are_kept_while_they_fit_and_those_of_lost_rounds_are_deleted(tmp_path):
    own = LocalState(tmp_path / "own", spare_bytes=2)

    def adopt(round: int) -> list[int]:
        (tmp_path / "new").write_text("x")
        own.adopt("r", round, tmp_path / "new")
        return sorted(int(path.name.split(".")[1]) for path in (tmp_path / "own").iterdir())

    assert [adopt(round) for round in range(1, 7)][-1] == [3, 4, 5, 6]
    assert adopt(4) == [3, 4]
    assert adopt(1) == [1]
