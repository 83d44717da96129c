"""Signing in and out, cookies, cross-site requests, and headers of every response."""

from collections.abc import Callable

import pytest
from fastapi import FastAPI
from starlette.responses import PlainTextResponse
from starlette.testclient import TestClient

from murmur.coordinator.service.service import Service
from murmur.protocol.errors import TooManyTries
from murmur.web.pages.routes import pages
from murmur.web.security import HEADERS, MAX_FORM_BYTES, SecurityHeaders, local_path_or_root

from .federation import PASSWORD, Federation
from .harness import OWN, application

pytestmark = pytest.mark.slow

RIGHT = {"user": "ada", "password": PASSWORD}


def test_signing_in_sets_a_strict_cookie_and_leads_on(stranger: TestClient, console: Service) -> None:
    answer = stranger.post("/login", data=RIGHT | {"next": "/clients"})
    assert (answer.status_code, answer.headers["location"]) == (303, "/clients")
    cookie = answer.headers["set-cookie"]
    assert console.account(stranger.cookies["murmur"]).name == "ada"
    for part in ("HttpOnly", "SameSite=strict", "Path=/", "Max-Age=43200"):
        assert part in cookie
    assert "Secure" not in cookie
    assert stranger.get("/clients").status_code == 200


def test_behind_https_the_cookie_is_bound_to_host_and_https(console: Service) -> None:
    app = application(console, secure_cookies=True)
    client = TestClient(app, base_url="https://murmur.example", headers=OWN, follow_redirects=False)
    cookie = client.post("/login", data=RIGHT).headers["set-cookie"]
    assert cookie.startswith("__Host-murmur=") and "Secure" in cookie and "Domain" not in cookie
    assert client.get("/").status_code == 200


def test_a_wrong_password_gives_no_cookie_and_no_reason(stranger: TestClient) -> None:
    said = set()
    for given in ({"user": "ada", "password": "wrong"}, {"user": "nobody", "password": PASSWORD}):
        answer = stranger.post("/login", data=given)
        assert answer.status_code == 401 and "set-cookie" not in answer.headers
        said.add(answer.text)
    assert len(said) == 1 and "Name or password is wrong." in said.pop()


@pytest.mark.parametrize("path", ["/login", "/settings/password"])
def test_too_many_wrong_passwords_are_reported_on_the_form(admin: TestClient, console: Service, path: str) -> None:
    def refuse(*_: object) -> str | None:
        raise TooManyTries("too many wrong passwords for this name; try again in 42 s", retry_after_s=42)

    console.login = console.set_password = refuse
    answer = admin.post(path, data=RIGHT)
    assert (answer.status_code, answer.headers["retry-after"]) == (429, "42")
    assert "try again in 42 s" in answer.text and 'name="password"' in answer.text


def test_a_new_sign_in_ends_the_session_that_the_browser_had(
    stranger: TestClient, console: Service, federation: Federation
) -> None:
    tokens: list[str] = []
    for form in (RIGHT, RIGHT | {"user": "vera"}, {"link": federation.people.link("ada")}):
        stranger.post("/login", data=form)
        tokens.append(stranger.cookies["murmur"])
    first, second, third = map(console.account, tokens)
    assert (first, second, third.name) == (None, None, "ada")


def test_the_cookie_lasts_as_long_as_a_session(console: Service) -> None:
    app = FastAPI()
    app.include_router(pages(console, secure_cookies=False, session_s=30 * 86_400))
    answer = TestClient(app, headers=OWN, follow_redirects=False).post("/login", data=RIGHT)
    assert "Max-Age=2592000" in answer.headers["set-cookie"]


def test_signing_out_ends_the_session(admin: TestClient, console: Service) -> None:
    session = admin.cookies["murmur"]
    answer = admin.post("/logout")
    assert answer.headers["location"] == "/login" and "Max-Age=0" in answer.headers["set-cookie"]
    assert console.account(session) is None


def test_a_one_time_link_shows_whom_it_signs_in_and_its_button_does_so_once(
    stranger: TestClient, federation: Federation
) -> None:
    link = federation.people.link("ada")
    for _ in range(3):  # a mail scanner, another site, the reader
        shown = stranger.get(f"/login?link={link}&next=/clients", headers={"sec-fetch-site": "cross-site"})
        assert shown.status_code == 200 and "set-cookie" not in shown.headers
        assert "Sign in as ada" in shown.text and shown.headers["cache-control"] == "no-store"
    sent = {"link": link, "next": "/clients"}
    assert all(f'name="{name}" value="{value}"' in shown.text for name, value in sent.items())
    answer = stranger.post("/login", data=sent)
    assert (answer.status_code, answer.headers["location"]) == (303, "/clients")
    assert "HttpOnly" in answer.headers["set-cookie"]
    assert stranger.get("/").status_code == 200
    for again in (stranger.get(f"/login?link={link}"), stranger.post("/login", data=sent)):
        assert again.status_code == 401 and "was used or replaced, or has expired" in again.text


def test_a_link_for_another_account_says_that_it_ends_the_session(
    viewer: TestClient, admin: TestClient, console: Service, federation: Federation
) -> None:
    link = federation.people.link("ada")
    assert "It ends your session as <strong>vera</strong>" in viewer.get(f"/login?link={link}").text
    answer = admin.get(f"/login?link={link}&next=/clients")  # the client is already signed in as ada
    assert (answer.status_code, answer.headers["location"]) == (303, "/clients")
    assert console.link_account(link, "127.0.0.1") is not None


def test_a_link_from_another_site_is_asked_again_from_here(stranger: TestClient) -> None:
    """The strict cookie is missing in such a request, although the visitor may be signed in."""
    answer = stranger.get("/runs/heart-disease?x=1", headers={"sec-fetch-site": "cross-site"})
    assert answer.status_code == 200
    assert 'content="0;url=/runs/heart-disease?x=1"' in answer.text
    assert "heart-disease</" not in answer.text
    assert stranger.get("/runs/heart-disease?x=1").status_code == 303  # no endless redirect


def test_after_signing_in_one_stays_on_this_host(stranger: TestClient) -> None:
    elsewhere = ("//evil.example", "/\\evil.example", "/x\\y", "https://evil.example/", "javascript:alert(1)")
    for target, goes_to in {
        "/runs/x?y=1": "/runs/x?y=1",
        **dict.fromkeys((*elsewhere, "/\r\nset-cookie: a=b", ""), "/"),
    }.items():
        assert local_path_or_root(target) == goes_to, target
        assert stranger.post("/login", data=RIGHT | {"next": target}).headers["location"] == goes_to, target


FORMS = [
    "/login",
    "/logout",
    "/clients/st-mary/approve",
    "/clients/va/revoke",
    "/invitations",
    "/runs/heart-disease/stop",
]


@pytest.mark.parametrize(
    "headers",
    [
        {"sec-fetch-site": "cross-site"},
        {"sec-fetch-site": "same-site"},
        {"sec-fetch-site": "none"},
        {"sec-fetch-site": "cross-site", "origin": "http://127.0.0.1"},
        {"origin": "http://evil.example"},
        {"origin": "http://127.0.0.1:8081"},
        {"origin": "null"},
        {},
    ],
)
def test_a_form_from_elsewhere_is_refused(console: Service, headers: dict[str, str], federation: Federation) -> None:
    client = TestClient(application(console), base_url="http://127.0.0.1", follow_redirects=False)
    client.cookies.set("murmur", federation.session("ada"))
    before = federation.last_event, console.credentials()
    for path in FORMS:
        answer = client.post(path, data=RIGHT | {"name": "bay-view"}, headers=headers)
        assert answer.status_code == 403, path
        assert (federation.last_event, console.credentials()) == before, path


def test_without_fetch_metadata_the_origin_must_be_the_host(console: Service) -> None:
    client = TestClient(application(console), base_url="http://murmur.lan:8440", follow_redirects=False)
    answer = client.post("/login", data=RIGHT, headers={"origin": "http://murmur.lan:8440"})
    assert answer.status_code == 303


def test_a_long_form_is_refused_before_it_is_read(stranger: TestClient) -> None:
    answer = stranger.post("/login", data={"user": "a", "password": "b" * MAX_FORM_BYTES})
    assert answer.status_code == 413


def test_a_form_without_a_length_is_refused(stranger: TestClient) -> None:
    answer = stranger.post("/login", content=iter((b"user=ada",)))
    assert answer.status_code == 413


def test_a_form_with_a_missing_field_is_a_page(stranger: TestClient) -> None:
    answer = stranger.post("/login", data={"user": "ada"})
    assert answer.status_code == 422 and "password" in answer.text


@pytest.mark.parametrize("path", ["/", "/login", "/runs", "/none", "/static/app.css", "/live?page=run"])
def test_every_answer_carries_the_security_headers(stranger: TestClient, path: str) -> None:
    answer = stranger.get(path)
    for name, value in HEADERS.items():
        assert answer.headers[name] == value


def test_the_policy_allows_nothing_inline_and_nothing_from_elsewhere() -> None:
    policy = HEADERS["content-security-policy"]
    for word in ("unsafe", "http", "*", "data:", "blob:"):
        assert word not in policy
    assert policy.startswith("default-src 'self'; ")


def test_an_endpoint_may_set_its_own_header() -> None:
    async def app(scope, receive, send) -> None:
        await PlainTextResponse("x", headers={"referrer-policy": "no-referrer"})(scope, receive, send)

    answer = TestClient(SecurityHeaders(app)).get("/")
    assert answer.headers["referrer-policy"] == "no-referrer"
    assert answer.headers["x-content-type-options"] == "nosniff"


def test_pages_are_never_kept_by_caches(browse: Callable[[str], TestClient]) -> None:
    for user, path in (("ada", "/"), ("", "/"), ("", "/login"), ("ada", "/runs/none")):
        assert browse(user).get(path).headers["cache-control"] == "no-store"
