"""A database is only used with its own model store, and a refusal changes nothing."""

import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock

import pytest

from murmur.coordinator import pairing
from murmur.coordinator.backup import backup, record_settings, restore
from murmur.coordinator.blobs import FolderBlobs, open_blobs
from murmur.coordinator.pairing import check_pair, inspect_database, pair
from murmur.coordinator.serve import serve
from murmur.coordinator.settings import Settings, without_password
from murmur.coordinator.store.storage import Storage
from murmur.protocol.errors import OperatorError, StorageDenied

from . import s3_server
from .pairs import add_runs, contents, old_federation, open_store, start

pytestmark = pytest.mark.slow

BUCKET = "s3://bucket/models"


@pytest.fixture
def bucket(monkeypatch: pytest.MonkeyPatch) -> Iterator[s3_server.Bucket]:
    with s3_server.serving() as bucket:
        for name, value in bucket.environment.items():
            monkeypatch.setenv(name, value)
        yield bucket


def check_and_pair(settings: Settings) -> str:
    """Do what every start does, and return the common id."""
    check_pair(settings)
    blobs = open_blobs(settings.blobs_location, settings.data / "cache")
    with open_store(settings) as store:
        pair(settings, store, blobs)
        assert store.storage.id() == blobs.id() != ""
    return blobs.id()


def assert_refused(settings: Settings, cause: str, folder: Path) -> None:
    """Check that neither a start nor a backup works, and that they leave the folder as it is."""
    settings.data.mkdir(exist_ok=True)
    before = contents(folder)
    with pytest.raises(OperatorError, match=cause) as refusal:
        serve(settings, started=Mock(side_effect=AssertionError("it has started")))
    with pytest.raises(OperatorError, match=cause):
        backup(settings, folder / "backup", incomplete=True)
    assert settings.database_url in refusal.value.detail and settings.blobs_location in refusal.value.detail
    assert contents(folder) == before


@pytest.mark.parametrize("release", ["0.3.0", "this"])
@pytest.mark.parametrize("forgotten", ["database", "blobs", "both"])
def test_a_start_that_forgets_a_setting_is_refused_and_the_right_one_works(
    tmp_path: Path, release: str, forgotten: str
):
    storage = {"database": f"sqlite:///{tmp_path}/elsewhere.db", "blobs": str(tmp_path / "volume")}
    right = old_federation(Settings(data=tmp_path / "data", port=0, **storage), b"a")
    right.data.mkdir()
    record_settings(right)
    if release == "this":
        check_and_pair(right)

    names = storage if forgotten == "both" else [forgotten]
    assert_refused(right.model_copy(update=dict.fromkeys(names, "")), "don't belong together", tmp_path)
    check_and_pair(right)


@pytest.mark.parametrize(
    ("own_models", "cause"),
    [
        ([], "no record of 2 of the store's 2 files"),  # the empty database that a wrong start of 0.3.0 created
        ([b"first", b"other"], "no record of 1 of the store's 2 files"),
    ],
)
def test_an_old_store_gets_no_id_from_another_old_database(tmp_path: Path, own_models: list[bytes], cause: str):
    right = old_federation(Settings(data=tmp_path / "right"), b"first", b"trained")
    other = old_federation(Settings(data=tmp_path / "other", port=0), *own_models)
    assert_refused(other.model_copy(update={"blobs": right.blobs_location}), cause, tmp_path)
    check_and_pair(right)


def test_an_old_store_with_a_few_unknown_and_missing_files_gets_its_id(tmp_path: Path):
    settings = old_federation(Settings(data=tmp_path), b"a", b"b", b"c")
    blobs = FolderBlobs(tmp_path / "blobs")
    blobs.delete(min(blobs.stored()))
    with blobs.new() as path:
        path.write_bytes(b"uploaded, but never started")
        blobs.adopt(path)
    start(settings)
    assert blobs.id() == inspect_database(settings.database_url).id != ""


def test_of_two_federations_in_one_bucket_only_one_starts(tmp_path: Path, bucket: s3_server.Bucket):
    large = old_federation(Settings(data=tmp_path / "large", blobs=BUCKET), b"a", b"b")
    small = old_federation(Settings(data=tmp_path / "small", blobs=BUCKET, port=0), b"c")
    new = Settings(data=tmp_path / "new", blobs=BUCKET, port=0)
    assert_refused(small, "no record of 2 of the store's 3 files", tmp_path)
    assert_refused(new, "the database is new", tmp_path)

    check_and_pair(large)
    assert_refused(small, "belongs to another database", tmp_path)
    assert_refused(new, "the database is new", tmp_path)
    assert_refused(large.model_copy(update={"blobs": f"{BUCKET}2", "port": 0}), "the model store is empty", tmp_path)
    assert len(bucket.objects) == 3 + 1


def test_a_bucket_that_does_not_answer_is_not_taken_for_an_empty_one(tmp_path: Path, bucket: s3_server.Bucket):
    bucket.refuse = 403
    with pytest.raises(StorageDenied):
        start(Settings(data=tmp_path, blobs=BUCKET))
    assert contents(tmp_path) == {}


@pytest.mark.parametrize(("owner", "step"), [(FolderBlobs, "set_id"), (Storage, "mark_paired")])
def test_a_start_continues_after_a_crash_between_the_writes(tmp_path: Path, owner: type, step: str):
    settings = old_federation(Settings(data=tmp_path), b"a")
    with pytest.MonkeyPatch.context() as patch, pytest.raises(SystemExit):
        patch.setattr(owner, step, Mock(side_effect=SystemExit))
        check_and_pair(settings)
    check_and_pair(settings)
    assert inspect_database(settings.database_url).paired


def test_coordinators_that_start_together_agree_on_one_id(tmp_path: Path, database: str):
    coordinators = [Settings(data=tmp_path / name, database=database, blobs=str(tmp_path / "blobs")) for name in "abcd"]
    add_runs(coordinators[0])
    with ThreadPoolExecutor(len(coordinators)) as threads:
        assert len(set(threads.map(check_and_pair, coordinators))) == 1


def test_a_pairing_between_the_two_readings_is_no_mismatch(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    settings = Settings(data=tmp_path)
    inspect_blobs = pairing.inspect_blobs

    def after_another_start(settings: Settings):
        monkeypatch.setattr(pairing, "inspect_blobs", inspect_blobs)
        check_and_pair(settings)
        return inspect_blobs(settings)

    monkeypatch.setattr(pairing, "inspect_blobs", after_another_start)
    check_pair(settings)


def test_of_two_new_databases_that_passed_the_check_one_gets_the_store(tmp_path: Path):
    first, second = (Settings(data=tmp_path / name, blobs=str(tmp_path / "blobs")) for name in "ab")
    check_pair(second)
    check_and_pair(first)
    with open_store(second) as store, pytest.raises(OperatorError, match="has just begun to use"):
        pair(second, store, FolderBlobs(tmp_path / "blobs"))
    check_and_pair(Settings(data=second.data))


@pytest.mark.parametrize("release", ["0.3.0", "this"])
def test_a_restore_leaves_another_federations_store_alone(tmp_path: Path, release: str):
    own = old_federation(Settings(data=tmp_path / "own"), b"a")
    other = old_federation(Settings(data=tmp_path / "other"), b"b")
    if release == "this":
        check_and_pair(own)
    backup(own, tmp_path / "backup")

    for _ in ("without an id", "with one"):
        before = contents(other.data)
        with pytest.raises(OperatorError, match="set MURMUR_BLOBS to an empty folder"):
            restore(tmp_path / "backup", Settings(data=tmp_path / "new", blobs=other.blobs_location))
        assert contents(other.data) == before
        check_and_pair(other)

    restored = Settings(data=tmp_path / "new", blobs=str(tmp_path / "empty"))
    restore(tmp_path / "backup", restored)
    check_and_pair(restored)


def test_a_restore_to_a_used_database_writes_no_file(tmp_path: Path):
    own = old_federation(Settings(data=tmp_path / "own"), b"a")
    backup(own, tmp_path / "backup")
    target = Settings(data=tmp_path / "new", database=own.database_url, blobs=str(tmp_path / "empty"))
    with pytest.raises(OperatorError, match="is not empty: create a new one"):
        restore(tmp_path / "backup", target)
    assert not (tmp_path / "empty").exists()


def test_a_folder_that_was_restored_to_other_storage_gets_no_new_database(tmp_path: Path):
    backup(old_federation(Settings(data=tmp_path / "own"), b"a"), tmp_path / "backup")
    storage = {"database": f"sqlite:///{tmp_path}/elsewhere.db", "blobs": str(tmp_path / "volume")}
    restore(tmp_path / "backup", Settings(data=tmp_path / "new", **storage))
    assert_refused(Settings(data=tmp_path / "new", port=0), "a coordinator has used this data folder", tmp_path)


def test_a_damaged_backup_deletes_nothing_from_the_store(tmp_path: Path):
    settings = Settings(data=tmp_path / "data")
    add_runs(settings, b"a")
    check_and_pair(settings)
    backup(settings, tmp_path / "backup")
    (model,) = (tmp_path / "backup/blobs/sha256").glob("*/*")
    model.write_bytes(b"newer")
    shutil.rmtree(tmp_path / "data/blobs/sha256")
    add_runs(settings, b"newer")

    restore(tmp_path / "backup", Settings(data=tmp_path / "new", blobs=settings.blobs_location), incomplete=True)
    assert len(FolderBlobs(tmp_path / "data/blobs").stored()) == 1


@pytest.mark.parametrize(
    ("url", "shown"),
    [
        ("postgresql://ada:secret@db:5432/murmur", "postgresql://ada@db:5432/murmur"),
        ("postgresql+psycopg://ada:se/c@r?et@db/murmur", "postgresql+psycopg://ada@db/murmur"),
        ("postgresql://ada@db/murmur?password=secret", "postgresql://ada@db/murmur"),
        ("postgresql://@/m?host=a:1&sslpassword=secret&host=b:2", "postgresql://@/m?host=a:1&host=b:2"),
        ("postgresql://ada@db:5432/murmur", "postgresql://ada@db:5432/murmur"),
        ("sqlite:////srv/a:b@c/murmur.db", "sqlite:////srv/a:b@c/murmur.db"),
    ],
)
def test_a_url_is_shown_without_its_password(url: str, shown: str):
    assert without_password(url) == shown
