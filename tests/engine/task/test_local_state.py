import errno
import os
import time

import numpy as np
import pytest

from murmur.engine.task import local_state
from murmur.engine.task.local_state import RETENTION_S, IndexedLocalState, LocalState, is_large_and_dispensable
from murmur.protocol.system.files import file_checksum
from murmur.protocol.tensors import Layout, TensorSpec, write_file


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


def keep_unsynced(own, tmp_path, round):
    path = tmp_path / "new"
    path.write_text(f"r after {round}")
    own.adopt("r", round, path, checksum=file_checksum(path))


def test_a_state_that_syncs_later_is_on_disk_before_the_next_is_adopted(tmp_path, monkeypatch):
    synced = []
    monkeypatch.setattr(local_state, "sync_file", lambda path: synced.append(path.name))
    own = LocalState(tmp_path / "own")
    keep_unsynced(own, tmp_path, 1)
    assert own.before("r", 2).read_text() == "r after 1"
    assert synced == []

    keep_unsynced(own, tmp_path, 2)
    keep_unsynced(own, tmp_path, 3)
    assert synced == ["r.1.safetensors", "r.2.safetensors"]
    own.sync("r")
    assert left(tmp_path / "own") == ["r.2.safetensors", "r.3.safetensors"]


@pytest.mark.parametrize(("on_disk", "lost"), [("r after 2", None), ("", 2), ("r \0\0\0\0\0 2", 2)])
def test_a_killed_agent_keeps_an_unsynced_state_unless_a_power_loss_has_damaged_it(tmp_path, on_disk, lost):
    own = LocalState(tmp_path / "own")
    keep_unsynced(own, tmp_path, 1)
    keep_unsynced(own, tmp_path, 2)
    own.before("r", 3).write_text(on_disk)

    restarted = LocalState(tmp_path / "own")
    restarted.recover()
    assert restarted.lost_before("r", 3) == lost
    assert restarted.before("r", 3).read_text() == ("r after 1" if lost else "r after 2")
    assert not [*tmp_path.glob("own/*.unsynced")]


def test_a_state_that_the_disk_fails_to_store_counts_as_lost(tmp_path, monkeypatch):
    def fail(path):
        raise OSError(errno.EIO, "Input/output error")

    own = LocalState(tmp_path / "own")
    keep_unsynced(own, tmp_path, 1)
    monkeypatch.setattr(local_state, "sync_file", fail)
    assert own.sync("r") == [1]
    assert (own.before("r", 2), own.lost_before("r", 2)) == (None, 1)


@pytest.mark.parametrize(
    ("name", "size", "expected"), [("kept/m", 1 << 24, True), ("kept/m", 1000, False), ("local/head", 1 << 24, False)]
)
def test_only_a_large_state_that_a_training_can_do_without_syncs_later(tmp_path, name, size, expected):
    write_file(tmp_path / "own", {name: np.zeros(size, np.uint8)}, Layout((TensorSpec(name, "U8", (size,)),)))
    assert is_large_and_dispensable(tmp_path / "own") is expected


def test_the_state_before_an_unsynced_one_is_not_given_up(tmp_path):
    own = LocalState(tmp_path / "own", spare_bytes=1)
    keep_unsynced(own, tmp_path, 1)
    keep_unsynced(own, tmp_path, 2)
    own.note_counted("r", 2)
    own.give_up_spare_states(1 << 30)
    assert own.before("r", 2).read_text() == "r after 1"

    own.sync("r")
    assert left(tmp_path / "own") == ["r.2.safetensors"]


def test_a_state_that_cannot_be_opened_for_a_moment_is_not_lost(tmp_path, monkeypatch):
    def fail(path):
        raise OSError(errno.EMFILE, "Too many open files")

    own = LocalState(tmp_path / "own")
    keep_unsynced(own, tmp_path, 1)
    with monkeypatch.context() as patch, pytest.raises(OSError, match="Too many"):
        patch.setattr(local_state, "sync_file", fail)
        own.sync("r")
    assert own.sync("r") == []
    assert own.before("r", 2).read_text() == "r after 1"
