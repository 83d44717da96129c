"""Tasks of a site: `enroll` asks for what is missing, and `task add` installs one later."""

import re
import shlex
from pathlib import Path

import pytest

from murmur.clients.agent.coordinator_api import Link
from murmur.clients.settings import change_settings, load_settings
from murmur.commands.client import enroll
from murmur.protocol.messages import Enrolled

from ....bubblewrap import needs_bubblewrap
from ....command import murmur

SITE = '# our notes\nname = "a"\ncoordinator = "https://coordinator.example"\n'


@pytest.fixture
def home(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("tasks.py", "rows.csv"):
        Path(name).touch()
    (home := tmp_path / "murmur-client").mkdir()
    (home / "client.toml").write_text(SITE)
    return home


def test_a_task_is_added_with_paths_from_the_current_folder(home):
    assert murmur("client", "task", "add", "t=tasks.py:Task", "-o", "data=rows.csv", "-o", "t.n=3").code == 0
    task = load_settings(home).tasks["t"]
    assert task.reference == f"{home.parent}/tasks.py:Task"
    assert task.options == {"data": f"{home.parent}/rows.csv", "n": 3}
    assert (home / "client.toml").read_text().startswith(SITE)
    assert "has a task 't' already" in murmur("client", "task", "add", "t=tasks.py:Other").err


@pytest.mark.parametrize(
    ("task", "message"),
    [
        ("t", "write t=file.py:Class"),
        ("t", "run `murmur client task open t --data PATH`"),
        ("tasks.py:Task", "write NAME=tasks.py:Task"),
        ("t=other.py:Task", "there is no file other.py"),
        ("My Task=tasks.py:Task", "lowercase"),
    ],
)
def test_a_wrong_task_changes_nothing(home, task, message):
    assert message in " ".join(murmur("client", "task", "add", task).err.split())
    assert (home / "client.toml").read_text() == SITE


@needs_bubblewrap
def test_a_site_without_a_task_is_told_how_to_open_one(tmp_path, monkeypatch):
    monkeypatch.setattr(Link, "enrol", lambda *_: Enrolled(client="a", state="pending", fingerprint="f"))
    done = murmur("client", "enroll", f"murmur+http://{'t' * 20}@127.0.0.1:9", "--name", "a", "--dir", tmp_path / "a")
    (command,) = re.findall(r"offered to you: murmur (.+)", done.out)

    data = tmp_path / "rows.csv"
    data.touch()
    assert murmur(*shlex.split(command.replace("NAME", "t").replace("PATH", str(data)))).code == 0
    assert [*load_settings(tmp_path / "a").tasks] == ["t"]


def test_a_name_alone_leads_to_questions(home, monkeypatch):
    answers = iter(["tasks.py:Task", "data=rows.csv", ""])
    monkeypatch.setattr(enroll, "ask", lambda question: next(answers))
    (task,) = enroll.task_entries(["t"], {}).values()
    assert (task.reference, task.options) == ("tasks.py:Task", {"data": "rows.csv"})


@pytest.mark.parametrize(
    "text",
    [
        '[tasks.a]\nreference = "a:A"\n[policy]\nask = true\n[site]\nport = 1\n[policy.trusted]\n',
        'tasks = {a = {reference = "a:A"}}\npolicy = {ask = true}\n',
        'tasks.a.reference = "a:A"\npolicy.ask = true\nprocesses = 2\n',
    ],
)
def test_settings_are_changed_in_every_spelling_of_toml(home, text):
    (home / "client.toml").write_text(SITE + text)
    change_settings(home, ("tasks", "b.c"), {"reference": "b:B", "options": {"n": [1]}})
    change_settings(home, ("policy",), {"min_clients": 5, "trusted": {"x": " ".join(["abcd"] * 8)}})
    settings = load_settings(home)
    assert (settings.tasks["a"].reference, settings.tasks["b.c"].options) == ("a:A", {"n": [1]})
    assert (settings.policy.ask, settings.policy.min_clients, [*settings.policy.trusted]) == (True, 5, ["x"])
