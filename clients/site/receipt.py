"""A receipt of what a site sent: its record of a month, or all of it, as a JSON document signed with the client's key.

Anyone with the client's public key (the coordinator has it, and admins compare its fingerprint) can verify that this
client signed it and that it is unchanged. It contains what the agent recorded; it can't prove that a modified agent
recorded everything.
"""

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
from ..offers.decisions import SiteOffers
from ..settings import Settings
from .message_kinds import KINDS
from .partners import Partners
from .privacy_ledger import SiteLedger
from .record import Record, RecordedAssignment
from .run_requests import stored_request

FORMAT = "murmur-receipt-1"
LIMIT_BYTES = 1 << 30


def make_receipt(settings: Settings, identity: Identity, record: Record, ledger: SiteLedger, month: str = "") -> bytes:
    """Return a signed JSON document with everything that the site's record and ledger have for a month.

    Args:
        settings: The client's settings.
        identity: The client's key, which signs the receipt.
        record: The site's assignments, decisions and sent messages.
        ledger: The site's charges of differential privacy.
        month: A month in UTC, as in "2026-11"; empty for all time.

    Raises:
        OperatorError: The month is invalid.
    """
    since, until = _month_bounds(month)
    entries = record.assignments(since=since, until=until)
    partners = Partners.of(settings)
    body: dict[str, Any] = {
        "format": FORMAT,
        "client": settings.name,
        "coordinator": settings.coordinator,
        "public_key": identity.public_b64,
        "month": month or None,
        "made_at": datetime.now(UTC).isoformat(timespec="seconds"),
        "kinds": {kind: description for kind, (_, description) in KINDS.items()},
        # "asked" has the assignments, "counted" the hourly totals of routine messages, and "spent" the privacy costs.
        "asked": [{**asdict(entry), "about": entry.about.model_dump(mode="json")} for entry in entries],
        "partners": {"code": partners.code, "sites": [partner._asdict() for partner in partners.sites]},
        "requests": _requests_by_run(settings, entries),
        "consents": [asdict(consent) for consent in record.consents() if since <= consent.asked_at < until],
        **SiteOffers(record).history(since, until),
        "sent": [asdict(message) for message in reversed(record.outgoing.sent(since=since, until=until))],
        "counted": [asdict(hourly) for hourly in record.outgoing.counted(since=since, until=until)],
        "spent": [
            {**asdict(charge), "event": charge.event.to_json()}
            for charge in ledger.charges()
            if charge.state != "void" and since <= charge.at < until
        ],
    }

    signature = identity.key.sign(_signed(body))
    return canonical_json({**body, "signature": b64(signature)}) + b"\n"


def verify_receipt(data: bytes) -> dict[str, Any]:
    """Check a receipt's signature, and return its content with the `fingerprint` of the key that signed it.

    The receipt contains that key itself, so the caller must check whose key it is.

    Raises:
        OperatorError: It is not a receipt, has another format, or has an invalid signature.
    """
    try:
        receipt = parse_json(decode(data, "replace").encode(), limit_bytes=LIMIT_BYTES)
        body = {name: value for name, value in receipt.items() if name != "signature"}
        public_key = unb64(receipt["public_key"])
        signature = unb64(receipt["signature"])
        is_known_format = receipt["format"] == FORMAT
    except BadRequest, KeyError, TypeError, AttributeError:
        raise OperatorError("this is not a receipt of a Murmur client") from None
    if not is_known_format:
        raise OperatorError(
            f"this receipt has the format {str(receipt['format'])[:40]!r}, but this release reads {FORMAT}"
        )

    try:
        Ed25519PublicKey.from_public_bytes(public_key).verify(signature, _signed(body))
    except InvalidSignature, ValueError:
        raise OperatorError("the signature is wrong: this receipt was changed, or cut short") from None
    return body | {"fingerprint": fingerprint(public_key)}


def _requests_by_run(settings: Settings, entries: list[RecordedAssignment]) -> dict[str, dict[str, Any]]:
    """Return who started each of these assignments' runs and why, with a study's question in words."""
    algorithm_by_run = {entry.about.run: entry.about.custom for entry in entries}
    requests: dict[str, dict[str, Any]] = {}
    for run, algorithm in algorithm_by_run.items():
        request = stored_request(settings.directory, run) or RunRequest()
        requests[run] = request.model_dump(mode="json") | {"question": question_in_words(algorithm)}
    return requests


def _signed(body: dict[str, Any]) -> bytes:
    """Return the bytes that a receipt's signature covers."""
    return FORMAT.encode() + b"\n" + canonical_json(body)


def _month_bounds(month: str) -> tuple[str, str]:
    """Return a month and the next one, as texts to compare with the record's times; without a month, all time."""
    if not month:
        return "", "9"  # every time sorts between these
    if not re.fullmatch(r"20\d\d-(0[1-9]|1[0-2])", month):
        raise OperatorError(Why.INVALID_MONTH(month=month[:20]))

    year = int(month[:4])
    month_number = int(month[5:])
    if month_number == 12:
        return month, f"{year + 1}-01"
    return month, f"{year}-{month_number + 1:02}"
