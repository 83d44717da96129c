"""Announces the coordinator's next address or CA, and notes which sites know of it."""

import hmac
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from murmur.protocol.errors import OperatorError
from murmur.protocol.joining import SYSTEM
from murmur.protocol.moves import CURVE, Announcement, AskMove, Move, Whereabouts
from murmur.protocol.views.clients import MoveState

from .public_url import PublicUrl
from .settings import Settings

MAX_ROOTS = 8


class Announcer:
    """The sites' answers stay in memory, because every agent asks again after a restart."""

    def __init__(self, settings: Settings, secrets: Sequence[bytes]) -> None:
        """Sign with the keys from `secret_keys`. Raise OperatorError if the settings' move is impossible."""
        self._move = _planned_move(settings)
        self._whereabouts = Whereabouts(hosts=settings.public_hosts, has_own_ca=settings.pins_ca, move=self._move)
        self._keys = [_signing_key(secret) for secret in secrets]
        self._states: dict[str, MoveState] = {}
        if self._move and not self._keys:
            raise OperatorError("there is no key to sign next_url and next_ca with: set MURMUR_SECRET_KEY")

    def answer(self, site: str, question: AskMove) -> Announcement:
        if question.known == self._move:
            self._states[site] = "moved" if question.has_moved else "informed"
        else:
            self._states[site] = "uninformed"
        return Announcement.signed(self._whereabouts, question.nonce, self._keys)

    def state_of(self, site: str) -> MoveState | None:
        """Return how far a site is, or None if no move is planned."""
        return self._states.get(site, "uninformed") if self._move else None


def _planned_move(settings: Settings) -> Move | None:
    if not (settings.next_url or settings.next_ca):
        return None
    if not settings.https or settings.next_url.lower().startswith("http:"):
        raise OperatorError("next_url and next_ca need HTTPS, before and after the move")

    url = str(PublicUrl.parse(settings.next_url, setting="next_url")) if settings.next_url else ""
    ca = settings.next_ca if settings.next_ca in ("", SYSTEM) else _certificates_in(Path(settings.next_ca))
    return Move(url=url, ca=ca)


def _certificates_in(file: Path) -> str:
    """Return a file's root certificates in PEM, and nothing else: it may have a private key too."""
    try:
        certificates = x509.load_pem_x509_certificates(file.read_bytes())
    except OSError, ValueError:
        raise OperatorError(f'next_ca is neither "{SYSTEM}" nor a readable certificate in PEM: {file}') from None

    roots = [certificate for certificate in certificates if certificate.issuer == certificate.subject]
    if not 1 <= len(roots) <= MAX_ROOTS:
        raise OperatorError(f"next_ca has {len(roots)} root certificates: name a file with that of your CA")
    return "".join(root.public_bytes(Encoding.PEM).decode() for root in roots)


def _signing_key(secret: bytes) -> ec.EllipticCurvePrivateKey:
    """Return the CA's key as it is, because invitations vouch for it. Derive a key from any other secret."""
    with suppress(ValueError, TypeError):
        key = load_pem_private_key(secret, None)
        if isinstance(key, ec.EllipticCurvePrivateKey) and key.curve.name == CURVE.name:
            return key
    number = int.from_bytes(hmac.digest(secret, b"murmur key for moves", "sha512"))
    return ec.derive_private_key(1 + number % (CURVE.group_order - 1), CURVE)
