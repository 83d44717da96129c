"""The limits on a server with a real socket. The tests of the coordinator and of a site's page walk their routes."""

import socket
import threading
from collections.abc import Iterator
from contextlib import suppress

import pytest
import uvicorn
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response

from murmur.protocol.errors import MurmurError
from murmur.web import request_limits
from murmur.web.request_limits import LimitedBodies, LimitedConnection

from ..waiting import wait_until

GET = b"GET / HTTP/1.1\r\nhost: murmur\r\n"


class Server:
    def __init__(self, listener: socket.socket) -> None:
        self.address = listener.getsockname()
        self.bodies = LimitedBodies(self.read_all)

    async def read_all(self, scope, receive, send) -> None:
        status = 200
        try:
            await Request(scope, receive).body()
        except MurmurError as error:
            status = error.status
        except ClientDisconnect:
            return
        await Response(status_code=status)(scope, receive, send)

    def send(self, data: bytes) -> socket.socket:
        connection = socket.create_connection(self.address, timeout=20)
        with suppress(ConnectionError):
            connection.sendall(data)
        return connection


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        server = Server(listener)
        options = {"ws": "none", "lifespan": "off", "log_config": None, "timeout_keep_alive": 0.3}
        running = uvicorn.Server(uvicorn.Config(server.bodies, http=LimitedConnection, **options))
        thread = threading.Thread(target=running.run, args=([listener],))
        thread.start()
        yield server
        running.should_exit = True
        thread.join()


def until_closed(connection: socket.socket) -> bytes:
    received = b""
    with connection, suppress(ConnectionError):
        while data := connection.recv(4096):
            received += data
    return received


def post(stated: int, sent: int) -> bytes:
    return b"POST / HTTP/1.1\r\nhost: murmur\r\ncontent-length: %d\r\n\r\n" % stated + b"x" * sent


@pytest.mark.parametrize("data", [b"", GET])
def test_a_connection_without_a_request_is_closed(server: Server, monkeypatch, data: bytes):
    monkeypatch.setattr(request_limits, "FIRST_REQUEST_S", 0.05)
    assert until_closed(server.send(data)) == b""


def test_the_start_of_a_second_request_does_not_keep_a_connection(server: Server):
    connection = server.send(GET + b"\r\n")
    assert b" 200 " in connection.recv(4096)
    connection.sendall(b"G")
    assert until_closed(connection) == b""


@pytest.mark.parametrize(
    "start",
    [b"GET /", GET + b"name: ", b"POST / HTTP/1.1\r\nhost: murmur\r\ntransfer-encoding: chunked\r\n\r\n0\r\nname: "],
)
def test_endless_headers_end_the_connection(server: Server, start: bytes):
    assert b" 200 " not in until_closed(server.send(start + b"x" * 2_000_000 + b"\r\n\r\n"))


def test_requests_do_not_pile_up_on_one_connection(server: Server):
    assert until_closed(server.send((GET + b"\r\n") * 100)).count(b" 200 ") < 100


def test_a_body_that_stalls_is_given_up(server: Server, monkeypatch):
    monkeypatch.setattr(request_limits, "WINDOW_S", 0.05)
    assert b" 503 " in until_closed(server.send(post(10, 5)))


@pytest.mark.release
def test_unfinished_bodies_share_one_limit_which_spares_small_ones(server: Server, monkeypatch):
    monkeypatch.setattr(request_limits, "MAX_UNFINISHED_BYTES", 900_000)
    with server.send(post(1_000_000, 900_000)):
        wait_until(lambda: server.bodies.unfinished_bytes == 900_000, 20, "the first body")
        assert b" 503 " in until_closed(server.send(post(1_000_000, 50_000)))
        assert b" 200 " in until_closed(server.send(post(100, 100)))
    wait_until(lambda: not server.bodies.unfinished_bytes, 20, "the end of the first body")
    assert b" 200 " in until_closed(server.send(post(900_000, 900_000)))
