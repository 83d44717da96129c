"""Canonical encodings: JSON, digests, fingerprints, base64."""

import base64
import hashlib
import json
import math
import re
from typing import Any

from .errors import BadRequest

DIGEST = re.compile(r"[0-9a-f]{64}")
_CANONICAL = json.JSONEncoder(sort_keys=True, separators=(",", ":"), ensure_ascii=True, allow_nan=False)


def canonical_json(value: Any) -> bytes:
    """Return the only encoding of a value that is signed or hashed: sorted keys, no spaces, ASCII, no NaN."""
    return _CANONICAL.encode(value).encode()


def parse_json(data: bytes, *, limit_bytes: int = 1 << 20) -> Any:
    """Parse untrusted JSON.

    Raises:
        BadRequest: It is not JSON in UTF-8, exceeds `limit_bytes`, or has NaN, Infinity or a repeated key.
    """
    if len(data) > limit_bytes:
        raise BadRequest(f"{len(data)} bytes of JSON, the limit is {limit_bytes}")
    try:
        text = data.decode()  # json.loads would also guess UTF-16 and UTF-32
        return json.loads(
            text, parse_constant=_refuse_constant, parse_float=_parse_finite, object_pairs_hook=_dict_of_unique_keys
        )
    except (ValueError, RecursionError) as error:
        raise BadRequest(f"not JSON: {error}") from None


def _refuse_constant(name: str) -> Any:
    raise ValueError(f"{name} is not a JSON value")


def _parse_finite(text: str) -> float:
    number = float(text)
    if math.isinf(number):
        raise ValueError(f"{text} is too large for a number")
    return number


def _dict_of_unique_keys(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    members = dict(pairs)
    if len(members) != len(pairs):
        raise ValueError("a key is repeated")
    return members


def sha256_hex(*parts: bytes) -> str:
    """Return the SHA-256 of these parts. Each is prefixed with its length, so that different lists hash differently."""
    digest = hashlib.sha256()
    for part in parts:
        digest.update(len(part).to_bytes(8, "big"))
        digest.update(part)
    return digest.hexdigest()


def fingerprint(public_key: bytes) -> str:
    """Return a key's short form for comparing it by phone: 32 hex digits of its SHA-256 in groups of four."""
    digits = hashlib.sha256(public_key).hexdigest()[:32]
    return " ".join(digits[i : i + 4] for i in range(0, 32, 4))


def b64(data: bytes) -> str:
    """Encode bytes as base64 text."""
    return base64.b64encode(data).decode()


def unb64(text: str) -> bytes:
    """Decode strict base64, and raise BadRequest for anything else."""
    try:
        return base64.b64decode(text, validate=True)
    except ValueError:
        raise BadRequest("not base64") from None
