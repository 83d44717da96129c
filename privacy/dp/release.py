"""From the sum of clipped updates to the published mean: noise, a fixed denominator, and the next round's bound."""

import math
from collections.abc import Iterable

import numpy as np

from murmur.protocol.recipes.privacy import Dp

from ..masks import Array
from .mechanisms import Noise, add_noise

_MAX_EXPONENT = 50.0  # bounds the step of the adaptive clip norm, so that exp() can't overflow
_MIN_CLIP_NORM = 1e-6
_MAX_CLIP_NORM = 1e6


def release(
    sums: Iterable[Array], bits: float, dp: Dp, *, denominator: int, noise: Noise | None = None
) -> tuple[float | None, dict[str, float]]:
    """Turn the sum of clipped updates into the published mean, in place.

    In distributed mode, the sum already contains the noise. In central mode it is added here, new for each call. So
    after a crash a sum may be computed twice with different noise, but only one result is published, in one
    transaction.

    Args:
        sums: The sum, in flat float64 pieces.
        bits: The sum of the clients' clipping bits, as in `next_clip_norm`.
        dp: The round's privacy settings.
        denominator: A number fixed before the run. The actual number of updates would reveal who was missing.
        noise: The source of noise; a new one by default.

    Returns:
        The next round's clip_norm, or None if it is not adaptive, and facts for the log.
    """
    noise = noise or Noise()
    for piece in sums:
        release_piece(piece, dp, denominator=denominator, noise=noise)
    if not dp.adaptive:
        return None, {"clip_norm": dp.clip_norm}
    next_norm, unclipped = next_clip_norm(bits, dp, denominator=denominator, noise=noise)
    return next_norm, {"clip_norm": dp.clip_norm, "unclipped": unclipped}


def release_piece(piece: Array, dp: Dp, *, denominator: int, noise: Noise | None = None) -> Array:
    """Add the central noise, if any, to one piece of the sum and divide it, in place; return the piece."""
    if dp.mode == "central":
        add_noise(piece, dp.sum_noise_multiplier * dp.clip_norm, noise or Noise())
    return np.divide(piece, denominator, out=piece)


def next_clip_norm(bits: float, dp: Dp, *, denominator: int, noise: Noise) -> tuple[float, float]:
    """Move the clipping bound C towards a quantile of the updates' norms: C exp(-clip_lr (unclipped - quantile)).

    Source: Andrew et al. 2021, "Differentially Private Learning with Adaptive Clipping", algorithm 1, arXiv:1905.03871.

    Args:
        bits: The sum of b - 1/2 over the clients in the sum, where b is 1 if the update was not clipped. One client
            changes it by 1/2, so noise with the standard deviation bit_noise has a multiplier of 2 * bit_noise. In
            distributed mode, it already contains the noise.
        dp: The round's privacy settings.
        denominator: The number of clients to divide by, fixed before the run.
        noise: The source of noise in central mode.

    Returns:
        The next round's clip_norm, and the noisy share of updates that were not clipped.
    """
    count = np.array([bits])
    if dp.mode == "central":
        add_noise(count, dp.bit_noise, noise)
    unclipped = 0.5 + float(count[0]) / denominator

    exponent = -dp.clip_lr * (unclipped - dp.quantile)
    exponent = max(-_MAX_EXPONENT, min(_MAX_EXPONENT, exponent))
    clip_norm = dp.clip_norm * math.exp(exponent)
    return min(_MAX_CLIP_NORM, max(_MIN_CLIP_NORM, clip_norm)), unclipped
