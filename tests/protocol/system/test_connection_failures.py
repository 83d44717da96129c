"""What a site sees through a proxy. The proxy is a small local one, which tunnels every name to 127.0.0.1."""

import select
import socket
import socketserver
import ssl
import threading
from collections.abc import Iterator
from contextlib import closing, suppress

import httpx
import pytest

from murmur.clients.agent.coordinator_api import Link
from murmur.clients.agent.enrolment import enrol
from murmur.clients.identity import create_identity
from murmur.clients.settings import load_settings
from murmur.protocol.errors import Unavailable
from murmur.protocol.messages import Enrolled
from murmur.protocol.system.connection_failures import describe_failure
from murmur.protocol.version import PROTOCOL_VERSION

from ...clients.servers import Authority, serve

ADDRESS = "192.0.2.1"  # reserved for documentation; only the proxy hears of it


class Tunnel(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        port = int(self.request.recv(4096).split()[1].rpartition(b":")[2])
        self.request.sendall(f"HTTP/1.1 {self.server.status} Status\r\n\r\n".encode())
        if self.server.status != 200:
            return
        with socket.create_connection(("127.0.0.1", port)) as server, suppress(OSError):
            other = {server: self.request, self.request: server}
            while data := (source := select.select([*other], [], [])[0][0]).recv(65536):
                other[source].sendall(data)


@pytest.fixture
def proxy() -> Iterator[socketserver.TCPServer]:
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Tunnel) as server:
        server.status = 200
        server.url = f"http://svc:Tulip#77@127.0.0.1:{server.server_address[1]}"
        threading.Thread(target=server.serve_forever, args=(0.02,)).start()
        yield server
        server.shutdown()


def link_to(url: str, proxy, folder, **options) -> closing[Link]:
    identity = create_identity(folder / "key.pem")
    return closing(Link(url.replace("127.0.0.1", ADDRESS), name="a", identity=identity, proxy=proxy.url, **options))


def test_each_new_cause_is_logged_once_with_its_proxy_and_issuer(proxy, tmp_path, caplog):
    authority = Authority.new()
    requests = []
    statuses = iter([403, 407, 503, 200, 200])
    proxy.status = 403
    with (
        serve(requests.append, certificate=authority.issue(tmp_path / "server.pem", ADDRESS)) as url,
        link_to(url, proxy, tmp_path, sleep=lambda _: setattr(proxy, "status", next(statuses))) as link,
        pytest.raises(Unavailable),
    ):
        link.study("s", tries=6)

    causes = [record.why for record in caplog.records if record.levelname == "WARNING"]
    issuer = authority.certificate.subject.rfc4514_string().removeprefix("CN=")
    expected = ["only port 443", "a valid password", "can't reach", f"issuer {issuer!r} is not trusted"]
    for cause, words in zip(causes, expected, strict=True):
        assert words in cause and "through the proxy 127.0.0.1:" in cause and "Tulip" not in cause
    assert not requests


def test_a_tunnel_notices_a_dead_connection_like_a_direct_one(proxy, tmp_path):
    authority = Authority.new()
    (tmp_path / "ca.pem").write_bytes(authority.pem)
    answer = httpx.Response(
        200, json={"token": "t", "expires_s": 1}, headers={"Murmur-Protocol": str(PROTOCOL_VERSION)}
    )
    with (
        serve(lambda _: answer, certificate=authority.issue(tmp_path / "server.pem", ADDRESS)) as url,
        link_to(url, proxy, tmp_path, ca=tmp_path / "ca.pem") as link,
        link.open("GET", "/v1/poll") as response,
    ):
        tunnel = response.extensions["network_stream"].get_extra_info("socket")
        assert tunnel.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)


def test_enrollment_saves_the_proxy_of_the_environment(proxy, tmp_path, monkeypatch):
    monkeypatch.setenv("https_proxy", proxy.url)
    monkeypatch.setenv("no_proxy", "")
    authority = Authority.new()

    def handle(request: httpx.Request) -> httpx.Response:
        enrolled = Enrolled(client="a", state="pending", fingerprint="f").model_dump_json()
        content = authority.pem if request.url.path == "/v1/ca" else enrolled
        return httpx.Response(200, content=content, headers={"Murmur-Protocol": str(PROTOCOL_VERSION)})

    with serve(handle, certificate=authority.issue(tmp_path / "server.pem", ADDRESS)) as url:
        invitation = f"murmur://{'t' * 20}@{ADDRESS}:{httpx.URL(url).port}?ca={authority.fingerprint}"
        enrol(invitation, tmp_path / "a", name="a")
    assert load_settings(tmp_path / "a").proxy == proxy.url.replace("#", "%23")


@pytest.mark.parametrize(("code", "advice"), [(9, "timedatectl"), (10, "timedatectl"), (62, "--public-host")])
def test_a_certificate_with_other_dates_or_names_blames_no_proxy(code: int, advice: str):
    error = ssl.SSLCertVerificationError()
    error.verify_code, error.verify_message = code, "refused"
    text = str(describe_failure(error, "https://127.0.0.1:1", ""))
    assert advice in text and "proxy" not in text
