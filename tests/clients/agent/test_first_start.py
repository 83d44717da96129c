from pathlib import Path
from typing import Any

import pytest

from murmur.clients.agent import first_start
from murmur.protocol.errors import OperatorError
from murmur.protocol.messages import Enrolled


def test_an_agent_enrolls_once_with_the_invitation_of_a_variable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    calls: list[tuple[Any, ...]] = []

    def enrol(join: str, directory: Path, *, name: str, proxy: str, proxy_ca: Path | None) -> Enrolled:
        calls.append((join, directory, name, proxy, proxy_ca))
        (directory / "client.toml").touch()
        return Enrolled(client=name, state="pending", fingerprint="0000")

    monkeypatch.setattr(first_start, "enrol", enrol)
    first_start.enrol_once(tmp_path)
    assert not calls
    (tmp_path / "join").write_text("murmur://…\n")
    monkeypatch.setenv("MURMUR_CLIENT_JOIN_FILE", str(tmp_path / "join"))
    with pytest.raises(OperatorError, match="MURMUR_CLIENT_JOIN is set, but MURMUR_CLIENT_NAME is not"):
        first_start.enrol_once(tmp_path)
    monkeypatch.setenv("MURMUR_CLIENT_NAME", "st-mary")
    monkeypatch.setenv("MURMUR_CLIENT_PROXY_CA", "hospital.pem")
    first_start.enrol_once(tmp_path)
    first_start.enrol_once(tmp_path)
    assert calls == [("murmur://…", tmp_path, "st-mary", "", tmp_path / "hospital.pem")]
