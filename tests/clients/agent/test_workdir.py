"""An agent deletes only its own files, whoever else uses its working folder."""

import errno
import fcntl
import hashlib
import os
from pathlib import Path

import pytest

from murmur.clients.agent.agent import Agent
from murmur.clients.agent.model_cache import MAX_CACHED_MODELS, ModelCache
from murmur.clients.identity import create_identity
from murmur.clients.settings import parse_settings
from murmur.protocol.catch_up import Stage
from murmur.protocol.encoding import b64
from murmur.protocol.errors import OperatorError, PrivacyRefusal

from ..conftest import FakeTrainer
from ..scripted import A


def open_agent(folder: Path, name: str, workdir: Path, **policy: bool) -> Agent:
    if not folder.exists():
        folder.mkdir()
        create_identity(folder / "identity.pem")
    values = {"name": name, "coordinator": "http://127.0.0.1:1", "workdir": workdir, "policy": policy}
    return Agent(parse_settings(values | {"site": {"port": "off"}}, folder), make_trainer=lambda *_: FakeTrainer())


def write_old_file(path: Path) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("old")
    for old_path in (path, path.parent):
        os.utime(old_path, (0, 0))
    return path


@pytest.mark.parametrize("resume", [True, False])
def test_a_start_deletes_the_leftovers_of_an_agent_and_keeps_the_users_files(tmp_path: Path, resume: bool):
    workdir = tmp_path / "project"
    leftovers = ("kept/r.1.1.a.d/update", "updates/r.2.1.a.1.d/update", "offers/tmpabcd1234/x", "own/r.1.safetensors")
    users_files = ("kept/notes.txt", "updates/2024/cases.csv", "offers/vendor/quote.pdf", "own/best.safetensors")
    for name in (*leftovers, *users_files):
        write_old_file(workdir / name)

    open_agent(tmp_path / "a", "a", workdir, resume=resume)._close()

    assert {name for name in (*leftovers, *users_files) if (workdir / name).exists()} == set(users_files)


def test_the_cache_keeps_the_users_models(tmp_path: Path):
    names = ("best.safetensors", "a.part", "b.part", "c.part", "d.part")
    users_models = [write_old_file(tmp_path / name) for name in names]
    cache = ModelCache(tmp_path)

    for number in range(MAX_CACHED_MODELS + 1):
        content = bytes([number])
        model = {"model": hashlib.sha256(content).hexdigest(), "model_bytes": 1}
        assignment = A.model_copy(update={"run": f"run{number}", **model})
        cache.keep(assignment, b64(content))
        cache.fetch(assignment, link=None)

    assert all(path.exists() for path in users_models)
    assert len([*tmp_path.iterdir()]) == len(users_models) + MAX_CACHED_MODELS


def test_a_working_folder_stays_with_its_site_while_the_agent_is_off(tmp_path: Path):
    workdir = tmp_path / "shared"
    open_agent(tmp_path / "a", "a", workdir)._close()
    state = write_old_file(workdir / "own" / "r.1.safetensors")

    with pytest.raises(OperatorError, match=r"shared is the working folder of the site a: set workdir in .*client"):
        open_agent(tmp_path / "b", "b", workdir)

    assert state.exists()
    open_agent(tmp_path / "a", "a", workdir)._close()


def test_a_site_in_two_federations_needs_a_working_folder_for_each(tmp_path: Path):
    workdir = tmp_path / "shared"
    first = open_agent(tmp_path / "first", "a", workdir)
    current_work = write_old_file(workdir / "updates" / "r.1.1.a.1.d" / "update")

    with pytest.raises(OperatorError, match="is the working folder of another agent"):
        open_agent(tmp_path / "second", "a", workdir)

    assert current_work.exists()
    first._close()


def test_a_working_folder_may_be_on_a_file_system_without_locks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    workdir = tmp_path / "cluster"
    flock = fcntl.flock

    def flock_outside_workdir(descriptor: int, operation: int) -> None:
        if Path(f"/proc/self/fd/{descriptor}").readlink().is_relative_to(workdir):
            raise OSError(errno.ENOSYS, "Function not implemented")
        flock(descriptor, operation)

    monkeypatch.setattr(fcntl, "flock", flock_outside_workdir)
    open_agent(tmp_path / "a", "a", workdir)._close()
    with pytest.raises(OperatorError, match="of the site a"):
        open_agent(tmp_path / "b", "b", workdir)


def test_a_site_whose_working_folder_is_not_mounted_remembers_its_sums(tmp_path: Path, caplog):
    agent = open_agent(tmp_path / "a", "a", tmp_path / "volume")
    agent._site.memory.recover(A, Stage.SUMMED, "abcd")
    agent._close()
    open_agent(tmp_path / "a", "a", tmp_path / "volume")._close()
    assert "is mounted" not in caplog.text

    (tmp_path / "volume").rename(tmp_path / "unmounted")
    agent = open_agent(tmp_path / "a", "a", tmp_path / "volume")
    assert "check that its volume is mounted" in caplog.text
    assert agent._site.local_state.lost_before(A.run, A.round + 1) == A.round
    with pytest.raises(PrivacyRefusal, match="already summed with 4 sites"):
        agent._site.journal.check_sum(A, "abc")
    agent._close()
