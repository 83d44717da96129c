"""Sign-in through an OpenID provider: the code flow with PKCE (OpenID Connect Core 1.0, RFC 7636).

State, nonce and code verifier derive from a secret in the browser's cookie. So any coordinator can finish a sign-in,
and starting one stores nothing. The provider's tokens are not kept.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import logging
import ssl
import threading
import time
from collections.abc import Generator, Mapping
from contextlib import contextmanager
from functools import cache
from typing import Any
from urllib.parse import quote

import httpx
from joserfc import jwt
from joserfc.errors import JoseError
from joserfc.jwk import KeySet

from murmur.protocol.errors import NotAuthenticated, Unavailable
from murmur.protocol.joining import is_protected
from murmur.protocol.reasons import Why
from murmur.protocol.system.proxies import proxy_options
from murmur.protocol.views.roles import ROLES, Role

from ..settings import OidcSettings
from ..store.access.accounts import Identity

log = logging.getLogger(__name__)

ALGORITHMS = [f"{family}{bits}" for family in ("RS", "PS", "ES") for bits in (256, 384, 512)]  # for ID tokens
TIMEOUT_S = 10.0
LEEWAY_S = 60  # by which the provider's clock may differ
MAX_CONCURRENT = 8  # sign-ins that wait for the provider; more would take the threads that agents need
_system_cas = cache(ssl.create_default_context)


class Provider:
    """The client of an OpenID provider. Its methods raise Unavailable if the provider can't be used."""

    def __init__(
        self, settings: OidcSettings, secret: str, callback: str, transport: httpx.BaseTransport | None = None
    ) -> None:
        """Set up the client without contacting the provider.

        Args:
            settings: The coordinator's `oidc` settings.
            secret: The client secret, or empty if there is none.
            callback: The coordinator's URL to which the provider sends the browser back.
            transport: A replacement for the network, in tests.
        """
        self.settings = settings
        self._secret = secret
        self._callback = callback
        self._transport = transport
        self._slots = threading.Semaphore(MAX_CONCURRENT)

    def address(self, cookie: str) -> str:
        """Return the provider's URL at which the browser with this secret cookie signs in."""
        verifier_digest = hashlib.sha256(_derive(cookie, "verifier").encode()).digest()
        query = {
            "response_type": "code",
            "client_id": self.settings.client_id,
            "redirect_uri": self._callback,
            "scope": self.settings.scopes,
            "state": _derive(cookie, "state"),
            "nonce": _derive(cookie, "nonce"),
            "code_challenge": base64.urlsafe_b64encode(verifier_digest).decode().rstrip("="),
            "code_challenge_method": "S256",
        }
        if self.settings.require_acr:
            query["acr_values"] = self.settings.require_acr

        with self._connect() as (_, metadata):
            return str(httpx.URL(metadata["authorization_endpoint"]).copy_merge_params(query))

    def identity(self, cookie: str, answer: Mapping[str, str]) -> Identity:
        """Finish a sign-in, and return who signed in. The role is None if none of their groups has one.

        Args:
            cookie: The browser's secret, with which the sign-in began.
            answer: The query with which the provider sent the browser back to the callback.

        Raises:
            NotAuthenticated: The answer is not for this browser, the provider refused, the ID token is invalid, or the
                required second factor was not used.
        """
        settings = self.settings
        if not cookie or not hmac.compare_digest(answer.get("state", "").encode(), _derive(cookie, "state").encode()):
            raise NotAuthenticated(Why.SIGN_IN_EXPIRED())
        if "code" not in answer or answer.get("iss", settings.issuer) != settings.issuer:
            raise NotAuthenticated(Why.PROVIDER_REFUSED(detail=answer.get("error", "wrong issuer or no code")[:100]))

        claims = self._fetch_claims(cookie, answer["code"])
        role = self._highest_role(claims)
        return Identity(
            issuer=settings.issuer,
            subject=claims["sub"],
            name=str(_get_claim(claims, settings.name_claim) or claims.get("email") or claims["sub"]),
            role=role,
            verified=bool(settings.require_acr),  # passed a second factor; `_fetch_claims` has checked that
        )

    def _fetch_claims(self, cookie: str, code: str) -> dict[str, Any]:
        """Exchange the authorization code for an ID token, and return its verified claims.

        If the token lacks the user's name or groups, the provider's user info fills the gaps. `require_acr` lists the
        accepted authentication levels (the claim `acr`), which is how a second factor is required.
        """
        settings = self.settings
        with self._connect() as (http, metadata):
            tokens = self._exchange_code(http, metadata, code, _derive(cookie, "verifier"))
            keys: Any = _read_json(http.get(metadata["jwks_uri"]))
            claims = self._verify_id_token(tokens["id_token"], KeySet.import_key_set(keys), _derive(cookie, "nonce"))
            if settings.require_acr and claims.get("acr") not in settings.require_acr.split():
                raise NotAuthenticated(Why.PROVIDER_LACKS_FACTOR(acr=settings.require_acr))

            incomplete = None in (_get_claim(claims, settings.groups_claim), _get_claim(claims, settings.name_claim))
            if incomplete and "userinfo_endpoint" in metadata:
                bearer = {"authorization": f"Bearer {tokens['access_token']}"}
                user_info = _read_json(http.get(metadata["userinfo_endpoint"], headers=bearer))
                if user_info["sub"] != claims["sub"]:
                    raise ValueError("its user info is about someone else")  # `_connect` makes this Unavailable
                claims = user_info | claims
        return claims

    def _highest_role(self, claims: dict[str, Any]) -> Role | None:
        """Return the highest role that the settings give to any of the user's groups, or None with a warning."""
        groups = _get_claim(claims, self.settings.groups_claim)
        if not isinstance(groups, list):
            groups = [groups]

        for role in reversed(ROLES):
            if any(group in groups for group in self.settings.groups(role)):
                return role
        log.warning("no group is in oidc.roles", extra={"claim": self.settings.groups_claim, "groups": groups[:50]})
        return None

    @contextmanager
    def _connect(self) -> Generator[tuple[httpx.Client, dict[str, Any]]]:
        """Yield an HTTP client and the provider's metadata. Nothing is cached, so new keys work at once.

        Raises:
            Unavailable: Too many sign-ins are waiting, or the provider is unreachable or its answer unusable. This
                also covers the requests that the caller makes inside the block.
        """
        issuer = self.settings.issuer
        if not self._slots.acquire(timeout=1):
            raise Unavailable(Why.PROVIDER_FAILED(detail="it answers too slowly"))

        try:
            proxy = proxy_options(issuer)
            with httpx.Client(timeout=TIMEOUT_S, transport=self._transport, verify=_system_cas(), **proxy) as http:
                metadata = _read_json(http.get(f"{issuer.rstrip('/')}/.well-known/openid-configuration"))
                if metadata["issuer"] != issuer:
                    raise ValueError(f"its issuer is {metadata['issuer']}, but oidc.issuer is {issuer}")
                for key in ("authorization_endpoint", "token_endpoint", "jwks_uri", "userinfo_endpoint"):
                    # Plain HTTP passes only for loopback.
                    if not is_protected(metadata.get(key, issuer)):
                        raise ValueError(f"its {key} does not use HTTPS")
                yield http, metadata
        except (httpx.HTTPError, httpx.InvalidURL, JoseError, ValueError, KeyError, TypeError) as error:
            detail = f"its answer lacks {error}" if isinstance(error, KeyError) else str(error) or type(error).__name__
            raise Unavailable(Why.PROVIDER_FAILED(detail=detail[:300])) from None
        finally:
            self._slots.release()

    def _exchange_code(self, http: httpx.Client, metadata: dict[str, Any], code: str, verifier: str) -> dict[str, Any]:
        """Exchange an authorization code for the provider's tokens.

        The client secret, if there is one, is sent by HTTP Basic authentication if the provider supports that, and
        otherwise in the form.
        """
        url = metadata["token_endpoint"]
        client_id = self.settings.client_id
        form = {
            "grant_type": "authorization_code",
            "code": code,
            "redirect_uri": self._callback,
            "code_verifier": verifier,
        }

        basic = "client_secret_basic"
        if self._secret and basic in metadata.get("token_endpoint_auth_methods_supported", [basic]):
            auth = (quote(client_id, safe=""), quote(self._secret, safe=""))
            return _read_json(http.post(url, data=form, auth=auth))

        form["client_id"] = client_id
        if self._secret:
            form["client_secret"] = self._secret
        return _read_json(http.post(url, data=form))

    def _verify_id_token(self, id_token: str, keys: KeySet, nonce: str) -> dict[str, Any]:
        """Return the claims of an ID token after checking its signature, issuer, audience, nonce and expiry.

        Raises:
            NotAuthenticated: A check fails.
        """
        client_id = self.settings.client_id
        try:
            claims = jwt.decode(id_token, keys, algorithms=ALGORITHMS).claims
            jwt.JWTClaimsRegistry(
                now=int(time.time()),
                leeway=LEEWAY_S,
                iss={"essential": True, "value": self.settings.issuer},
                aud={"essential": True, "value": client_id},
                azp={"value": client_id},
                nonce={"essential": True, "value": nonce},
                sub={"essential": True},
                exp={"essential": True},
            ).validate(claims)
        except JoseError as error:
            raise NotAuthenticated(Why.ID_TOKEN_INVALID(detail=str(error)[:200])) from None
        return claims


def _derive(cookie: str, purpose: str) -> str:
    """Derive the state, the nonce or the code verifier from the browser's secret, with HMAC-SHA256."""
    return hmac.digest(cookie.encode(), purpose.encode(), "sha256").hex()


def _read_json(response: httpx.Response) -> dict[str, Any]:
    """Return the JSON object in a response. Raises ValueError, with the provider's error code, if it has failed."""
    if not response.is_success:
        is_json = "json" in response.headers.get("content-type", "")
        code = response.json().get("error", "") if is_json else ""
        raise ValueError(f"{response.url} answered {response.status_code} {code}".strip())
    return dict(response.json())


def _get_claim(claims: Any, name: str) -> Any:
    """Return a claim by its name or by a path such as `realm_access.roles`, or None if it is missing."""
    if name in claims:
        return claims[name]
    first, _, rest = name.partition(".")
    return _get_claim(claims[first], rest) if isinstance(claims.get(first), dict) else None
