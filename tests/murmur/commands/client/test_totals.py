"""Enrollment and `murmur client totals` ask who may learn a site's totals, and say what follows."""

from pathlib import Path

import pytest

from murmur.clients.agent.coordinator_api import Link
from murmur.clients.settings import load_settings
from murmur.protocol.messages import Enrolled

from ....command import Done, murmur


@pytest.fixture(autouse=True)
def coordinator(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Link, "enrol", lambda *_: Enrolled(client="a", state="pending", fingerprint="f"))


def enroll(folder: Path, *options: str, **typing) -> Done:
    invitation = f"murmur+http://{'t' * 20}@127.0.0.1:9"
    return murmur("client", "enroll", invitation, "--name", "a", "--dir", folder, "--task", "t=m:T", *options, **typing)


def test_a_person_is_asked_until_the_answer_is_clear(tmp_path: Path):
    done = enroll(tmp_path, terminal=True, answers="perhaps\nYes\n")
    assert "Who may learn this site's totals" in done.err and done.err.count("Answer (yes, coordinator, no)") == 2
    settings = load_settings(tmp_path)
    assert settings.share_totals == "yes" and settings.share_results is True and settings.compare_metrics


def test_a_script_is_told_the_default_and_may_still_append_its_policy(tmp_path: Path):
    assert "Whoever controls the coordinator can work out" in enroll(tmp_path).err
    with (tmp_path / "client.toml").open("a") as file:
        file.write("\n[policy]\nshare_results = true\n")
    assert load_settings(tmp_path).share_totals == "coordinator"

    changed = murmur("client", "totals", "no", "--dir", tmp_path)
    assert "still reveals more: remove share_results" in changed.out and "only when the agent runs" in changed.out
    assert "This site's answer: no" in murmur("client", "totals", "--dir", tmp_path).out


def test_an_unknown_or_overridden_answer_is_refused(tmp_path: Path):
    assert enroll(tmp_path / "new", "--share-totals", "maybe").code == 2 and not (tmp_path / "new").exists()
    enroll(tmp_path, "--share-totals", "no")
    assert "yes, coordinator, no" in murmur("client", "totals", "maybe", "--dir", tmp_path).err
    variable = {"MURMUR_CLIENT_SHARE_TOTALS": "true"}
    assert "change it there" in murmur("client", "totals", "no", "--dir", tmp_path, environment=variable).err
    assert "answer: yes" in murmur("client", "totals", "--dir", tmp_path, environment=variable).out
