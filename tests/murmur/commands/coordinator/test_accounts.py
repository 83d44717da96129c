"""`murmur coordinator user|token` on a data folder, and `murmur audit verify-log` on files."""

import json
import re
import time
from pathlib import Path

import pytest

from murmur.coordinator.service.sign_in import People
from murmur.coordinator.store import Store

from ....command import murmur

pytestmark = pytest.mark.slow


@pytest.fixture
def data(tmp_path: Path) -> Path:
    store = Store(f"sqlite:///{tmp_path / 'murmur.db'}", clock=time.time)
    store.accounts.add("admin", "admin", None, by="operator")
    store.close()
    (tmp_path / "operator.json").write_text(json.dumps({"url": "http://127.0.0.1:9", "token": "x", "ca": ""}))
    return tmp_path


@pytest.mark.release
def test_users_are_added_listed_and_removed(data: Path):
    added = murmur("coordinator", "user", "rhea", "--role", "researcher", "--link", "--data", data)
    assert added.code == 0 and "http://127.0.0.1:9/login?link=" in added.out
    listed = json.loads(murmur("coordinator", "user", "--json", "--data", data).out)
    assert [(u["name"], u["role"]) for u in listed] == [("admin", "admin"), ("rhea", "researcher")]
    row = murmur("coordinator", "user", "--data", data).out.splitlines()[-1].split()
    assert row[:3] == ["rhea", "researcher", "no"] and re.fullmatch(r"\d\d:\d\d", row[4])  # shown after the date
    assert murmur("coordinator", "user", "rhea", "--remove", "--data", data).code == 0
    assert murmur("coordinator", "user", "rhea", "--remove", "--data", data).code == 1
    assert murmur("coordinator", "user", "bo", "--role", "king", "--link", "--data", data).code == 2
    last = murmur("coordinator", "user", "admin", "--role", "viewer", "--link", "--data", data)
    assert last.code == 1 and "last admin" in last.err


def test_a_link_for_an_existing_user_changes_neither_role_nor_password(data: Path):
    store = Store(f"sqlite:///{data / 'murmur.db'}", clock=time.time)
    store.accounts.add("nora", "admin", "phc", by="ada")
    store.close()

    def nora() -> tuple[str, bool]:
        users = json.loads(murmur("coordinator", "user", "--json", "--data", data).out)
        return next((u["role"], u["password"]) for u in users if u["name"] == "nora")

    assert "login?link=" in murmur("coordinator", "user", "nora", "--link", "--data", data).out
    assert nora() == ("admin", True)
    assert murmur("coordinator", "user", "nora", "--role", "researcher", "--link", "--data", data).code == 0
    assert nora() == ("researcher", True)
    assert murmur("coordinator", "user", "nora", "--role", "viewer", "--data", data, answers="\n\n").code == 0
    assert nora() == ("viewer", True)  # an empty answer keeps the password
    short = murmur("coordinator", "user", "nora", "--data", data, answers="short\nshort\n")
    assert short.code == 1 and "12 characters" in short.err
    changed = murmur("coordinator", "user", "nora", "--data", data, answers="a long enough one\n" * 2)
    assert changed.out.endswith("nora can sign in as viewer\n") and nora() == ("viewer", True)
    new = murmur("coordinator", "user", "Operator", "--link", "--data", data)
    assert new.code == 1 and "reserved" in new.err


def test_local_commands_need_no_account(data: Path):
    """The account `admin` may belong to anyone, or not exist."""
    store = Store(f"sqlite:///{data / 'murmur.db'}", clock=time.time)
    store.accounts.add("nora", "admin", None, by="ada")
    store.accounts.remove("admin", by="nora")
    people = People(store, session_s=60)
    link = murmur("coordinator", "login", "--data", data).out.strip().partition("link=")[2]
    token = murmur("coordinator", "token", "--data", data).out.strip()
    for holder in (people.holder("link", link), people.holder("api", token)):
        assert holder and (holder.name, holder.role, holder.id) == ("operator", "admin", "operator")
    store.close()


@pytest.mark.matrix(at_most=3)
@pytest.mark.parametrize("label", ["\x1b[2K\x1b[8m", "C:\\[/data]", "a\\[red]b", ":lock:"])
def test_no_name_of_a_token_hides_its_row(data: Path, label: str):
    """Control characters are shown as escapes, and the name is complete."""
    assert murmur("coordinator", "token", "--for", label, "--data", data).code == 0
    listed = murmur("coordinator", "token", "--list", "--data", data)
    (row,) = listed.out.splitlines()[2:]
    assert listed.code == 0 and "\x1b" not in row
    assert label.replace("\x1b", "\\x1b") in row


def test_a_token_is_listed_without_its_secret_and_revoked(data: Path):
    token = murmur("coordinator", "token", "admin", "--role", "viewer", "--for", "export", "--data", data).out.strip()
    said = murmur("coordinator", "token", "--list", "--json", "--data", data).out
    (listed,) = json.loads(said)
    assert (listed["name"], listed["role"], listed["kind"]) == ("export", "viewer", "api") and token not in said
    assert murmur("coordinator", "token", "--withdraw", listed["id"], "--data", data).code == 0
    assert json.loads(murmur("coordinator", "token", "--list", "--json", "--data", data).out) == []
    assert murmur("coordinator", "token", "--list", "--data", data).out == "Tokens and sessions: none\n"
    assert murmur("coordinator", "token", "--withdraw", listed["id"], "--data", data).code == 1


def test_an_exported_log_is_verified_alone_and_with_an_earlier_one(data: Path):
    store = Store(f"sqlite:///{data / 'murmur.db'}", clock=time.time)
    store.accounts.add("rhea", "viewer", None, by="ada")
    for role in ("researcher", "viewer"):
        store.accounts.set_role("rhea", role, by="ada")
    lines = [entry.model_dump_json() + "\n" for entry in store.audit.entries()]
    store.close()
    whole, short, changed = data / "whole.jsonl", data / "short.jsonl", data / "changed.jsonl"
    whole.write_text("".join(lines))
    short.write_text("".join(lines[:-1]))
    changed.write_text("".join(lines).replace('"by":"ada"', '"by":"eve"', 1))
    good = murmur("audit", "verify-log", whole, "--kept", short)
    assert good.code == 0 and "4 entries are valid" in good.out
    cut = murmur("audit", "verify-log", short, "--kept", whole)
    assert cut.code == 1 and "its end was cut off" in cut.err
    found = murmur("audit", "verify-log", changed, "--json")
    assert found.code == 1 and json.loads(found.out)["wrong"] == ["entry 2 was changed: its hash does not match"]
    whole.write_text("nonsense\n")
    assert murmur("audit", "verify-log", whole).code == 1
    assert murmur("audit", "verify-log", data / "none.jsonl").code == 2


def test_new_tokens_and_links_are_printed_as_json(data: Path):
    added = json.loads(murmur("coordinator", "user", "rhea", "--link", "--data", data, "--json").out)
    assert (added["name"], added["role"]) == ("rhea", "viewer") and "/login?link=" in added["login"]
    made = json.loads(murmur("coordinator", "token", "rhea", "--data", data, "--json").out)
    assert made["token"] and made["role"] == "viewer"
    withdrawn = murmur("coordinator", "token", "--withdraw", made["id"], "--data", data, "--json")
    assert json.loads(withdrawn.out) == {"withdrawn": made["id"]}
