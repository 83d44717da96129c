"""Authenticator apps, recovery codes, the sign-in policy and new links, through the pages."""

import base64
import re
import sqlite3
from collections.abc import Callable
from contextlib import closing

import httpx
import pytest
from starlette.testclient import TestClient

from murmur.coordinator.service import totp
from murmur.coordinator.store import Store
from murmur.coordinator.store.access.credentials import MACHINE_TOKEN
from murmur.protocol.errors import Conflict, OperatorError, TooManyTries
from murmur.protocol.views.accounts import SignInPolicy

from ...authenticator import code_at
from ..federation import DAY_S, Federation
from ..harness import ONLY_USERS

pytestmark = [pytest.mark.slow, ONLY_USERS]
Browse = Callable[[str], TestClient]
PASSWORD = "correct horse battery"


class Phone:
    """A browser's user sets up an app."""

    def __init__(self, federation: Federation, http: TestClient) -> None:
        self._federation = federation
        federation.service.wall_clock = lambda: federation.now
        page = http.get("/login/code").text
        assert 'class="segno"' in page
        self.secret = re.findall(r'id="key">([^<]*)', page)[0].replace(" ", "")
        self.recovery = re.findall(r'id="codes">([^<]*)', enter(http, self.next()).text)[0].split()

    def next(self) -> str:
        self._federation.now += 30
        return code_at(self.secret, self._federation.now)


def enter(http: TestClient, code: str) -> httpx.Response:
    return http.post("/login/code", data={"code": code})


def by_link(federation: Federation, browse: Browse, name: str) -> TestClient:
    http = browse("")
    http.post("/login", data={"link": federation.people.link(name)})
    return http


def inside(http: TestClient) -> bool:
    return http.get("/audit").status_code == 200


def actions(federation: Federation, what: str) -> list[tuple[str, str]]:
    return [(entry.by, entry.subject) for entry in federation.store.audit.entries(what=what)]


def test_codes_are_those_of_rfc_6238_and_valid_for_one_step_on_each_side(federation: Federation):
    secret = base64.b32encode(b"12345678901234567890").decode()
    steps = [totp.step_of(secret, "081 804", 1111111109 + 30 * n) for n in (-2, -1, 0, 1, 2)]
    assert steps == [None, 37037036, 37037036, 37037036, None] and totp.step_of(secret, "é", 59) is None


@pytest.mark.parametrize("code", ["０８１\u3000８０４", "٠٨١٨٠٤", "\u200e081\u2013804"])
def test_codes_may_be_typed_on_any_keyboard(federation: Federation, code: str):
    secret = base64.b32encode(b"12345678901234567890").decode()
    assert totp.step_of(secret, code, 1111111109) == 37037036


def test_coordinators_on_one_host_have_different_names_in_an_app(federation: Federation, browse: Browse):
    session = by_link(federation, browse, "vera").cookies["murmur"]
    service = federation.service
    for port, prefix, name in ((443, "", ""), (8443, "", " 8443"), (443, "/heart/murmur", " heart murmur")):
        service.address, service.prefix = ("host.example", port, None), prefix
        challenge = service.challenge(session)
        assert challenge is not None
        uri = httpx.URL(challenge.uri)
        assert (uri.path, uri.params["issuer"]) == (f"/Murmur host.example{name}:vera", f"Murmur host.example{name}")


def test_a_password_or_link_needs_a_code_which_works_once(federation: Federation, browse: Browse):
    phone = Phone(federation, by_link(federation, browse, "vera"))
    federation.people.reset_password("vera", PASSWORD)
    first, second = browse(""), by_link(federation, browse, "vera")
    answer = first.post("/login", data={"user": "vera", "password": PASSWORD, "next": "/runs"})
    assert answer.headers["location"] == "/login/code?next=%2Fruns" and not inside(first) and not inside(second)
    pending = first.cookies["murmur"]
    assert 'id="key"' not in first.get("/login/code").text and federation.people.holder("api", pending) is None
    code = phone.next()
    assert enter(first, code).status_code == 303 and inside(first)
    assert first.cookies["murmur"] != pending and federation.service.challenge(pending) is None
    assert enter(second, code).status_code == 422 and not inside(second)
    assert enter(second, phone.recovery[0].upper()).status_code == 303 and inside(second)
    assert enter(by_link(federation, browse, "vera"), phone.recovery[0]).status_code == 422
    newest = [entry.details for entry in federation.store.audit.entries(what="signed in")][-2:]
    assert newest == [{"factor": "authenticator app"}, {"how": "one-time link", "factor": "recovery code"}]
    assert actions(federation, "recovery code used") == [("vera", "vera")]


def test_passwords_tokens_and_recovery_codes_are_stored_as_hashes(federation: Federation, browse: Browse):
    people = federation.people
    with pytest.raises(OperatorError, match="12 characters"):
        people.reset_password("vera", PASSWORD[:11])
    people.reset_password("vera", PASSWORD)
    http = by_link(federation, browse, "vera")
    codes = Phone(federation, http).recovery
    tokens = http.cookies["murmur"], people.link("vera"), people.api_token("ada", lifetime_s=60).token
    with closing(sqlite3.connect(federation.store.db.engine.url.database or "")) as database:
        stored = "".join(database.iterdump())
    assert not [secret for secret in (PASSWORD, *tokens, *codes, *map(totp.normalize_code, codes)) if secret in stored]
    assert (federation.store.accounts.password("vera") or "").startswith("$argon2id$v=19$m=19456,t=2,p=1$")


def test_guesses_are_limited_across_coordinators(federation: Federation, browse: Browse):
    phone = Phone(federation, by_link(federation, browse, "vera"))
    http = by_link(federation, browse, "vera")
    assert [enter(http, "wrong").status_code for _ in range(6)] == [422] * 5 + [429]
    with closing(Store(str(federation.store.db.engine.url), clock=lambda: federation.now)) as other:
        with pytest.raises(TooManyTries, match="60 s"):
            other.second_factors.use("vera", "", lambda secret: 1 << 40, "")
        federation.now += 60
        assert other.second_factors.use("vera", "", lambda secret: None, "") is None
    assert enter(http, phone.next()).headers["retry-after"] == "90"  # two minutes, of which 30 s have passed
    assert len(actions(federation, "wrong code")) == 6
    assert enter(http, phone.recovery[0]).status_code == 303 and inside(http)


def test_a_requirement_leaves_no_way_around_it(federation: Federation, browse: Browse, viewer: TestClient):
    people, policy = federation.people, {"second_factor": "true", "token_days": "0"}
    old_token, operator_link = people.api_token("vera", lifetime_s=DAY_S).token, people.link(None)
    machine = people.api_token(None, lifetime_s=DAY_S, label=MACHINE_TOKEN).token
    admin = by_link(federation, browse, "ada")
    assert admin.post("/settings/policy", data=policy).status_code == 409 and inside(viewer)
    Phone(federation, admin)
    assert admin.post("/settings/policy", data=policy).status_code == 200
    assert inside(admin) and not inside(viewer) and people.holder("api", old_token) is None
    assert people.redeem(operator_link) is None and people.holder("api", machine)
    with pytest.raises(Conflict, match="user NAME --link"):
        people.link(None)
    with pytest.raises(Conflict, match="create the token in Settings"):
        people.api_token("vera", lifetime_s=DAY_S)
    http, form = by_link(federation, browse, "vera"), {"name": "export", "role": "viewer", "days": "1"}
    assert not inside(http) and http.post("/settings/tokens", data=form).status_code == 303
    Phone(federation, http)
    token = re.findall(r'id="token">([^<]*)', http.post("/settings/tokens", data=form).text)[0]
    holder = people.holder("api", token)
    assert holder and federation.service.make_token(holder, label="", days=1, role="viewer", parent=holder.credential)
    assert actions(federation, "sign-in policy changed") == [("ada", "sign-in")]


def test_setting_up_an_app_revokes_what_had_no_second_factor(federation: Federation, browse: Browse):
    other, token = browse("vera"), federation.people.api_token("vera", lifetime_s=DAY_S).token
    http = by_link(federation, browse, "vera")
    assert enter(http, "wrong").status_code == 422 and inside(other)
    Phone(federation, http)
    assert inside(http) and not inside(other) and federation.people.holder("api", token) is None


def test_the_owner_removes_it_with_a_code_and_an_admin_for_others(federation: Federation, browse: Browse):
    admin, http = (by_link(federation, browse, name) for name in ("ada", "vera"))
    phone = Phone(federation, admin)
    Phone(federation, http)
    assert admin.post("/settings/users/ada/reset", data={"a": ""}).status_code == 422
    assert admin.post("/settings/second-factor/remove", data={"code": "wrong"}).status_code == 422
    admin.post("/settings/second-factor/remove", data={"code": phone.next()})
    admin.post("/settings/users/vera/reset", data={"a": ""})
    again = by_link(federation, browse, "vera")
    assert inside(admin) and not inside(http) and inside(again)
    assert actions(federation, "second factor removed") == [("ada", "ada"), ("ada", "vera")]
    Phone(federation, again)
    federation.people.remove("vera")
    federation.people.add("vera", "viewer")
    assert not federation.store.second_factors.has("vera")


def test_a_maximum_age_applies_to_old_and_new_tokens(federation: Federation, admin: TestClient):
    people = federation.people
    old = people.api_token("vera", lifetime_s=90 * DAY_S).token
    machine = people.api_token(None, lifetime_s=90 * DAY_S, label=MACHINE_TOKEN).token
    federation.store.second_factors.set_policy(SignInPolicy(token_days=14), by="ada")
    choices = re.findall(r'<option value="(\d+)"( selected)?', admin.get("/settings").text)
    assert choices == [("7", ""), ("14", " selected")]
    with pytest.raises(Conflict, match="at most 14 days"):
        people.api_token(None, lifetime_s=15 * DAY_S)
    assert people.api_token(None, lifetime_s=90 * DAY_S, label=MACHINE_TOKEN)
    federation.now += 14 * DAY_S - 1
    assert people.holder("api", old)
    federation.now += 1
    assert not people.holder("api", old) and people.holder("api", machine)


def test_an_admin_creates_a_new_sign_in_link(federation: Federation, admin: TestClient, stranger: TestClient):
    earlier = federation.people.link("vera")
    page = admin.post("/settings/users/vera/link", data={"a": ""}).text
    stranger.post("/login", data={"link": re.findall(r"http://127.0.0.1/login\?link=([\w-]+)", page)[0]})
    assert inside(stranger) and federation.people.redeem(earlier) is None
    assert actions(federation, "sign-in link created")[-1] == ("ada", "vera")
