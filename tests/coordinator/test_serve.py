"""Starting a coordinator creates the first admin, and the token for commands on its machine."""

import json
from pathlib import Path

import pytest
from fastapi import FastAPI

from murmur.coordinator.api.http import Parts
from murmur.coordinator.serve import _grant_operator_access

pytestmark = pytest.mark.slow


def start(parts: Parts) -> str:
    """Start the coordinator; returns the token for commands on this machine."""
    address = _grant_operator_access(parts, parts.settings, "http://127.0.0.1:1", "")
    return json.loads(Path(address.token_file).read_text())["token"]


def test_admin_is_made_only_if_there_is_no_admin(app: FastAPI):
    parts: Parts = app.state.parts
    start(parts)
    assert [(u.name, u.role) for u in parts.people.all()] == [("admin", "admin")]
    parts.people.add("anna", "admin")
    parts.people.remove("admin")
    start(parts)
    assert [u.name for u in parts.people.all()] == ["anna"]


def test_a_start_continues_if_another_coordinator_has_just_made_the_admin(app: FastAPI):
    parts: Parts = app.state.parts
    parts.people.add("admin", "admin")
    parts.store.accounts.has_admin = lambda: False
    assert parts.people.holder("api", start(parts))


def test_each_start_replaces_the_operators_token_and_keeps_what_it_made(app: FastAPI):
    parts: Parts = app.state.parts
    first = start(parts)
    operator = parts.people.holder("api", first)
    assert operator and (operator.name, operator.role) == ("operator", "admin")
    made = parts.service.make_token(operator, label="export", days=1, role="viewer", parent=operator.credential)
    second = start(parts)
    assert [parts.people.holder("api", t) is not None for t in (first, second, made.token)] == [False, True, True]


def test_an_empty_operator_file_does_not_prevent_the_start(app: FastAPI):
    parts: Parts = app.state.parts
    file = parts.settings.data / "operator.json"
    file.touch(0o644)
    assert parts.people.holder("api", start(parts)) and file.stat().st_mode & 0o777 == 0o600
