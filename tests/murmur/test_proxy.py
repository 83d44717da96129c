"""Commands reach a coordinator through the site's HTTP proxy."""

import socket
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from murmur.clients.agent import retries

from ..command import murmur


@pytest.fixture
def proxy(monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[str, list[str]]]:
    """A proxy on this machine that answers 502, and the first lines of its requests. Other names are not resolved."""
    asked, real = list[str](), socket.getaddrinfo

    def local(host: Any, *more: Any, **named: Any) -> Any:
        assert host == "127.0.0.1", host
        return real(host, *more, **named)

    monkeypatch.setattr(socket, "getaddrinfo", local)
    monkeypatch.setattr(retries, "BACKOFF_S", 0.01)
    for name in ("https_proxy", "no_proxy", "NO_PROXY", "all_proxy"):
        monkeypatch.delenv(name, raising=False)
    server = socket.create_server(("127.0.0.1", 0))

    def answer() -> None:
        while True:
            try:
                connection, _ = server.accept()
            except OSError:
                return
            with connection:
                asked.append(connection.recv(4096).decode().splitlines()[0])
                connection.sendall(b"HTTP/1.1 502 Bad Gateway\r\nContent-Length: 0\r\n\r\n")

    thread = threading.Thread(target=answer)
    thread.start()
    yield f"http://127.0.0.1:{server.getsockname()[1]}", asked
    server.shutdown(socket.SHUT_RDWR)
    server.close()
    thread.join()


def test_enroll_uses_the_proxy_that_it_is_given(proxy: tuple[str, list[str]], tmp_path: Path):
    url, asked = proxy
    join = f"murmur://{'t' * 20}@coordinator.invalid:8443?ca={'0' * 64}"
    done = murmur("client", "enroll", join, "--name", "a", "--dir", tmp_path / "a", "--proxy", url)
    assert done.code == 4 and asked[0] == "CONNECT coordinator.invalid:8443 HTTP/1.1"


def test_enroll_and_admin_commands_use_the_proxy_of_the_environment(proxy: tuple[str, list[str]], tmp_path: Path):
    url, asked = proxy
    join = f"murmur://{'t' * 20}@coordinator.invalid:8443?ca={'0' * 64}"
    murmur("client", "enroll", join, "--name", "a", "--dir", tmp_path / "a", environment={"HTTPS_PROXY": url})
    access = {"MURMUR_URL": "https://coordinator.invalid:8443", "MURMUR_TOKEN": "x" * 20}
    assert murmur("run", "list", environment={"HTTPS_PROXY": url, **access}).code == 4
    assert asked == ["CONNECT coordinator.invalid:8443 HTTP/1.1"] * 2


def test_loopback_is_reached_without_a_proxy(proxy: tuple[str, list[str]]):
    url, asked = proxy
    access = {"MURMUR_URL": "http://127.0.0.1:9", "MURMUR_TOKEN": "x" * 20}
    assert murmur("run", "list", environment={"HTTP_PROXY": url, "ALL_PROXY": url, **access}).code == 4
    assert asked == []
