"""A receipt of what a site sent: its record of a month, or all of it, as a JSON document signed with the client's key.

Anyone with the client's public key (the coordinator has it, and admins compare its fingerprint) can verify that this
client signed it and that it is unchanged. It contains what the agent recorded; it can't prove that a modified agent
recorded everything.
"""

from __future__ import annotations

import re
from dataclasses import asdict
from datetime import UTC, datetime
from typing import Any

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from murmur.protocol.encoding import b64, canonical_json, fingerprint, parse_json, unb64
from murmur.protocol.errors import BadRequest, OperatorError
from murmur.protocol.reasons import Why
from murmur.protocol.studies import question_in_words
from murmur.protocol.system.toml import decode
from murmur.protocol.views.run_request import RunRequest

from ..identity import Identity
from ..settings import Settings
from .message_kinds import KINDS
from .privacy_ledger import SiteLedger
from .record import Record
from .run_requests import stored_request

FORMAT = "murmur-receipt-1"
LIMIT_BYTES = 1 << 30


def make_receipt(settings: Settings, identity: Identity, record: Record, ledger: SiteLedger, month: str = "") -> bytes:
    """The receipt of a month (UTC, as in 2026-11), or of everything; raises OperatorError for an invalid month."""
    since, until = _bounds(month)
    asked = record.assignments(since=since, until=until)
    body: dict[str, Any] = {
        "format": FORMAT,
        "client": settings.name,
        "coordinator": settings.coordinator,
        "public_key": identity.public_b64,
        "month": month or None,
        "made_at": datetime.now(UTC).isoformat(timespec="seconds"),
        "kinds": {kind: words for kind, (_, words) in KINDS.items()},
        "asked": [{**asdict(a), "about": a.about.model_dump(mode="json")} for a in asked],
        "requests": {
            run: (stored_request(settings.directory, run) or RunRequest()).model_dump(mode="json")
            | {"question": question_in_words(custom)}
            for run, custom in {a.about.run: a.about.custom for a in asked}.items()
        },
        "consents": [asdict(c) for c in record.consents() if since <= c.asked_at < until],
        "sent": [asdict(message) for message in reversed(record.sent(since=since, until=until))],
        "counted": [asdict(c) for c in record.counted(since=since, until=until)],
        "spent": [
            {**asdict(c), "event": c.event.to_json()}
            for c in ledger.charges()
            if c.state != "void" and since <= c.at < until
        ],
    }
    return canonical_json({**body, "signature": b64(identity.key.sign(_signed(body)))}) + b"\n"


def verify_receipt(data: bytes) -> dict[str, Any]:
    """The receipt, with the `fingerprint` of the key that signed it; raises OperatorError for an invalid signature.

    The caller must check whose key it is.
    """
    try:
        found = parse_json(decode(data, "replace").encode(), limit_bytes=LIMIT_BYTES)
        body = {name: value for name, value in found.items() if name != "signature"}
        public_key, signature = unb64(found["public_key"]), unb64(found["signature"])
        known = found["format"] == FORMAT
    except (BadRequest, KeyError, TypeError, AttributeError):
        raise OperatorError("this is not a receipt of a Murmur client") from None
    if not known:
        raise OperatorError(
            f"this receipt has the format {str(found['format'])[:40]!r}, but this release reads {FORMAT}"
        )
    try:
        Ed25519PublicKey.from_public_bytes(public_key).verify(signature, _signed(body))
    except (InvalidSignature, ValueError):
        raise OperatorError("the signature is wrong: this receipt was changed, or cut short") from None
    return body | {"fingerprint": fingerprint(public_key)}


def _signed(body: dict[str, Any]) -> bytes:
    return FORMAT.encode() + b"\n" + canonical_json(body)


def _bounds(month: str) -> tuple[str, str]:
    """Start and end of a month, in the format of the record's times."""
    if not month:
        return "", "9"
    if not re.fullmatch(r"20\d\d-(0[1-9]|1[0-2])", month):
        raise OperatorError(Why.INVALID_MONTH(month=month[:20]))
    year = int(month[:4])
    number = int(month[5:])
    return month, f"{year + number // 12}-{number % 12 + 1:02}"
