"""Sign-in through an OpenID provider in this process. tests/e2e/test_sign_in.py has a real one and a browser."""

from __future__ import annotations

import base64
import hashlib
import time
from collections.abc import Callable
from typing import Any
from urllib.parse import parse_qsl

import httpx
import pytest
from joserfc import jwt
from joserfc.jwk import ECKey, KeySet, OctKey
from starlette.testclient import TestClient

from murmur.coordinator.service.provider import Provider
from murmur.coordinator.settings import OidcSettings
from murmur.protocol.errors import Conflict
from murmur.protocol.views.accounts import SignInPolicy

from ..federation import Federation
from ..harness import ONLY_USERS

pytestmark = ONLY_USERS
ISSUER = "https://login.example/realm"
KEY, OTHER_KEY = (ECKey.generate_key(parameters={"kid": "one"}) for _ in range(2))
ROLES = {"admin": "admins", "researcher": ("staff", "guests")}


class Idp:
    """A provider whose answers a test can change, and browsers that use it."""

    def __init__(self, federation: Federation, browse: Callable[[str], TestClient]) -> None:
        self.federation, self._browse, self.key, self.algorithm = federation, browse, KEY, "ES256"
        self.claims: dict[str, Any] = {"sub": "u1", "preferred_username": "noor", "groups": ["staff"]}
        self.userinfo: dict[str, Any] = {"sub": "u1"}
        endpoints = ("authorization_endpoint", "token_endpoint", "jwks_uri", "userinfo_endpoint")
        self.metadata = {"issuer": ISSUER} | {name: f"{ISSUER}/{name}" for name in endpoints}
        self.configure()

    def configure(self, **changes: Any) -> None:
        self.settings = OidcSettings.model_validate({"issuer": ISSUER, "client_id": "m", "roles": ROLES} | changes)
        self._restart()

    def _restart(self) -> None:
        transport = httpx.MockTransport(self._answer)
        self.federation.service.provider = Provider(self.settings, "s:t", "http://127.0.0.1/login/callback", transport)

    def _answer(self, request: httpx.Request) -> httpx.Response:
        if (name := request.url.path.rpartition("/")[2]) == "token_endpoint":
            digest = hashlib.sha256(dict(parse_qsl(request.content.decode()))["code_verifier"].encode()).digest()
            assert base64.urlsafe_b64encode(digest).decode() == self.asked["code_challenge"] + "="
            assert request.headers["authorization"] == "Basic " + base64.b64encode(b"m:s%3At").decode()
            claims = {"iss": ISSUER, "aud": "m", "exp": time.time() + 600, "nonce": self.asked["nonce"]} | self.claims
            token = jwt.encode({"alg": self.algorithm, "kid": "one"}, claims, self.key)
            return httpx.Response(200, json={"id_token": token, "access_token": "access"})
        documents = {"jwks_uri": KeySet([KEY]).as_dict(private=False), "userinfo_endpoint": self.userinfo}
        return httpx.Response(200, json=documents.get(name, self.metadata))

    def sign_in(self, **answer: str) -> httpx.Response:
        self.http = self._browse("")
        self.started = self.http.get("/login/provider?next=/runs?state=failed")
        if self.started.status_code != 303:
            return self.started
        self.asked = httpx.URL(self.started.headers["location"]).params
        self._restart()  # another coordinator gets the callback
        return self.http.get("/login/callback", params={"code": "c", "state": self.asked["state"]} | answer)

    def who(self) -> tuple[str, str] | None:
        account = self.federation.service.account(self.http.cookies.get("murmur") or "")
        return (account.name, account.role) if account else None


@pytest.fixture
def idp(federation: Federation, browse: Callable[[str], TestClient]) -> Idp:
    return Idp(federation, browse)


def test_the_flow_suits_the_pages_cookies_and_headers(idp: Idp, stranger: TestClient):
    assert 'href="/login/provider?next=/"' in stranger.get("/login").text
    answer = idp.sign_in()
    assert "SameSite=lax" in idp.started.headers["set-cookie"] and "murmur-state" not in idp.http.cookies
    assert answer.status_code == 200 and 'content="0;url=/runs?state=failed"' in answer.text
    assert idp.who() == ("noor", "researcher")
    added, signed_in = list(idp.federation.store.audit.entries())[-2:]
    assert added.details == {"role": "researcher", "identity": f"{ISSUER} u1"}
    assert (signed_in.by, signed_in.details) == ("noor", {"how": "provider"})


def test_an_invalid_id_token_or_answer_signs_no_one_in(idp: Idp, stranger: TestClient):
    valid = idp.claims
    for wrong in ({"iss": "https://x"}, {"aud": "x"}, {"azp": "x"}, {"nonce": "x"}, {"exp": 1}, {"sub": None}):
        idp.claims = valid | wrong
        assert "ID token is invalid" in idp.sign_in().text and idp.who() is None, wrong
    idp.claims = valid
    for answer, words in (({"state": "é"}, "start again"), ({"iss": "https://x"}, "wrong issuer")):
        assert words in idp.sign_in(**answer).text and idp.who() is None
    denied = idp.http.get("/login/callback", params={"state": idp.asked["state"], "error": "access_denied"})
    assert "access_denied" in denied.text
    assert stranger.get("/login/callback", params={"code": "c", "state": idp.asked["state"]}).status_code == 401
    for idp.key, idp.algorithm in ((OTHER_KEY, "ES256"), (OctKey.generate_key(256), "HS256")):
        assert idp.sign_in().status_code == 401 and idp.who() is None


def test_a_provider_that_cannot_be_used_is_explained(idp: Idp):
    idp.metadata["token_endpoint"] = "http://login.example/token"
    assert "token_endpoint does not use HTTPS" in idp.sign_in().text
    idp.metadata["issuer"] = f"{ISSUER}/"
    assert f"its issuer is {ISSUER}/, but" in idp.sign_in().text


def test_groups_decide_the_role_at_every_sign_in(idp: Idp):
    people = idp.federation.people
    idp.sign_in()
    token = people.api_token("noor", lifetime_s=60).token
    idp.configure(groups_claim="realm_access.roles")
    idp.userinfo = {"sub": "someone else", "realm_access": {"roles": ["guests", "admins"]}}
    assert "about someone else" in idp.sign_in().text
    idp.userinfo["sub"] = "u1"
    idp.sign_in()
    assert idp.who() == ("noor", "admin")
    idp.userinfo["realm_access"] = {"roles": "no-admins"}
    assert "in none of Murmur" in idp.sign_in().text and idp.who() is None
    assert people.holder("api", token) is None and not people.credentials("noor")
    idp.claims["sub"] = idp.userinfo["sub"] = "u2"
    users = people.all()
    assert idp.sign_in().status_code == 401 and people.all() == users


def test_an_account_is_its_issuer_and_subject_and_takes_no_ones_name(idp: Idp):
    idp.federation.service.invite("lyon", "ada")
    names = [("1", "Ada", "Ada (2)"), ("2", "operator", "operator (2)"), ("3", "lyon", "lyon (2)")]
    for subject, wanted, name in (*names, ("4", "NHS\\kim", "NHS-kim"), ("1", "renamed", "Ada (2)")):
        idp.claims |= {"sub": subject, "preferred_username": wanted}
        idp.sign_in()
        assert idp.who() == (name, "researcher")


def test_a_providers_account_gets_no_password_link_or_other_role(idp: Idp):
    idp.sign_in()
    people = idp.federation.people
    for change in (people.link, lambda n: people.reset_password(n, "x" * 12), lambda n: people.set_role(n, "admin")):
        with pytest.raises(Conflict, match="signs in through the provider"):
            change("noor")


def test_without_passwords_only_the_operators_link_remains(idp: Idp, stranger: TestClient):
    people = idp.federation.people
    people.reset_password("ada", "x" * 12)
    link, people.passwords = people.link("ada"), False
    assert 'type="password"' not in stranger.get("/login").text
    assert stranger.post("/login", data={"user": "ada", "password": "x" * 12}).status_code == 409
    assert people.redeem(link) is None and people.redeem(people.link(None))
    with pytest.raises(Conflict, match="switched off"):
        idp.federation.service.add_user("new", "viewer", "ada")


def test_the_providers_second_factor_counts_only_if_it_confirms_it(idp: Idp):
    idp.federation.store.second_factors.set_policy(SignInPolicy(second_factor=True), by="ada")
    assert "url=/login/code?next=" in idp.sign_in().text and idp.who() is None
    idp.configure(require_acr="mfa")
    assert "did not confirm a second factor" in idp.sign_in().text and idp.asked["acr_values"] == "mfa"
    idp.claims["acr"] = "mfa"
    idp.sign_in()
    assert idp.who() == ("noor", "researcher")
