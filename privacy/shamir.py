"""Shamir's secret sharing over the integers modulo 2^255 - 19.

Any t of the shares reconstruct the secret; fewer reveal nothing about it. Python's integers are not constant-time. This
is acceptable, because the secrets exist for only one round and an attacker has to measure over the network.
Source: Shamir 1979, "How to share a secret", doi:10.1145/359168.359176.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache

PRIME = 2**255 - 19
SECRET_BYTES = 31  # every string of this length is below the prime
SHARE_BYTES = 32


def split(secret: bytes, positions: Sequence[int], threshold: int, random: Callable[[int], bytes]) -> dict[int, bytes]:
    """Split a secret into a share of 32 bytes for each position.

    Args:
        secret: 31 bytes.
        positions: The shares' x coordinates: different numbers in 1 .. PRIME - 1. The secret is at 0.
        threshold: The number of shares that reconstruct the secret.
        random: A function that returns the given number of cryptographically random bytes.
    """
    if len(secret) != SECRET_BYTES:
        raise ValueError(f"a secret has {SECRET_BYTES} bytes, not {len(secret)}")
    if not 1 <= threshold <= len(positions):
        raise ValueError(f"{threshold} of {len(positions)} shares is not a valid threshold")
    if len(set(positions)) != len(positions) or not all(0 < x < PRIME for x in positions):
        raise ValueError("positions must differ and lie in 1 .. PRIME - 1")

    # Horner's rule for a random polynomial of degree threshold - 1, whose constant term is the secret.
    coefficients = [_random_field_element(random) for _ in range(threshold - 1)]
    constant = int.from_bytes(secret, "big")
    shares: dict[int, bytes] = {}
    for x in positions:
        value = 0
        for coefficient in coefficients:
            value = (value + coefficient) * x % PRIME
        shares[x] = ((value + constant) % PRIME).to_bytes(SHARE_BYTES, "big")
    return shares


def combine(shares: Mapping[int, bytes]) -> bytes | None:
    """Reconstruct the secret of 31 bytes from its shares; None if they do not belong to such a secret.

    All given shares are used, so pass exactly as many as the threshold. A wrong share results in a wrong secret or
    None: the caller checks the secret against its dealer's commitment.
    """
    xs = tuple(sorted(shares))
    total = 0
    for x, weight in zip(xs, weights_at_zero(xs), strict=True):
        total += parse_share(shares[x]) * weight
    total %= PRIME

    if total >> (8 * SECRET_BYTES):
        return None
    return total.to_bytes(SECRET_BYTES, "big")


def parse_share(share: bytes) -> int:
    """Return a share as a number; raise ValueError unless it is 32 bytes with a value below the prime."""
    value = int.from_bytes(share, "big")
    if len(share) != SHARE_BYTES or value >= PRIME:
        raise ValueError("not a share: a share is 32 bytes with a value below 2^255 - 19")
    return value


@lru_cache(maxsize=64)
def weights_at_zero(positions: tuple[int, ...]) -> tuple[int, ...]:
    """Return the Lagrange weights that interpolate a polynomial at 0 from its values at these positions.

    The weight of x is the product of other / (other - x) over all other positions. The result is cached, because all
    secrets of a round are reconstructed from the same holders, and computing the weights costs far more than using
    them.
    """
    numerators: list[int] = []
    denominators: list[int] = []
    for x in positions:
        numerator = denominator = 1
        for other in positions:
            if other != x:
                numerator = numerator * other % PRIME
                denominator = denominator * (other - x) % PRIME
        numerators.append(numerator)
        denominators.append(denominator)

    inverses = _inverses(denominators)
    return tuple(numerator * inverse % PRIME for numerator, inverse in zip(numerators, inverses, strict=True))


def _inverses(values: list[int]) -> list[int]:
    """Invert all values modulo the prime with a single inversion, that of their product (Montgomery's trick)."""
    products = [1]
    for value in values:
        products.append(products[-1] * value % PRIME)

    # Going backwards, `inverse_product` is the inverse of the product of the values up to and including `value`.
    inverse_product = pow(products[-1], -1, PRIME)
    inverses: list[int] = []
    for value, product_before in zip(reversed(values), reversed(products[:-1]), strict=True):
        inverses.append(inverse_product * product_before % PRIME)
        inverse_product = inverse_product * value % PRIME
    return inverses[::-1]


def _random_field_element(random: Callable[[int], bytes]) -> int:
    """Draw a uniform number below the prime, by rejection: 19 in 2^255 draws are discarded."""
    while True:
        value = int.from_bytes(random(SHARE_BYTES), "big") >> 1
        if value < PRIME:
            return value
