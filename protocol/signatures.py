"""Signed requests: RFC 9421 HTTP message signatures with Ed25519, over the method, path, query and body digest.

The host is not signed: a proxy may change it, and a client's key is enrolled at only one coordinator. Nor is the
path of the public URL (`joining.route`). The signature covers its time (`created`) and a nonce. The coordinator must
remember nonces for `MAX_AGE_S`, in which a request could be replayed.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from http_message_signatures import algorithms
from http_message_signatures.exceptions import InvalidSignature
from http_message_signatures.resolvers import HTTPSignatureKeyResolver
from http_message_signatures.signatures import HTTPMessageSigner, HTTPMessageVerifier

from .encoding import b64, unb64
from .errors import NotAuthenticated, Replayed

LABEL = "murmur"
TAG = "murmur-1"
COVERED_COMPONENTS = ("@method", "@path", "@query", "content-digest")
MAX_AGE_S = 300.0  # larger clock differences between organizations are rare, and nonces must be stored this long
NONCE_BYTES = 16
# The package's documented name. It is re-exported without an __all__, so the type checker considers it private.
_ED25519 = algorithms.ED25519  # pyright: ignore[reportPrivateImportUsage]


@dataclass(frozen=True, kw_only=True, slots=True)
class Verified:
    """Who signed a request, and the (keyid, nonce) that must not occur again."""

    keyid: str
    nonce: str
    created: int


def sign(
    method: str, url: str, body: bytes, *, key: Ed25519PrivateKey, keyid: str, created: int, nonce: bytes
) -> dict[str, str]:
    """Return the headers that sign a request: Content-Digest, Signature-Input and Signature (RFC 9421).

    Args:
        method: The HTTP method.
        url: The URL as it is sent, percent-encoded. It may be absolute or only the path.
        body: The request's body.
        key: The client's private key.
        keyid: The name by which the receiver finds the public key.
        created: The time of signing, in seconds since 1970.
        nonce: At least 16 random bytes, new for every request, also for a repeated one.

    Raises:
        ValueError: The nonce is too short.
    """
    if len(nonce) < NONCE_BYTES:
        raise ValueError(f"a nonce of {len(nonce)} bytes, at least {NONCE_BYTES} are needed")

    request = _Request(method.upper(), _absolute_url(url), {})
    signer = HTTPMessageSigner(signature_algorithm=_ED25519, key_resolver=_KeyResolver(private=key))
    signer.sign(
        request,
        key_id=keyid,
        created=datetime.fromtimestamp(created, UTC),
        nonce=b64(nonce),
        label=LABEL,
        tag=TAG,
        include_alg=False,
        covered_component_ids=COVERED_COMPONENTS,
        body=body,
    )
    return request.headers


def verify(
    method: str,
    url: str,
    headers: Mapping[str, str],
    body: bytes,
    *,
    public_key_of: Callable[[str], bytes | None],
    now: float,
) -> Verified:
    """Check a request's signature (RFC 9421) and return who signed it.

    The caller must then refuse a (keyid, nonce) seen in the last 300 s. No error says what was wrong.

    Args:
        method: The HTTP method.
        url: The URL as it was received. It may be absolute or only the path.
        headers: Any mapping whose `items()` gives every field line.
        body: The request's body.
        public_key_of: A function that returns the 32 bytes of a client's Ed25519 key, or None if it is unknown. Its
            exceptions are passed on, because a database error is not an invalid signature.
        now: The current time, in seconds since 1970.

    Raises:
        Replayed: The signature is valid, but older than MAX_AGE_S.
        NotAuthenticated: Anything else is wrong with it, such as a time more than MAX_AGE_S in the future.
    """
    request = _Request(method.upper(), _absolute_url(url), headers)
    keys = _KeyResolver(public_key_of=public_key_of)
    verifier = _Verifier(signature_algorithm=_ED25519, key_resolver=keys)
    try:
        (signature,) = verifier.verify(
            request, max_age=None, expect_tag=TAG, expect_label=LABEL, require_components=COVERED_COMPONENTS, body=body
        )
        created = int(signature.parameters["created"])
        nonce = str(signature.parameters["nonce"])
        keyid = str(signature.parameters["keyid"])
        if len(unb64(nonce)) < NONCE_BYTES or len(nonce) > 128:
            raise NotAuthenticated
    except Exception:  # the library raises many kinds; unknown callers get no details
        if keys.lookup_error is not None:
            raise keys.lookup_error from None
        raise NotAuthenticated from None

    if now - created > MAX_AGE_S:
        raise Replayed
    if created - now > MAX_AGE_S:
        raise NotAuthenticated
    return Verified(keyid=keyid, nonce=nonce, created=created)


def _absolute_url(url: str) -> str:
    # The library only parses absolute URLs. Scheme and host are not signed, so any will do.
    return f"http://murmur{url}" if url.startswith("/") else url


@dataclass(slots=True)
class _Request:
    """The attributes that the signature library expects of a request."""

    method: str
    url: str
    headers: Any


class _KeyResolver(HTTPSignatureKeyResolver):
    """The source of keys for the signature library. `failure` keeps an exception that looking up a key raised."""

    def __init__(
        self,
        *,
        private: Ed25519PrivateKey | None = None,
        public_key_of: Callable[[str], bytes | None] = lambda keyid: None,
    ) -> None:
        self._private = private
        self._public_key_of = public_key_of
        self.lookup_error: Exception | None = None

    def resolve_private_key(self, key_id: str) -> Ed25519PrivateKey:
        assert self._private is not None
        return self._private

    def resolve_public_key(self, key_id: str) -> Ed25519PublicKey | None:
        try:
            key_bytes = self._public_key_of(key_id)
        except Exception as error:  # the library would report it as an invalid signature
            self.lookup_error = error
            raise
        return None if key_bytes is None else Ed25519PublicKey.from_public_bytes(key_bytes)


class _Verifier(HTTPMessageVerifier):
    """A verifier without the library's check of the time, because `verify` compares it with the caller's clock."""

    def validate_created_and_expires(self, sig_input: object, max_age: object = None) -> None:
        params: Mapping[str, object] = getattr(sig_input, "params", {})
        if type(params.get("created")) is not int or "expires" in params or "nonce" not in params:
            raise InvalidSignature("created and nonce are needed, expires is not supported")
