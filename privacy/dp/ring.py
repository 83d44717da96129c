"""The encoding of a clipped and perhaps noisy update as integers of the ring, for the sum of a masked round.

The bound C of an update's L2 norm is B ring units. A client clips to B - sqrt(D) / 2 units. Rounding changes a vector
by at most sqrt(D) / 2, so the norm of the *integers* is at most B, which is exactly the sensitivity of the sum.

In distributed mode, each client adds a rounded Gaussian with the standard deviation z * B / sqrt(t - c). So the sum of
any t clients contains noise of at least z * B, even if c of them collude and remove their own. From a standard
deviation of 64 units on, a sum of rounded Gaussians equals a Gaussian sampled at integers to within e^(-2 pi^2 64^2),
which is irrelevant for the accounting.

Source: Kairouz et al. 2021, "The Distributed Discrete Gaussian Mechanism", arXiv:2102.06387. Its rotation and modular
clipping are unnecessary with a sufficiently wide ring.

    D = elements of the update, n = clients of the cohort, t = minimum in a sum, c = colluders, z = noise multiplier
"""

import math
from dataclasses import dataclass

import numpy as np

from murmur.protocol.errors import OperatorError
from murmur.protocol.recipes.privacy import Dp

from ..masks import CHUNK, Array
from .mechanisms import MARGIN, TAIL, Noise

MIN_SIGMA = 64.0  # minimum noise of one client in ring units, see above
MAX_SHRINK = 0.25  # largest share of clip_norm that is lost to rounding
BIT = 1 << 20  # units of a client's bit in the auxiliary block


@dataclass(frozen=True, kw_only=True, slots=True)
class Encoding:
    """How the updates of one round become integers.

    Attributes:
        clip_norm: C, the bound of an update's L2 norm.
        bound: B, the ring units that stand for clip_norm.
        dim: D, the number of elements of an update.
        ring_bits: The bits of a ring element.
        sigma: The standard deviation of the noise that each client adds to its update, in ring units; 0 if the
            coordinator adds the noise.
        bit_sigma: The same for the client's clipping bit, where BIT units stand for 1.
    """

    clip_norm: float
    bound: int
    dim: int
    ring_bits: int
    sigma: float
    bit_sigma: float

    @property
    def clipped_to(self) -> float:
        """The norm to which an update is clipped: a little below clip_norm, to allow for rounding."""
        return self.clip_norm * MARGIN * (1 - math.sqrt(self.dim) / (2 * self.bound))

    def decode(self, sum_D: Array) -> Array:
        """Convert the unmasked sum of the ring words, (D,) uint32, to the sum of the clipped updates, (D,) float64."""
        # Shifting left and back extends the ring's sign bit over the unused bits.
        unused_bits = 32 - self.ring_bits
        signed_D = (sum_D << np.uint32(unused_bits)).view(np.int32) >> np.int32(unused_bits)
        return signed_D * (self.clip_norm / self.bound)

    def bit(self, norm: float, noise: Noise) -> int:
        """Return a client's noisy term in the count of unclipped updates: BIT / 2 if unclipped, else -BIT / 2."""
        value = np.array([BIT / 2 if norm <= self.clipped_to else -BIT / 2])
        noise.add(value, self.bit_sigma, whole=True)
        return int(value[0])


def encoding_of(dp: Dp, *, n: int, min_clients: int, dim: int, ring_bits: int) -> Encoding:
    """Return the finest encoding with which no sum of a round can wrap around.

    B is the largest integer for which the largest sum, n * (B + TAIL * sigma + 1), fits the ring. `Noise` never exceeds
    TAIL = 9.42 standard deviations.

    Args:
        dp: The round's privacy settings.
        n: The number of clients in the cohort.
        min_clients: t, the minimum number of clients in a sum.
        dim: D, the number of elements of an update.
        ring_bits: The bits of a ring element.

    Raises:
        OperatorError: The ring is so small that rounding would take too much of B, or that a client's noise would be
            too coarse. The message has the numbers.
    """
    is_distributed = dp.mode == "distributed"
    sqrt_honest = math.sqrt(min_clients - dp.colluders)  # sqrt(t - c): the variances of the honest clients add up
    # One client's noise, as a multiple of B.
    client_multiplier = dp.sum_noise_multiplier / sqrt_honest if is_distributed else 0.0
    units_per_client = (1 << (ring_bits - 1)) / n - 1
    bound = math.floor(units_per_client / (1 + TAIL * client_multiplier))

    capacity_text = f"{n} clients in a ring of {ring_bits} bits leave {max(bound, 0):,} units for clip_norm"
    if bound < 1 or math.sqrt(dim) / (2 * bound) > MAX_SHRINK:
        raise OperatorError(
            f"{capacity_text}, and rounding the {dim:,} parameters takes {math.sqrt(dim) / 2:,.0f} of them: set "
            "secure.ring_bits higher, or ask fewer clients"
        )

    sigma = client_multiplier * bound
    bit_sigma = 0.0
    if is_distributed:
        # For adaptive clipping, each client also sends a noisy bit that says whether its update was clipped.
        if dp.adaptive:
            bit_sigma = dp.bit_noise * BIT / sqrt_honest
        smallest_sigma = min(sigma, bit_sigma or sigma)
        if smallest_sigma < MIN_SIGMA:
            raise OperatorError(
                f"{capacity_text}, and a client's noise would be {smallest_sigma:.1f} units, {MIN_SIGMA:.0f} are "
                "needed: set dp.noise_multiplier or secure.ring_bits higher"
            )
    return Encoding(clip_norm=dp.clip_norm, bound=bound, dim=dim, ring_bits=ring_bits, sigma=sigma, bit_sigma=bit_sigma)


class DpQuantizer:
    """A converter of the pieces of one update, in order, to ring words; used instead of `fixed_point.Quantizer`."""

    def __init__(self, encoding: Encoding, norm: float, noise: Noise) -> None:
        """Prepare to clip an update whose whole L2 norm is `norm`, and to add this client's share of the noise."""
        shrink = min(1.0, encoding.clipped_to / norm) if norm else 1.0
        self._factor = encoding.bound / encoding.clip_norm * shrink
        self._sigma = encoding.sigma
        self._noise = noise
        self._work = np.empty(CHUNK, np.float64)

    def quantize(self, values: Array, out: Array, position: int = 0) -> None:
        """Write the words of a piece, (m,) float32 or float64, to `out`, (m,) uint32. `position` is ignored."""
        for first in range(0, len(values), CHUNK):
            piece = values[first : first + CHUNK]
            work = self._work[: len(piece)]
            np.multiply(piece, self._factor, out=work, dtype=np.float64)
            np.rint(work, out=work)
            if self._sigma:
                self._noise.add(work, self._sigma, whole=True)
            out[first : first + CHUNK].view(np.int32)[...] = work
