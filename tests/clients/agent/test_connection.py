import datetime as dt
import socket
import ssl
import threading
import time
from contextlib import ExitStack

import httpx
import pytest

from murmur.clients.agent.connection import _KEEPALIVE, Connections, make_transport, read_certificates, socket_options
from murmur.clients.agent.coordinator_api import Link
from murmur.clients.identity import Identity
from murmur.coordinator import tls
from murmur.protocol.errors import (
    Unavailable,
)
from murmur.protocol.recipes.rounds import Cohort

from ..scripted import KEY, POLL, ok
from ..servers import Authority, serve


@pytest.mark.parametrize("tls", [False, True], ids=["http", "tls"])
def test_a_stop_does_not_wait_for_a_long_poll(tmp_path, tls):
    parked, leave = threading.Event(), threading.Event()
    authority = Authority.new()
    (tmp_path / "ca.pem").write_bytes(authority.pem)

    def handle(request):
        if request.url.path != "/v1/token":
            parked.set()
            leave.wait(120)
        return ok({"token": "t", "expires_s": 1})

    with serve(handle, certificate=authority.issue(tmp_path / "server.pem") if tls else None) as url:
        link = Link(url, name="alpha", identity=Identity(KEY), ca=tmp_path / "ca.pem" if tls else None)
        failed = []

        def poll():
            try:
                link.poll(POLL)
            except Unavailable as error:
                failed.append(error)

        thread = threading.Thread(target=poll)
        thread.start()
        assert parked.wait(60)
        link.abort()
        thread.join(60)
        assert len(failed) == 1  # during the long poll
        leave.set()
        with pytest.raises(Unavailable):
            link.poll(POLL)
        link.close()


def test_an_abort_ends_a_pause():
    link = Link("http://127.0.0.1:1", name="alpha", identity=Identity(KEY), draw=lambda: 1.0)  # nothing listens there
    failed = []

    def poll():
        try:
            link.poll(POLL)
        except Unavailable as error:
            failed.append(error)

    thread = threading.Thread(target=poll)
    thread.start()
    time.sleep(0.2)
    link.abort()
    thread.join(60)
    assert len(failed) == 1
    link.close()


def test_connections_are_kept_alive_by_the_kernel():
    import socket

    options = {(level, name): value for level, name, value in socket_options()}
    assert options[(socket.SOL_SOCKET, socket.SO_KEEPALIVE)] == 1
    assert options[(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE)] == 10


@pytest.mark.skipif(not hasattr(socket, "TCP_USER_TIMEOUT"), reason="Linux has this option")
def test_a_dead_connection_is_noticed_long_before_the_coordinator_drops_the_client():
    with socket.socket() as connection:
        for option in socket_options():
            connection.setsockopt(*option)
        tcp = {name: connection.getsockopt(socket.IPPROTO_TCP, getattr(socket, name)) for name in _KEEPALIVE}
    idle_s = tcp["TCP_KEEPIDLE"] + tcp["TCP_KEEPINTVL"] * tcp["TCP_KEEPCNT"]
    assert max(idle_s, tcp["TCP_USER_TIMEOUT"] / 1000) <= Cohort().patience_s / 2


def test_idle_connections_are_not_used_after_one_was_lost():
    """A firewall that forgets one connection forgets all. The server answers once on each of its first two."""
    answer = b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\n"
    with socket.create_server(("127.0.0.1", 0)) as server, httpx.Client(transport=make_transport(None)) as client:
        url = f"http://127.0.0.1:{server.getsockname()[1]}"

        def run():
            with ExitStack() as stack:
                for name in (b"1", b"2", b"3"):
                    connection = stack.enter_context(server.accept()[0])
                    connection.recv(4096)
                    connection.sendall(answer + name)

        thread = threading.Thread(target=run, daemon=True)
        thread.start()
        with client.stream("GET", url) as first:
            assert (client.get(url).text, first.read()) == ("2", b"1")
        with pytest.raises(httpx.ReadTimeout):
            client.get(url, timeout=0.05)
        assert client.get(url).text == "3"
        thread.join()


def test_a_connection_that_completes_after_the_shutdown_is_closed():
    connections = Connections()
    connections.shut_down()
    with (
        serve(lambda _: httpx.Response(200)) as url,
        httpx.Client(trust_env=False) as client,
        pytest.raises(httpx.TransportError),
    ):
        client.get(url, extensions={"trace": connections.trace})


@pytest.mark.parametrize(
    "save",
    [
        ssl.PEM_cert_to_DER_cert,
        lambda pem: pem.replace("\n", "\r\n").encode("utf-16"),
        lambda pem: f"subject=Hôpital\n{pem}".encode("utf-8-sig"),
    ],
    ids=["DER", "UTF-16", "title"],
)
def test_a_ca_is_read_as_an_it_department_saves_it(save, tmp_path):
    pem = tls.ensure(tmp_path, ("hub",), now=dt.datetime.now(dt.UTC)).ca.read_text()
    (tmp_path / "ca.cer").write_bytes(save(pem))
    assert read_certificates(tmp_path / "ca.cer").split() == pem.split()
