"""The demo's container, which sees the coordinator's volume at another path than the coordinator does."""

import json
from pathlib import Path
from unittest.mock import MagicMock, Mock

import pytest

from murmur.client import Access
from murmur.commands.local import demo_containers


def test_the_demo_waits_for_the_token_and_uses_its_own_paths(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    ca = tmp_path / "tls" / "ca.pem"

    def start_coordinator(_seconds: float) -> None:
        assert not ca.exists(), "the demo still waits"
        ca.parent.mkdir()
        ca.touch()
        access = {"url": "https://localhost:8443", "token": "secret", "ca": "/data/tls/ca.pem"}
        (tmp_path / "operator.json").write_text(json.dumps(access))

    client = MagicMock()
    monkeypatch.setenv("MURMUR_DATA", str(tmp_path))
    monkeypatch.setattr(demo_containers, "Client", client)
    monkeypatch.setattr(demo_containers, "time", Mock(monotonic=lambda: 0.0, sleep=start_coordinator))
    demo_containers.connect("coordinator")
    client.assert_called_with(Access(url="https://coordinator:8443", token="secret", ca=str(ca)))
