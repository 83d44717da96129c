"""A coordinator behind a reverse proxy: its settings, agents, forwarded addresses and HSTS."""

import json
from pathlib import Path

import httpx
import pytest
from fastapi import FastAPI, Request
from fastapi.testclient import TestClient

from murmur.clients.agent.enrolment import enrol
from murmur.clients.site.record import FILE, Record
from murmur.coordinator.api.http import Parts
from murmur.coordinator.app import create_app
from murmur.coordinator.public_url import AtPublicUrl, PublicUrl
from murmur.coordinator.settings import Settings
from murmur.protocol.errors import OperatorError
from murmur.web.security import base_url

URL = "https://research.example:8443/apps/murmur"


@pytest.fixture(scope="module")
def app(tmp_path_factory: pytest.TempPathFactory):
    data = tmp_path_factory.mktemp("proxied")
    app = create_app(Settings(data=data, public_url=f"{URL}/", insecure_http=True, trusted_proxies="10.0.0.0/24"))
    yield app
    app.state.parts.store.close()


@pytest.mark.parametrize(
    ("values", "words"),
    [
        ({"public_url": "research.example"}, "such as https://"),
        ({"public_url": "https://a.example:x/"}, "such as https://"),
        ({"public_url": "https://me@a.example/"}, "such as https://"),
        ({"public_url": "https://a.example/?a=1"}, "such as https://"),
        ({"public_url": "https://a.example/a b"}, "letters, digits"),
        ({"public_url": "https://a.example/a/../b"}, "letters, digits"),
        ({"public_url": "https://a.example/api/v1/"}, "no part named v1"),
        ({"public_url": "http://a.example/"}, "use https"),
        ({"public_url": "http://localhost/"}, "needs --insecure-http"),
        ({"proxy_certificate": True}, "needs public_url"),
        ({"trusted_proxies": "*"}, "10.0.0.0/24"),
    ],
)
def test_settings_that_cannot_work_are_refused(values: dict[str, object], words: str):
    with pytest.raises(OperatorError, match=words):
        Settings.read(**values).checked()


def test_a_path_that_starts_like_a_page_is_refused(tmp_path: Path):
    with pytest.raises(OperatorError, match="can't start with /studies"):
        create_app(Settings(data=tmp_path, public_url="https://a.example/studies/heart"))


def test_the_public_url_may_be_joined_with_its_trailing_slash(app: FastAPI):
    assert TestClient(app).get(f"{URL}//v1/admin/runs").status_code == 401


@pytest.mark.parametrize("forwarded", ["/apps/murmur/", "/"], ids=["kept", "removed"])
def test_an_agent_enrolls_under_the_path_and_records_it(app: FastAPI, tmp_path: Path, forwarded: str):
    parts: Parts = app.state.parts
    parts.service.address, name = ("research.example", 8443, "system"), f"site{len(forwarded)}"

    def proxy(request: httpx.Request) -> httpx.Response:
        assert str(request.url) == f"{URL}/v1/enrol"
        answer = TestClient(app).post(f"{forwarded}v1/enrol", content=request.content, headers=request.headers)
        return httpx.Response(answer.status_code, headers=answer.headers, stream=httpx.ByteStream(answer.content))

    join = parts.service.invite(name, "admin").join
    assert enrol(join, name=name, directory=tmp_path, transport=httpx.MockTransport(proxy)).state == "pending"
    record = Record(tmp_path / FILE)
    assert [message.kind for message in record.outgoing.sent()] == ["enrolment"]
    record.close()


def test_forwarded_addresses_count_only_from_trusted_proxies(app: FastAPI):
    parts: Parts = app.state.parts
    for peer in ("10.0.0.7", "192.0.2.9"):
        headers = {"x-forwarded-for": "203.0.113.1, 198.51.100.2"}  # the first is what the browser claimed
        TestClient(app, client=(peer, 1)).get("/apps/murmur/login?link=wrong", headers=headers)
    parts.service.failed_sign_ins.write()
    assert [e.subject for e in parts.store.audit.entries(what="sign-in failed")] == ["198.51.100.2", "192.0.2.9"]


def test_the_session_cookie_is_secure_and_stays_under_the_path(app: FastAPI):
    form, headers = {"link": app.state.parts.people.link(None), "next": "/runs"}, {"sec-fetch-site": "same-origin"}
    answer = TestClient(app, follow_redirects=False).post("/apps/murmur/login", data=form, headers=headers)
    assert answer.headers["location"] == "/apps/murmur/runs"
    cookie, *attributes = answer.headers["set-cookie"].split("; ")
    assert cookie.startswith("__Secure-murmur=") and {"Path=/apps/murmur", "Secure", "HttpOnly"} <= set(attributes)
    assert "strict-transport-security" not in answer.headers


def test_links_have_the_public_address_whatever_the_request_says():
    inner = FastAPI()
    inner.add_api_route("/runs", lambda: None)

    @inner.get("/")
    def link(request: Request) -> str:
        return base_url(request)

    http = TestClient(AtPublicUrl(inner, PublicUrl.parse(URL), hsts=False), follow_redirects=False)
    assert json.loads(http.get("http://other.example/apps/murmur").text) == URL
    assert http.get("/apps/murmur/runs/").headers["location"] == "/apps/murmur/runs"


@pytest.mark.parametrize("own_certificate", [True, False])
def test_hsts_needs_a_whole_host_and_a_certificate_that_browsers_trust(tmp_path: Path, own_certificate: bool):
    shared = ("https://a.example/murmur", "https://a.example:8443", "https://192.0.2.1", "https://localhost")
    assert not any(PublicUrl.parse(url).is_whole_host for url in shared)
    app = create_app(Settings(data=tmp_path, public_url="https://a.example", proxy_certificate=own_certificate))
    header = TestClient(app).get("/healthz").headers.get("strict-transport-security")
    app.state.parts.store.close()
    assert header == ("max-age=31536000" if own_certificate else None)
