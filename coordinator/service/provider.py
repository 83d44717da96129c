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

ALGORITHMS = [f"{family}{bits}" for family in ("RS", "PS", "ES") for bits in (256, 384, 512)]
TIMEOUT_S = 10.0
LEEWAY_S = 60
_system_cas = cache(ssl.create_default_context)
AT_ONCE = 8  # sign-ins that wait for the provider; more would take the threads that agents need


class Provider:
    """Methods raise Unavailable if the provider can't be used. transport: for tests, instead of the network."""

    def __init__(
        self, settings: OidcSettings, secret: str, callback: str, transport: httpx.BaseTransport | None = None
    ) -> None:
        self.settings = settings
        self._secret = secret
        self._callback = callback
        self._transport = transport
        self._slots = threading.Semaphore(AT_ONCE)

    def address(self, cookie: str) -> str:
        """Where the browser with this secret signs in."""
        challenge = hashlib.sha256(_derived(cookie, "verifier").encode()).digest()
        query = {"response_type": "code", "client_id": self.settings.client_id, "redirect_uri": self._callback}
        query |= {"scope": self.settings.scopes, "state": _derived(cookie, "state"), "nonce": _derived(cookie, "nonce")}
        query |= {"code_challenge": base64.urlsafe_b64encode(challenge).decode().rstrip("=")}
        query |= {"code_challenge_method": "S256"}
        query |= {"acr_values": self.settings.require_acr} if self.settings.require_acr else {}
        with self._discovered() as (_, metadata):
            return str(httpx.URL(metadata["authorization_endpoint"]).copy_merge_params(query))

    def identity(self, cookie: str, answer: Mapping[str, str]) -> Identity:
        """Who signed in. answer: the callback's query. Raises NotAuthenticated with the reason."""
        settings = self.settings
        if not cookie or not hmac.compare_digest(answer.get("state", "").encode(), _derived(cookie, "state").encode()):
            raise NotAuthenticated(Why.SIGN_IN_EXPIRED())
        if "code" not in answer or answer.get("iss", settings.issuer) != settings.issuer:
            raise NotAuthenticated(Why.PROVIDER_REFUSED(detail=answer.get("error", "wrong issuer or no code")[:100]))
        with self._discovered() as (http, metadata):
            tokens = self._tokens(http, metadata, answer["code"], _derived(cookie, "verifier"))
            keys: Any = _json(http.get(metadata["jwks_uri"]))
            claims = self._claims(tokens["id_token"], KeySet.import_key_set(keys), _derived(cookie, "nonce"))
            if settings.require_acr and claims.get("acr") not in settings.require_acr.split():
                raise NotAuthenticated(Why.PROVIDER_LACKS_FACTOR(acr=settings.require_acr))
            incomplete = None in (_claim(claims, settings.groups_claim), _claim(claims, settings.name_claim))
            if incomplete and "userinfo_endpoint" in metadata:
                bearer = {"authorization": f"Bearer {tokens['access_token']}"}
                more = _json(http.get(metadata["userinfo_endpoint"], headers=bearer))
                if more["sub"] != claims["sub"]:
                    raise ValueError("its user info is about someone else")
                claims = more | claims
        groups = _claim(claims, settings.groups_claim)
        groups = groups if isinstance(groups, list) else [groups]
        role: Role | None = next((r for r in reversed(ROLES) if any(g in groups for g in settings.groups(r))), None)
        if role is None:
            log.warning("no group is in oidc.roles", extra={"claim": settings.groups_claim, "groups": groups[:50]})
        return Identity(
            issuer=settings.issuer,
            subject=claims["sub"],
            name=str(_claim(claims, settings.name_claim) or claims.get("email") or claims["sub"]),
            role=role,
            verified=bool(settings.require_acr),
        )

    @contextmanager
    def _discovered(self) -> Generator[tuple[httpx.Client, dict[str, Any]]]:
        """A connection and the provider's metadata. Nothing is cached, so new keys work at once."""
        issuer = self.settings.issuer
        if not self._slots.acquire(timeout=1):
            raise Unavailable(Why.PROVIDER_FAILED(detail="it answers too slowly"))
        try:
            proxy = proxy_options(issuer)
            with httpx.Client(timeout=TIMEOUT_S, transport=self._transport, verify=_system_cas(), **proxy) as http:
                metadata = _json(http.get(f"{issuer.rstrip('/')}/.well-known/openid-configuration"))
                if metadata["issuer"] != issuer:
                    raise ValueError(f"its issuer is {metadata['issuer']}, but oidc.issuer is {issuer}")
                for key in ("authorization_endpoint", "token_endpoint", "jwks_uri", "userinfo_endpoint"):
                    if not is_protected(metadata.get(key, issuer)):
                        raise ValueError(f"its {key} does not use HTTPS")
                yield http, metadata
        except (httpx.HTTPError, httpx.InvalidURL, JoseError, ValueError, KeyError, TypeError) as error:
            detail = f"its answer lacks {error}" if isinstance(error, KeyError) else str(error) or type(error).__name__
            raise Unavailable(Why.PROVIDER_FAILED(detail=detail[:300])) from None
        finally:
            self._slots.release()

    def _tokens(self, http: httpx.Client, metadata: dict[str, Any], code: str, verifier: str) -> dict[str, Any]:
        url = metadata["token_endpoint"]
        client = self.settings.client_id
        form = {"grant_type": "authorization_code", "code": code, "redirect_uri": self._callback}
        form |= {"code_verifier": verifier}
        basic = "client_secret_basic"
        if self._secret and basic in metadata.get("token_endpoint_auth_methods_supported", [basic]):
            return _json(http.post(url, data=form, auth=(quote(client, safe=""), quote(self._secret, safe=""))))
        form |= {"client_id": client} | ({"client_secret": self._secret} if self._secret else {})
        return _json(http.post(url, data=form))

    def _claims(self, id_token: str, keys: KeySet, nonce: str) -> dict[str, Any]:
        client = self.settings.client_id
        try:
            claims = jwt.decode(id_token, keys, algorithms=ALGORITHMS).claims
            jwt.JWTClaimsRegistry(
                now=int(time.time()),
                leeway=LEEWAY_S,
                iss={"essential": True, "value": self.settings.issuer},
                aud={"essential": True, "value": client},
                azp={"value": client},
                nonce={"essential": True, "value": nonce},
                sub={"essential": True},
                exp={"essential": True},
            ).validate(claims)
        except JoseError as error:
            raise NotAuthenticated(Why.ID_TOKEN_INVALID(detail=str(error)[:200])) from None
        return claims


def _derived(cookie: str, purpose: str) -> str:
    return hmac.digest(cookie.encode(), purpose.encode(), "sha256").hex()


def _json(response: httpx.Response) -> dict[str, Any]:
    if not response.is_success:
        code = response.json().get("error", "") if "json" in response.headers.get("content-type", "") else ""
        raise ValueError(f"{response.url} answered {response.status_code} {code}".strip())
    return dict(response.json())


def _claim(claims: Any, name: str) -> Any:
    """A claim by its name, or by a path such as `realm_access.roles`; None if it is missing."""
    if name in claims:
        return claims[name]
    first, _, rest = name.partition(".")
    return _claim(claims[first], rest) if isinstance(claims.get(first), dict) else None
