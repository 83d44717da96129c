"""Metrics whose names only a script's training shows, as with `murmur.report(**metrics)`.

A sum's layout is fixed before that. So such a run has numbered places for their values, and further ones for their
names. A name may come from a site's data, and a value that only one site has would show that site. So the sum is
random unless all sites have the same names. Modulo a prime, and with a new random r each time, a site adds these pairs:

    for each piece x of its names     (r * x, r)        if all have the same x, the totals' quotient is x
    for each digit d of its values    (d + r * h, r)    if all have the same hash h of their names, the r cancel
"""

import hashlib
import re
import secrets
from collections.abc import Collection, Iterator, Sequence

from .errors import OperatorError
from .metrics import Totals

LOCAL_PREFIX = "local_"  # for what a script's loop reports, which may be about the site's own model
OPEN_METRICS = LOCAL_PREFIX + "..."  # among a run's metrics, it stands for all further ones with that prefix
NAMES_DIFFER = (
    "the sites' scripts report different names, so the run can't show their metrics: give murmur.report the same "
    "names at every site"
)

MOST_METRICS = 100
_PIECES = 400
_PIECE_BYTES = 5
_PRIME = 2**40 + 15  # the sum of 8,000 such numbers is still exact as a float
_DIGITS = 4  # of a sum or a count, in fixed point and two's complement
_DIGIT_BITS = 27  # the sum of 8,000 digits is below the prime
_NUMBER_BITS = _DIGITS * _DIGIT_BITS
_SCALE = 1 << 20
_LARGEST_NUMBER = 1e22
_VALUE_PLACES = tuple(f"open.value.{number}" for number in range(MOST_METRICS * 2 * _DIGITS))
_NAME_PLACES = tuple(f"open.names.{number}" for number in range(_PIECES))
PLACES = (*_VALUE_PLACES, *_NAME_PLACES)
_NAME = re.compile(r"[a-z0-9_-]{1,58}")  # with the prefix, it is a valid name of a metric


def stands_for(metrics: Collection[str], name: str) -> bool:
    """Return whether a run with these metrics may show one with this name."""
    return name in metrics or (OPEN_METRICS in metrics and name.startswith(LOCAL_PREFIX))


def in_places(metrics: Totals, named: Collection[str]) -> Totals:
    """Return what a site sends for its metrics that a run has not `named`.

    A script that has trained the run's last round has `OPEN_METRICS` among them. Any other adds nothing.

    Raises:
        OperatorError: They don't fit.
    """
    if OPEN_METRICS not in metrics:
        return {}
    unnamed = (name for name in metrics if name.startswith(LOCAL_PREFIX) and name not in named)
    names = sorted(name.removeprefix(LOCAL_PREFIX) for name in unnamed)
    text = _with_checksum(",".join(names).encode())
    if len(names) > MOST_METRICS or len(text) > _PIECES * _PIECE_BYTES or not all(map(_NAME.fullmatch, names)):
        raise OperatorError(
            f"a script can report {MOST_METRICS} metrics, whose names have 58 characters at most, and 1,900 in all: "
            "report fewer, or shorten their names"
        ).without_data()

    sent = Totals()
    for number, place in enumerate(_NAME_PLACES):
        piece = int.from_bytes(text[number * _PIECE_BYTES : (number + 1) * _PIECE_BYTES], "little")
        sent[place] = _hidden(0, key=piece)

    digits = (digit for name in names for number in metrics[LOCAL_PREFIX + name] for digit in _digits_of(number))
    key = _hash_of(names)
    for place in _VALUE_PLACES:
        sent[place] = _hidden(next(digits, 0), key)
    return sent


def with_names(totals: Totals) -> Totals:
    """Return summed metrics with the open ones under their names, or without them if the sites' names differ."""
    named = {name: total for name, total in totals.items() if not name.startswith(("open.value.", "open.names."))}
    names = _common_names(totals)
    if not names:
        return named

    key = _hash_of(names)
    pairs = (_pair_in(totals, place) for place in _VALUE_PLACES)
    digits = ((hidden - factor * key) % _PRIME for hidden, factor in pairs)
    return {LOCAL_PREFIX + name: (_next_number(digits), _next_number(digits)) for name in names} | named


def have_other_names(totals: Totals) -> bool:
    """Return whether summed metrics are from sites that have reported different names."""
    return _common_names(totals) is None


def _common_names(totals: Totals) -> list[str] | None:
    text = b""
    for place in _NAME_PLACES:
        product, factor = _pair_in(totals, place)
        if not factor:  # no site has added any
            return []
        piece = product * pow(factor, -1, _PRIME) % _PRIME
        text += piece.to_bytes(_PIECE_BYTES + 1, "little")[:_PIECE_BYTES]

    joined = text[_PIECE_BYTES:].rstrip(b"\0")
    if not text.startswith(_with_checksum(joined)):
        return None
    names = joined.decode("ascii", "replace").split(",") if joined else []
    return names if all(map(_NAME.fullmatch, names)) else None


def _hidden(number: int, key: int) -> tuple[float, float]:
    factor = secrets.randbelow(_PRIME)
    return float((number + factor * key) % _PRIME), float(factor)


def _pair_in(totals: Totals, place: str) -> tuple[int, int]:
    hidden, factor = totals.get(place, (0.0, 0.0))
    return round(hidden) % _PRIME, round(factor) % _PRIME


def _digits_of(number: float) -> list[int]:
    fixed_point = round(max(-_LARGEST_NUMBER, min(number, _LARGEST_NUMBER)) * _SCALE)
    return [(fixed_point >> position * _DIGIT_BITS) % (1 << _DIGIT_BITS) for position in range(_DIGITS)]


def _next_number(summed_digits: Iterator[int]) -> float:
    unsigned = sum(next(summed_digits) << position * _DIGIT_BITS for position in range(_DIGITS))
    half = 1 << _NUMBER_BITS - 1
    return ((unsigned + half) % (2 * half) - half) / _SCALE


def _hash_of(names: Sequence[str]) -> int:
    return int.from_bytes(hashlib.sha256(",".join(names).encode()).digest()) % _PRIME


def _with_checksum(text: bytes) -> bytes:
    return hashlib.sha256(text).digest()[:_PIECE_BYTES] + text
