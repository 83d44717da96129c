"""A site reads each file once, also after an interruption, and gets the same examples as without its cache."""

import errno
import json
import os
import signal
import stat
import subprocess
import sys
import threading
from pathlib import Path

import numpy as np
import pytest
import torch

from murmur.engine.task.task import load_task
from murmur.protocol.errors import OperatorError
from murmur.protocol.task_references import CACHE_OPTION
from murmur.tasks.images import Images
from murmur.tasks.prepared import cache, stored_arrays
from murmur.tasks.volumes import Volumes

from .scans import PLAN, images, picture, save, scan, tiny_base, volumes

pytestmark = pytest.mark.release

FILES = 18  # of `images`


@pytest.fixture
def decoded(monkeypatch):
    """The names of the cases that were read from their files."""
    names = []
    for task in (Images, Volumes):

        def read_input(self, case, problems, original=task.read_input):
            names.append(case.name)
            return original(self, case, problems)

        monkeypatch.setattr(task, "read_input", read_input)
    return names


@pytest.fixture
def options(tmp_path):
    folder = str(images(tmp_path / "site"))
    return {"folder": folder, "classes": ["dark", "gray", "light"], "size": 16} | cache_in(tmp_path)


def cache_in(workdir: Path) -> dict:
    return {CACHE_OPTION: str(workdir / "prepared" / "task")}


def start(options: dict, task: str = "images") -> list:
    """Return all that a new task makes of the site's cases."""
    examples, problems = load_task(task, options).site
    arrays = [[array.tolist() for array in example.arrays] for example in examples]
    facts = [(example.case.name, example.split, example.person, example.details) for example in examples]
    return [arrays, facts, [*problems.results()], problems.left_out, problems.cut]


def test_a_second_start_decodes_nothing_and_equals_a_start_without_cache(options, decoded):
    save(scan()[0], Path(options["folder"], "train/dark/scan.nii"))  # it is cut, with a warning
    options["slices"] = 2
    first = start(options)
    assert len(decoded) == FILES + 1 and first[-1] == 1

    assert start(options) == first and len(decoded) == FILES + 1
    assert start(options | {CACHE_OPTION: ""}) == first


def test_only_changed_new_and_unusable_files_are_read_again(options, decoded):
    folder = Path(options["folder"])
    (folder / "train/dark/broken.png").write_text("no image")
    start(options)
    picture(folder / "train/dark/miller0.png", seed=1)
    picture(folder / "train/dark/new.png", seed=2)

    decoded.clear()
    second = start(options)
    assert sorted(decoded) == [f"train/dark/{name}.png" for name in ("broken", "miller0", "new")]
    assert second[2][0].said == "a file can't be read: train/dark/broken.png"
    assert second == start(options) == start(options | {CACHE_OPTION: ""})


@pytest.mark.parametrize(
    ("change", "renews"),
    [({"size": 8}, True), ({"window": [0, 99]}, True), ({"flips": ["vertical"]}, False), ({"tune": "all"}, False)],
)
def test_a_setting_renews_the_entries_if_it_changes_the_input(options, decoded, change, renews):
    start(options)
    start(options | change)
    assert len(decoded) == (2 * FILES if renews else FILES)


def test_a_scan_is_renewed_by_its_mask_its_organs_and_its_plan(tmp_path, decoded):
    folder = volumes(tmp_path / "site", cases=1, tested=1)
    options = PLAN | {"folder": str(folder)} | cache_in(tmp_path)
    first = start(options, "volumes")
    assert start(options, "volumes") == first and len(decoded) == 2

    for change in ({"classes": ["right"]}, {"intensity": [0, 9]}, {"spacing": [2, 2, 2]}):
        decoded.clear()
        start(options | change, "volumes")
        assert len(decoded) == 2

    decoded.clear()
    save(scan()[1][::-1], folder / "labelsTr/miller0.nii.gz")
    assert start(options, "volumes") != first and decoded == ["imagesTr/miller0"]

    labels = {"background": 0, "left": 2, "right": 1}
    (folder / "dataset.json").write_text(json.dumps({"channel_names": {"0": "MRI"}, "labels": labels}))
    start(options, "volumes")
    assert len(decoded) == 3


def test_features_are_computed_once_for_each_base_and_equal_those_without_cache(options, tmp_path, monkeypatch):
    def features(options):
        return load_task("images", options).data("train").variants

    options |= tiny_base(tmp_path / "bases") | {"flips": ["horizontal"]}
    first = features(options)
    assert torch.equal(first, features(options | {CACHE_OPTION: ""}))
    assert features(options | tiny_base(tmp_path / "others", width=8)).shape[-1] == 8

    monkeypatch.setattr(Images, "batch", None)
    assert torch.equal(first, features(options))


KILLED_START = """
import json, os, signal, sys
from murmur.engine.task.task import load_task, show_activity
from murmur.tasks.prepared import cache
cache.SAVE_EVERY_S = 0.0
show_activity(lambda activity: activity.done == 7 and os.kill(os.getpid(), signal.SIGKILL))
load_task("images", json.loads(sys.argv[1])).site
"""


def test_a_killed_start_is_continued(options, decoded, tmp_path):
    killed = subprocess.run([sys.executable, "-c", KILLED_START, json.dumps(options)], check=False)
    assert killed.returncode == -signal.SIGKILL
    (index,) = tmp_path.rglob("*.index")
    index.write_bytes(index.read_bytes() + b'["half a li')

    continued = start(options)
    assert len(decoded) == FILES - 7
    assert continued == start(options | {CACHE_OPTION: ""})


def test_entries_whose_arrays_are_cut_off_are_renewed(options, decoded, tmp_path):
    first = start(options)
    (arrays,) = tmp_path.rglob("*.arrays")
    os.truncate(arrays, arrays.stat().st_size - 1)
    assert start(options) == first and len(decoded) == FILES + 1


def test_a_full_disk_has_a_remedy_and_keeps_the_finished_entries(options, decoded, monkeypatch):
    def append(self, array, original=stored_arrays.ArrayFile.append):
        if os.fstat(self.descriptor).st_size >= 5 * array.nbytes:
            raise OSError(errno.ENOSPC, "No space left on device")
        return original(self, array)

    with monkeypatch.context() as patch, pytest.raises(OperatorError, match=r"disk is too full .* set workdir"):
        patch.setattr(stored_arrays.ArrayFile, "append", append)
        start(options)

    decoded.clear()
    start(options)
    assert len(decoded) == FILES - 5


def test_starts_at_the_same_time_share_the_work(options, decoded):
    results = []
    ranks = [threading.Thread(target=lambda: results.append(start(options))) for _ in range(2)]
    for rank in ranks:
        rank.start()
    for rank in ranks:
        rank.join()
    assert results[0] == results[1] and len(decoded) == FILES


def test_only_the_owner_can_read_the_cache(options, tmp_path):
    start(options)
    paths = [tmp_path / "prepared", *(tmp_path / "prepared").rglob("*")]
    assert {stat.S_IMODE(path.stat().st_mode) for path in paths} == {0o700, 0o600}


def test_outdated_and_unused_entries_are_deleted(options, tmp_path):
    start(options | {"size": 8})
    (lock,) = tmp_path.rglob(cache.LOCK)
    os.utime(lock, (0, 0))
    start(options)
    for file in Path(options["folder"]).rglob("*.png"):
        os.utime(file, (1, 1))
    start(options)
    assert [file.stat().st_size for file in tmp_path.rglob("*.arrays")] == [FILES * 16 * 16 * 3]


def test_outside_a_site_no_file_is_left(options, tmp_path, monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    before = {*tmp_path.rglob("*")}
    start(options | {CACHE_OPTION: "", "size": 9})
    start(options | cache_in(tmp_path / "workdir of another machine"))
    assert {*tmp_path.rglob("*")} == before


def test_a_large_array_is_mapped_from_any_offset(monkeypatch):
    monkeypatch.setattr(stored_arrays, "MAPPED_BYTES", 100)
    file = stored_arrays.ArrayFile.temporary()
    arrays = [np.arange(3, dtype=np.uint8), np.zeros((0, 3), int), np.arange(3000.0).reshape(3, -1).T, np.arange(99)]
    places = [file.append(array) for array in arrays]
    assert all(map(np.array_equal, map(file.read, places), arrays, strict=True))
