"""Sign-in through an OpenID provider: the code flow with PKCE (OpenID Connect Core 1.0, RFC 7636).

State, nonce and code verifier derive from a secret in the browser's cookie. So any coordinator can finish a sign-in,
and starting one stores nothing. The provider's tokens are not kept.
"""

import base64
import hashlib
import hmac
import logging
import ssl
import threading
import time
from collections.abc import Generator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import cache
from typing import Any
from urllib.parse import quote

import httpx
from joserfc import jwt
from joserfc.errors import JoseError
from joserfc.jwk import KeySet
from joserfc.jws import JWSRegistry

from murmur.protocol.errors import NotAuthenticated, Unavailable
from murmur.protocol.joining import is_protected
from murmur.protocol.reasons import Why
from murmur.protocol.system.proxies import transport_to

from ..settings import OidcSettings
from ..store.access.accounts import Identity
from .provider_claims import Claims

log = logging.getLogger(__name__)

ALGORITHMS = [f"{family}{bits}" for family in ("RS", "PS", "ES") for bits in (256, 384, 512)]  # of signed claims
MAX_HEADER_BYTES = 64_000  # of a token; enough for a chain of certificates
MAX_DETAIL_CHARS = 800  # of an error that a page shows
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
        """Finish a sign-in, and return who signed in. The role is None if the provider says that they have none.

        Args:
            cookie: The browser's secret, with which the sign-in began.
            answer: The query with which the provider sent the browser back to the callback.

        Raises:
            NotAuthenticated: The answer is not for this browser, the provider refused, the ID token is invalid, the
                required second factor was not used, or the provider left out what decides the role.
        """
        settings = self.settings
        if not cookie or not hmac.compare_digest(answer.get("state", "").encode(), _derive(cookie, "state").encode()):
            raise NotAuthenticated(Why.SIGN_IN_EXPIRED())
        if "code" not in answer or answer.get("iss", settings.issuer) != settings.issuer:
            detail = _describe_error(answer) or "wrong issuer or no code"
            raise NotAuthenticated(Why.PROVIDER_REFUSED(detail=self._displayable(detail)))

        with self._connect() as (http, metadata):
            tokens = self._exchange_code(http, metadata, answer["code"], _derive(cookie, "verifier"))
            key_set: Any = _read_json(http.get(metadata["jwks_uri"]))
            keys = KeySet.import_key_set(key_set)
            id_token = self._verify_id_token(tokens["id_token"], keys, _derive(cookie, "nonce"))
            claims = Claims(settings=settings, id_token=id_token)
            if settings.require_acr and not claims.has_second_factor():
                raise NotAuthenticated(Why.PROVIDER_LACKS_FACTOR(acr=settings.require_acr))

            if (claims.lacks_groups() or claims.lacks_name()) and "userinfo_endpoint" in metadata:
                claims = self._add_user_info(claims, http, metadata["userinfo_endpoint"], tokens["access_token"], keys)
        return claims.identity()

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
            transport = self._transport or transport_to(issuer, _system_cas())
            with httpx.Client(timeout=TIMEOUT_S, transport=transport) as http:
                metadata = _read_json(http.get(f"{issuer.rstrip('/')}/.well-known/openid-configuration"))
                if "{tenantid}" in metadata["issuer"]:
                    raise ValueError(f"oidc.issuer must name one tenant: write its ID into {metadata['issuer']}")
                if metadata["issuer"] != issuer:
                    raise ValueError(f"its issuer is {metadata['issuer']}, but oidc.issuer is {issuer}")
                for key in ("authorization_endpoint", "token_endpoint", "jwks_uri", "userinfo_endpoint"):
                    # Plain HTTP passes only for loopback.
                    if not is_protected(metadata.get(key, issuer)):
                        raise ValueError(f"its {key} does not use HTTPS")
                yield http, metadata
        except (httpx.HTTPError, httpx.InvalidURL, JoseError, ValueError, KeyError, TypeError) as error:
            detail = f"its answer lacks {error}" if isinstance(error, KeyError) else str(error) or type(error).__name__
            raise Unavailable(Why.PROVIDER_FAILED(detail=self._displayable(detail))) from None
        finally:
            self._slots.release()

    def _exchange_code(self, http: httpx.Client, metadata: dict[str, Any], code: str, verifier: str) -> dict[str, Any]:
        """Exchange an authorization code for the provider's tokens.

        The client secret, if there is one, is sent by HTTP Basic authentication, or else in the form. The metadata
        don't say which of the two this client is registered for, so a refusal of the first leads to the second.
        """
        url = metadata["token_endpoint"]
        client_id = self.settings.client_id
        form = {
            "grant_type": "authorization_code",
            "code": code,
            "redirect_uri": self._callback,
            "code_verifier": verifier,
        }

        if not self._secret:
            return _read_json(http.post(url, data=form | {"client_id": client_id}))

        form_with_secret = form | {"client_id": client_id, "client_secret": self._secret}
        methods = metadata.get("token_endpoint_auth_methods_supported") or ["client_secret_basic"]
        if "client_secret_basic" not in methods:
            return _read_json(http.post(url, data=form_with_secret))

        first = http.post(url, data=form, auth=(quote(client_id, safe=""), quote(self._secret, safe="")))
        is_client_refused = first.status_code in (400, 401) and _error_fields(first).get("error") != "invalid_grant"
        if not is_client_refused or "client_secret_post" not in methods:
            return _read_json(first)

        second = http.post(url, data=form_with_secret)
        if second.is_success or _describe_failure(second) == _describe_failure(first):
            return _read_json(second)
        # Either answer may be the one that names the cause.
        raise ValueError(f"{url} answered {_describe_failure(first)}, and then {_describe_failure(second)}")

    def _verify_id_token(self, id_token: str, keys: KeySet, nonce: str) -> dict[str, Any]:
        """Return the claims of an ID token after checking its signature, issuer, audience, nonce and expiry.

        Raises:
            NotAuthenticated: A check fails.
        """
        client_id = self.settings.client_id
        try:
            claims = _read_signed(id_token, keys)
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
            raise NotAuthenticated(Why.ID_TOKEN_INVALID(detail=self._displayable(str(error)))) from None

        if claims["aud"] not in (client_id, [client_id]) and claims.get("azp") != client_id:  # Core 3.1.3.7
            raise NotAuthenticated(Why.ID_TOKEN_INVALID(detail="it has further audiences, but no azp"))
        return claims

    def _add_user_info(self, claims: Claims, http: httpx.Client, url: str, access_token: str, keys: KeySet) -> Claims:
        """Return the claims with the provider's user info, which may be signed. Call it within `_connect`.

        If the request fails and only the name is missing, the claims stay as they are. AD FS refuses the request
        for most of its access tokens.
        """
        try:
            response = http.get(url, headers={"authorization": f"Bearer {access_token}"})
            _require_success(response)
        except (httpx.HTTPError, ValueError) as error:
            claims.refuse_withheld_groups()
            if claims.lacks_groups():
                claim = self.settings.groups_claim
                raise ValueError(
                    f"its ID token has no usable claim {claim}, and the user info failed: {error}"
                ) from None
            log.warning("no user info from the provider", extra={"why": self._displayable(str(error))})
            return claims

        if response.headers.get("content-type", "").lower().startswith("application/jwt"):
            user_info = _read_signed(response.text.strip(), keys)
            expected = jwt.JWTClaimsRegistry(
                leeway=LEEWAY_S, iss={"value": self.settings.issuer}, aud={"value": self.settings.client_id}
            )
            expected.validate(user_info)
        else:
            user_info = _read_json(response)

        if user_info["sub"] != claims.id_token["sub"]:
            raise ValueError("its user info is about someone else")
        return replace(claims, user_info=user_info)

    def _displayable(self, detail: str) -> str:
        """Return an error's text as one short line. Anyone can read it, so a quoted client secret is removed."""
        if self._secret:
            detail = detail.replace(self._secret, "…")
        return " ".join(detail.split())[:MAX_DETAIL_CHARS]


def _derive(cookie: str, purpose: str) -> str:
    """Derive the state, the nonce or the code verifier from the browser's secret, with HMAC-SHA256."""
    return hmac.digest(cookie.encode(), purpose.encode(), "sha256").hex()


def _read_signed(token: str, keys: KeySet) -> dict[str, Any]:
    """Return the claims of a JWT after checking its signature. Raises JoseError, and ValueError if it is encrypted."""
    if token.count(".") == 4:
        raise ValueError("it encrypts its ID tokens or user info: switch that off for Murmur")

    # RFC 7515 says to ignore unknown headers, unless `crit` lists them.
    registry = JWSRegistry(algorithms=ALGORITHMS, strict_check_header=False)
    registry.max_header_length = MAX_HEADER_BYTES
    return jwt.decode(token, keys, algorithms=ALGORITHMS, registry=registry).claims


def _read_json(response: httpx.Response) -> dict[str, Any]:
    """Return the JSON object in a response. Raises ValueError if the request has failed or there is none."""
    _require_success(response)
    try:
        return dict(response.json())
    except ValueError, TypeError:
        raise ValueError(f"{response.url} did not answer with a JSON object") from None


def _require_success(response: httpx.Response) -> None:
    if not response.is_success:
        raise ValueError(f"{response.url} answered {_describe_failure(response)}")


def _describe_failure(response: httpx.Response) -> str:
    """Return a response's status with the provider's explanation."""
    explanation = _describe_error(_error_fields(response))
    return f"{response.status_code} {explanation}".strip()


def _error_fields(response: httpx.Response) -> dict[str, Any]:
    with suppress(ValueError, TypeError):
        return dict(response.json())
    return {}


def _describe_error(fields: Mapping[str, Any]) -> str:
    """Return the code and the description of an OAuth error (RFC 6749, 4.1.2.1 and 5.2); empty if there are none."""
    return ": ".join(str(fields[key]) for key in ("error", "error_description") if fields.get(key))
