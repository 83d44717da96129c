"""Sign-in through an OpenID provider in this process. tests/e2e/test_sign_in.py has real ones."""

import base64
import hashlib
import html
import time
from collections.abc import Callable
from typing import Any
from urllib.parse import parse_qsl

import httpx
import pytest
from joserfc import jwt
from joserfc.jwk import ECKey, KeySet, OctKey
from joserfc.jws import JWSRegistry
from starlette.testclient import TestClient

from murmur.coordinator.service.provider import Provider
from murmur.coordinator.settings import OidcSettings
from murmur.protocol.errors import Conflict
from murmur.protocol.views.accounts import SignInPolicy

from ..federation import Federation
from ..harness import ONLY_USERS

pytestmark = [pytest.mark.slow, ONLY_USERS]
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
        self.header: dict[str, Any] = {}
        self.responses: dict[str, httpx.Response] = {}  # by endpoint, instead of the usual ones
        self.secret_in_form = False
        self.metadata: dict[str, Any] = {"issuer": ISSUER} | {name: f"{ISSUER}/{name}" for name in endpoints}
        self.configure()

    def configure(self, **changes: Any) -> None:
        self.settings = OidcSettings.model_validate({"issuer": ISSUER, "client_id": "m", "roles": ROLES} | changes)
        self._restart()

    def _restart(self) -> None:
        transport = httpx.MockTransport(self._answer)
        self.federation.service.provider = Provider(self.settings, "s:t", "http://127.0.0.1/login/callback", transport)

    def _answer(self, request: httpx.Request) -> httpx.Response:
        name = request.url.path.rpartition("/")[2]
        if name in self.responses:
            return self.responses[name]
        if name == "token_endpoint":
            return self._tokens(request)
        documents = {"jwks_uri": KeySet([KEY]).as_dict(private=False), "userinfo_endpoint": self.userinfo}
        return httpx.Response(200, json=documents.get(name, self.metadata))

    def _tokens(self, request: httpx.Request) -> httpx.Response:
        form = dict(parse_qsl(request.content.decode()))
        digest = hashlib.sha256(form["code_verifier"].encode()).digest()
        assert base64.urlsafe_b64encode(digest).decode() == self.asked["code_challenge"] + "="

        sent = (request.headers.get("authorization"), form.get("client_secret"))
        basic = "Basic " + base64.b64encode(b"m:s%3At").decode()
        if sent != ((None, "s:t") if self.secret_in_form else (basic, None)):
            return httpx.Response(401, json={"error": "invalid_client"})

        claims = {"iss": self.settings.issuer, "aud": "m", "exp": time.time() + 600, "nonce": self.asked["nonce"]}
        return httpx.Response(200, json={"id_token": self.sign(claims | self.claims), "access_token": "access"})

    def sign(self, claims: dict[str, Any], key: ECKey | None = None) -> str:
        registry = JWSRegistry(algorithms=[self.algorithm], strict_check_header=False)
        registry.check_header = lambda header: None  # a test may want an invalid one
        header = {"alg": self.algorithm, "kid": "one"} | self.header
        return jwt.encode(header, claims, key or self.key, registry=registry)

    def refusal(self) -> str:
        """Try to sign in, which must fail, and return the page's text."""
        page = self.sign_in()
        assert self.who() is None
        return html.unescape(page.text)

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


def test_without_acr_the_id_tokens_amr_or_acrs_confirm_the_second_factor(idp: Idp):
    idp.configure(require_acr="mfa c1")
    valid = idp.claims
    for claims in ({"amr": ["pwd", "mfa"]}, {"acrs": ["c1"]}):
        idp.claims = valid | claims
        idp.sign_in()
        assert idp.who() == ("noor", "researcher")

    idp.userinfo["amr"] = ["mfa"]
    for claims in ({"amr": ["pwd"]}, {"amr": "no-mfa"}, {"acr": "password", "amr": ["mfa"]}, {"groups": None}):
        idp.claims = valid | claims
        assert "did not confirm a second factor" in idp.refusal(), claims


@pytest.mark.parametrize("overage", [{"_claim_names": {"groups": "src1"}}, {"hasgroups": True}])
def test_groups_that_the_provider_leaves_out_revoke_nothing(idp: Idp, overage: dict[str, Any]):
    people = idp.federation.people
    idp.sign_in()
    token = people.api_token("noor", lifetime_s=60).token
    del idp.claims["groups"]
    idp.claims |= overage
    assert "left out your groups" in idp.refusal()
    idp.responses["userinfo_endpoint"] = httpx.Response(401)
    assert "left out your groups" in idp.refusal() and people.holder("api", token)

    # App roles don't depend on the groups, and without one, the user has no role.
    idp.responses.clear()
    idp.configure(groups_claim="roles")
    idp.claims["roles"] = ["admins"]
    idp.sign_in()
    assert idp.who() == ("noor", "admin")
    del idp.claims["roles"]
    assert "in none of Murmur" in idp.refusal() and not people.holder("api", token)


@pytest.mark.parametrize(
    ("claim", "flag"), [("email", "email_verified"), ("email", "xms_edov"), ("phone_number", "phone_number_verified")]
)
def test_only_a_verified_address_gives_a_role(idp: Idp, claim: str, flag: str):
    people = idp.federation.people
    idp.configure(groups_claim=claim, roles={"admin": "address"})
    idp.claims[claim] = "address"
    for verified, unverified in ((True, False), ("true", "false"), ("1", "0")):
        idp.claims[flag] = verified
        idp.sign_in()
        assert idp.who() == ("noor", "admin")
        token = people.api_token("noor", lifetime_s=60).token

        del idp.claims[flag]
        assert f"does not say that your {claim} is verified" in idp.refusal() and people.holder("api", token)
        idp.claims[flag] = unverified
        assert f"your {claim} is not verified" in idp.refusal() and not people.holder("api", token)


def test_the_user_info_verifies_only_its_own_address(idp: Idp):
    idp.configure(groups_claim="email", roles={"admin": "lead@example.org"})
    idp.claims["email"] = "lead@example.org"
    idp.userinfo |= {"email": "other@example.org", "email_verified": True}
    assert "does not say that your email is verified" in idp.refusal()
    idp.userinfo["email"] = "lead@example.org"
    idp.sign_in()
    assert idp.who() == ("noor", "admin")


def test_unknown_and_long_headers_are_ignored_unless_they_are_critical(idp: Idp):
    idp.header = {"client_id": "m", "x5c": ["A" * 2000] * 3}
    idp.sign_in()
    assert idp.who() == ("noor", "researcher")
    idp.header["crit"] = ["client_id"]
    assert "ID token is invalid" in idp.refusal()


def test_further_audiences_need_murmur_as_the_authorized_party(idp: Idp):
    idp.claims["aud"] = ["m", "other"]
    assert "further audiences" in idp.refusal()
    for claims in ({"aud": ["m"]}, {"aud": ["m", "other"], "azp": "m"}):
        idp.claims |= claims
        idp.sign_in()
        assert idp.who() == ("noor", "researcher")


def test_signed_user_info_is_verified(idp: Idp):
    def answer_with(token: str) -> None:
        headers = {"content-type": "application/jwt; charset=utf-8"}
        idp.responses["userinfo_endpoint"] = httpx.Response(200, content=token, headers=headers)

    user_info = {"iss": ISSUER, "aud": "m", "sub": "u1", "groups": idp.claims.pop("groups")}
    for wrong in ({"iss": "https://x"}, {"aud": "x"}, {"sub": "x"}):
        answer_with(idp.sign(user_info | wrong))
        assert "can't be used" in idp.refusal(), wrong
    answer_with(idp.sign(user_info, OTHER_KEY))
    assert "bad_signature" in idp.refusal()
    answer_with("a.b.c.d.e")
    assert "it encrypts" in idp.refusal()

    answer_with(idp.sign(user_info))
    idp.sign_in()
    assert idp.who() == ("noor", "researcher")


def test_refused_user_info_matters_only_if_the_groups_are_missing(idp: Idp):
    idp.claims = {"sub": "u1", "upn": "noor@example.org", "groups": "staff"}
    idp.responses["userinfo_endpoint"] = httpx.Response(401)
    idp.sign_in()
    assert idp.who() == ("noor@example.org", "researcher")

    del idp.claims["groups"]
    assert "no usable claim groups" in idp.refusal() and idp.federation.people.credentials("noor@example.org")


@pytest.mark.parametrize("methods", [["client_secret_post"], ["client_secret_basic", "client_secret_post"]])
def test_a_client_may_be_registered_for_the_secret_in_the_form(idp: Idp, methods: list[str]):
    idp.secret_in_form = True
    idp.metadata["token_endpoint_auth_methods_supported"] = methods
    idp.sign_in()
    assert idp.who() == ("noor", "researcher")


def test_the_providers_explanation_is_shown_as_text_and_without_the_secret(idp: Idp):
    error = {"error": "invalid_client", "error_description": "The <b>secret</b> s:t\r\nhas expired."}
    idp.responses["token_endpoint"] = httpx.Response(401, json=error)
    assert "401 invalid_client: The &lt;b&gt;secret&lt;/b&gt; … has expired." in idp.sign_in().text

    denial = {"state": idp.asked["state"], "error": "access_denied", "error_description": "Not assigned"}
    assert "access_denied: Not assigned" in idp.http.get("/login/callback", params=denial).text
    idp.responses["token_endpoint"] = httpx.Response(200, html="<p>Maintenance</p>")
    assert "token_endpoint did not answer with a JSON object" in idp.refusal()


def test_an_issuer_for_many_tenants_is_refused_with_the_remedy(idp: Idp):
    idp.metadata["issuer"] = "https://login.example/{tenantid}/v2.0"
    assert "must name one tenant" in idp.refusal()
    idp.metadata["issuer"] = "https://login.example/1234/v2.0"
    idp.configure(issuer="https://login.example/1234/v2.0")
    idp.sign_in()
    assert idp.who() == ("noor", "researcher")


def test_the_first_sign_in_through_a_new_issuer_revokes_the_tokens_of_the_old_one(idp: Idp):
    people = idp.federation.people
    idp.sign_in()
    old_token, local_token = (people.api_token(name, lifetime_s=60).token for name in ("noor", "ada"))
    idp.metadata["issuer"] = "https://new.example"
    idp.configure(issuer="https://new.example", roles={"admin": "a mistake"})
    assert "in none of Murmur" in idp.refusal() and people.holder("api", old_token)

    idp.configure(issuer="https://new.example")
    idp.sign_in()
    assert idp.who() == ("noor (2)", "researcher")
    assert not people.credentials("noor") and people.holder("api", local_token)
