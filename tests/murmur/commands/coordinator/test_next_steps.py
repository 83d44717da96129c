"""The commands that `murmur coordinator …` prints work when they are pasted into a shell."""

import json
import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import chdir
from pathlib import Path
from unittest.mock import MagicMock, Mock

import pytest

from murmur.coordinator import serve
from murmur.coordinator.admin_commands import admin_command
from murmur.coordinator.blobs import FolderBlobs
from murmur.coordinator.settings import Settings

from ....command import Done, murmur
from ....coordinator.pairs import add_runs, old_federation, open_store, start

pytestmark = pytest.mark.slow

DATA = Path("my data")
# Stands in for `murmur` in a real shell, and prints its folder, variables and arguments.
RECORDER = r"""murmur() { printf '%s\0' "$PWD" "$(env | grep ^MURMUR_)" "$@"; printf '\1'; }; """


@pytest.fixture(autouse=True)
def started(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Settings]]:
    """The settings of each `serve` that got past its checks. It then opens its storage, but no port."""
    all_settings: list[Settings] = []

    def open_storage(settings: Settings, *_: object) -> None:
        start(settings)
        all_settings.append(settings)

    monkeypatch.setattr(serve, "_serve", open_storage)
    monkeypatch.setattr("murmur.protocol.system.logs.start_service_log", Mock())
    with chdir(tmp_path):
        yield all_settings


def printed_command(done: Done) -> str:
    return re.findall(r"`([^`]+)`", done.out + done.err)[-1]


def paste(command: str, exported: dict[str, str] | None = None) -> Done:
    """Let a shell interpret a command line, run its commands in this process, and return the last one's result."""
    environment = {"PATH": os.environ["PATH"]} | (exported or {})
    shell = subprocess.run(["sh", "-c", RECORDER + command], env=environment, capture_output=True, check=True)
    results: list[Done] = []
    for call in shell.stdout.decode().split("\1")[:-1]:
        folder, variables, *arguments = call.split("\0")[:-1]
        with chdir(folder):
            results.append(murmur(*arguments, environment=dict(line.split("=", 1) for line in variables.splitlines())))
        assert results[-1].code == 0, results[-1]
    return results[-1]


def runs_of(settings: Settings) -> list[str]:
    with open_store(settings) as store:
        return [run.id for run in store.runs.all()]


@pytest.fixture
def original(tmp_path: Path) -> Settings:
    """A coordinator with the run `a`, and its backup in the folder `backup`."""
    settings = Settings(data=Path("original"), port=9443)
    add_runs(settings, b"a")
    start(settings)
    assert murmur("coordinator", "backup", "backup", "--data", settings.data, environment={"MURMUR_PORT": "9443"}).out
    return settings


@pytest.mark.release
@pytest.mark.parametrize("source", ["variables", "file of a variable", "murmur.toml", "MURMUR_CONFIG"])
def test_a_restored_coordinator_starts_with_the_storage_of_the_restore(
    original: Settings, started: list[Settings], tmp_path: Path, source: str
):
    database, blobs = f"sqlite:///{tmp_path}/it's [new].db", "new models"
    variables = {"MURMUR_DATABASE": database, "MURMUR_BLOBS": blobs}
    if source == "file of a variable":
        Path("url").write_text(variables.pop("MURMUR_DATABASE"))
        variables["MURMUR_DATABASE_FILE"] = "url"
    elif source != "variables":
        variables = {"MURMUR_CONFIG": "own.toml"} if source == "MURMUR_CONFIG" else {}
        values = f"database = {json.dumps(database)}\nblobs = '{blobs}'\nsecret_key = '{'s3cret' * 6}'"
        Path(variables.get("MURMUR_CONFIG", source)).write_text(f"[coordinator]\n{values}")

    done = murmur("coordinator", "restore", "backup", "--data", DATA, environment=variables)
    paste(printed_command(done))
    (settings,) = started
    assert (settings.data, settings.database, settings.blobs, settings.port) == (DATA, database, blobs, 9443)
    assert runs_of(settings) == ["a"] and "s3cret" not in done.out
    assert bool(settings.secret_key) == (source in ("murmur.toml", "MURMUR_CONFIG"))


def test_a_password_is_not_printed_and_an_exported_one_is_used(original: Settings, started: list[Settings]):
    variables = {"MURMUR_DATABASE": "sqlite:///new.db?password=s3cret"}
    with pytest.warns(match="password"):  # SQLite ignores it
        done = murmur("coordinator", "restore", "backup", "--data", DATA, environment=variables)
        paste(printed_command(done), exported=variables)
        paste(printed_command(done))
        refused = murmur("coordinator", "serve", "--data", original.data, "--blobs", "x", environment=variables)
    assert [settings.database for settings in started] == [variables["MURMUR_DATABASE"], "sqlite:///new.db"]
    assert refused.code == 1 and "s3cret" not in done.out + refused.err


def test_a_command_asks_for_a_password_that_was_given_as_a_flag():
    command = admin_command(Settings(database="postgresql://ada:s3cret@db/murmur"), "pair")
    script = f'murmur() {{ echo "$MURMUR_DATABASE $MURMUR_DATABASE_PASSWORD"; }}; {command}'

    def run(**variables: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(["/bin/sh", "-c", script], env=variables, capture_output=True, text=True)

    assert "s3cret" not in command
    assert "export the password of the database" in run().stderr
    assert run(MURMUR_DATABASE_PASSWORD="s3cret").stdout == "postgresql://ada@db/murmur s3cret\n"


@pytest.mark.release
def test_a_backup_from_before_the_ids_is_restored_to_its_upgraded_store(started: list[Settings]):
    old = old_federation(Settings(data=Path("old"), blobs="volume"), b"a")
    variables = {"MURMUR_BLOBS": "volume"}
    murmur("coordinator", "backup", "backup", "--data", old.data, environment=variables)
    start(old)
    paste(printed_command(murmur("coordinator", "restore", "backup", "--data", DATA, environment=variables)))
    assert runs_of(started[0]) == ["a"]


def test_the_printed_restore_does_not_share_the_originals_store():
    old = old_federation(Settings(data=Path("old"), blobs="volume"), b"a")
    done = murmur("coordinator", "backup", "backup", "--data", old.data, environment={"MURMUR_BLOBS": "volume"})
    assert printed_command(done).startswith("MURMUR_BLOBS=EMPTY_MODEL_STORE ")


def test_a_backup_is_not_restored_to_another_federations_store_with_the_same_first_model():
    old_federation(Settings(data=Path("theirs"), blobs="volume"), b"base", b"b", b"c")
    ours = old_federation(Settings(data=Path("ours")), b"base")
    start(ours)
    murmur("coordinator", "backup", "backup", "--data", ours.data)
    refused = murmur("coordinator", "restore", "backup", "--data", DATA, environment={"MURMUR_BLOBS": "volume"})
    assert "belongs to another database" in refused.err and not Path("volume/storage-id").exists()


@pytest.mark.release
def test_an_incomplete_backup_is_restored_with_its_printed_command(original: Settings, started: list[Settings]):
    shutil.rmtree("original/blobs/sha256")
    variables = {"MURMUR_DATABASE": original.database_url}
    done = murmur("coordinator", "backup", "a copy", "--incomplete", "--data", original.data, environment=variables)
    unedited = murmur("coordinator", "restore", "a copy", environment={"MURMUR_DATABASE": "EMPTY_DATABASE_URL"})
    assert "is not a URL: use postgresql://" in unedited.err
    command = printed_command(done).replace("EMPTY_DATABASE_URL", "sqlite:///new.db")
    paste(printed_command(paste(command, exported=variables)), exported=variables)
    assert started[0].database == "sqlite:///new.db" and runs_of(started[0]) == ["a"]


@pytest.mark.release
@pytest.mark.parametrize(
    ("lost", "report"), [("--database", "has no record of: 1. They are deleted after 30"), ("--blobs", "lacks: 1.")]
)
def test_after_losing_one_half_the_refusal_has_a_way_forward(original: Settings, lost: str, report: str):
    replacement = {"--database": "sqlite:///new one.db", "--blobs": "new one"}[lost]
    command = ("coordinator", "serve", "--data", original.data, lost, replacement)
    refused = murmur(*command)
    assert refused.code == 1 and replacement in refused.err

    assert report in paste(printed_command(refused)).out
    assert murmur(*command).code == 0 and len(FolderBlobs(Path("original/blobs")).stored()) == 1
    if lost == "--database":  # two databases never share a store
        assert "belongs to another database" in murmur("coordinator", "serve", "--data", original.data).err


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("command", ["user", "token", "login", "sign-in", "migrate"])
def test_no_command_creates_a_database_for_a_used_store(original: Settings, command: str):
    variables = {"MURMUR_DATABASE": "sqlite:///typo.db"}
    done = murmur("coordinator", command, "--data", original.data, environment=variables)
    assert done.code == 1 and "the database is new" in done.err and not Path("typo.db").exists()


def test_accounts_need_no_access_to_the_store(original: Settings):
    assert murmur("coordinator", "user", "--data", original.data, environment={"MURMUR_BLOBS": "away"}).code == 0


def test_a_missing_coordinator_is_created_in_the_given_folder(started: list[Settings]):
    paste(printed_command(murmur("coordinator", "user", "--data", DATA)))
    assert started[0].data == DATA


def test_the_coordinator_of_init_starts_although_variables_name_another(started: list[Settings]):
    variables = {"MURMUR_CONFIG": "other.toml", "MURMUR_DATA": "other"}
    paste(printed_command(murmur("coordinator", "init", DATA, environment=variables)), exported=variables)
    assert (DATA / "murmur-data" / "murmur.db").exists()


def test_a_pending_site_is_approved_at_the_same_coordinator(monkeypatch: pytest.MonkeyPatch):
    site = Mock(id="lyon", state="pending", suspended_by=None, outdated=False, seen_at=None, fingerprint="", waits=[])
    connected = MagicMock()
    client = connected.return_value.__enter__.return_value
    client.clients.return_value = [site]
    monkeypatch.setattr("murmur.commands.coordinator.group.connected", connected)
    monkeypatch.setattr("murmur.commands.coordinator.admission.connected", connected)
    monkeypatch.setattr("murmur.protocol.views.task_files.differing_tasks", lambda _: {})

    command = murmur("coordinator", "clients", "--data", DATA).out.partition("then: ")[2]
    paste(command.replace("NAME", "lyon"))
    connected.assert_called_with(DATA)
    client.approve.assert_called_once_with("lyon", "")


def test_the_log_resets_a_second_factor_in_the_same_database(caplog: pytest.LogCaptureFixture):
    settings = Settings(data=DATA, database="sqlite:///elsewhere.db")
    start(settings)
    parts = Mock(settings=settings)
    parts.store.second_factors.unreadable.return_value = ["ada"]
    serve._warn_of_unreadable_second_factors(parts)  # pyright: ignore[reportPrivateUsage]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("murmur.coordinator.store.access.second_factors.SecondFactors.remove", remove := Mock())
        paste(re.findall(r"`([^`]+)`", caplog.text)[-1].replace("NAME", "ada"))
    remove.assert_called_once_with("ada", by="operator")
