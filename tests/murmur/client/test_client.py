"""The Python client while its coordinator is restarted, which replaces the operator's token, and over loopback."""

import json
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from murmur import client as clients
from murmur.client import Client, find_access
from murmur.protocol.errors import NotAuthenticated, OperatorError, Unavailable

EVENT = {"id": 5, "at": "2026-12-01T00:00:00Z", "run": "r", "kind": "run", "data": {"state": "finished"}}


class Restarted:
    """A coordinator whose start writes the file `operator.json`; it accepts the newest token only."""

    def __init__(self, data: Path) -> None:
        self.data, self.starts, self.away = data, 0, False
        self.asked: list[httpx.Request] = []
        self.start()

    def start(self) -> None:
        self.starts += 1
        access = {"url": "https://coordinator.example:8443", "token": f"token-{self.starts}", "ca": ""}
        (self.data / "operator.json").write_text(json.dumps(access | {"local": "https://127.0.0.1:8443"}))

    def __call__(self, request: httpx.Request) -> httpx.Response:
        self.asked.append(request)
        if self.away:
            raise httpx.ConnectError("refused")
        if request.headers["authorization"] != f"Bearer token-{self.starts}":
            return httpx.Response(401, json=NotAuthenticated().problem())
        if request.url.path.endswith("/stream"):
            return httpx.Response(200, text=f"data: {json.dumps(EVENT)}\n\n")
        return httpx.Response(200, json=[])


@pytest.fixture
def coordinator(tmp_path: Path) -> Restarted:
    return Restarted(tmp_path)


@pytest.fixture
def client(coordinator: Restarted) -> Client:
    made = Client(find_access(coordinator.data))
    hooks = made._http.event_hooks
    made._http = httpx.Client(
        base_url=made._http.base_url, transport=httpx.MockTransport(coordinator), event_hooks=hooks
    )
    return made


def test_commands_on_the_coordinators_machine_use_loopback_and_its_public_name(client: Client, coordinator: Restarted):
    client.runs()
    (request,) = coordinator.asked
    assert client.url == "https://coordinator.example:8443"  # as it is shown to people
    assert (request.url.host, request.headers["host"]) == ("127.0.0.1", "coordinator.example:8443")
    assert request.extensions["sni_hostname"] == "coordinator.example"


def test_a_download_that_is_cut_off_is_unavailable_and_leaves_no_file(client: Client, tmp_path: Path):
    def half_a_model() -> Iterator[bytes]:
        yield b"half"
        raise httpx.RemoteProtocolError("peer closed connection without sending complete message body")

    transport = httpx.MockTransport(lambda _: httpx.Response(200, content=half_a_model()))
    client._http = httpx.Client(base_url=client._http.base_url, transport=transport)
    with pytest.raises(Unavailable, match="cannot be reached"):
        client.pull("ab" * 32, tmp_path / "model.safetensors")
    assert not (tmp_path / "model.safetensors").exists()


def test_a_restart_with_a_new_token_interrupts_nothing(
    client: Client, coordinator: Restarted, monkeypatch: pytest.MonkeyPatch
):
    coordinator.start()
    assert client.runs() == []
    coordinator.start()
    monkeypatch.setattr(clients, "AGAIN_S", 0)
    assert [event.id for event in client.watch("r")] == [5]


def test_watch_continues_if_another_thread_has_read_the_new_token_first(
    client: Client, coordinator: Restarted, monkeypatch: pytest.MonkeyPatch
):
    coordinator.start()
    monkeypatch.setattr(clients, "AGAIN_S", 0)
    client._http.event_hooks["response"].append(lambda _: client._reload_access())
    assert [event.id for event in client.watch("r")] == [5]


def test_a_coordinator_that_is_away_is_unavailable_and_then_found_again(client: Client, coordinator: Restarted):
    coordinator.away = True
    with pytest.raises(Unavailable, match=r"coordinator\.example:8443 cannot be reached"):
        client.runs()
    coordinator.away = False
    coordinator.start()
    assert client.runs() == []


def test_a_token_that_was_revoked_is_refused_at_once(client: Client, coordinator: Restarted):
    coordinator.starts += 1  # and the file is as it was
    with pytest.raises(NotAuthenticated, match="murmur coordinator token"):
        list(client.watch("r"))


def test_an_address_and_a_token_override_the_variables(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("MURMUR_URL", "https://other.example")
    monkeypatch.setenv("MURMUR_TOKEN", "from-the-variable")
    for given, sent in (("given", "given"), (None, "from-the-variable")):
        with Client("https://coordinator.example:8443", given) as client:
            request = client._http.build_request("GET", "/")
            client._sign(request)
        assert (request.url.host, request.headers["authorization"]) == ("coordinator.example", f"Bearer {sent}")


@pytest.mark.parametrize(
    ("url", "token", "message"),
    [
        ("https://coordinator.example", None, "needs a token"),
        ("coordinator.example:8443", "t", "starts with https://"),
        (None, "t", "need the coordinator's address"),
    ],
)
def test_incomplete_access_is_refused(
    url: str | None, token: str | None, message: str, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.delenv("MURMUR_TOKEN", raising=False)
    with pytest.raises(OperatorError, match=message):
        Client(url, token)
