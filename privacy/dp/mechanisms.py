"""The two halves of a differentially private sum: clipping of each contribution, and noise.

Noise is generated from AES-256-CTR, never with numpy's or torch's generators, whose state can be reconstructed from
their output. In masked rounds it is added as integers, which avoids attacks on floating-point noise (Mironov 2012,
doi:10.1145/2382196.2382264).

    D = elements of the update
"""

import math
import os
from collections.abc import Iterable

import numpy as np

from murmur.protocol.errors import BadUpdate, OperatorError
from murmur.protocol.tensors import FLOATS, Layout

from ..masks import CHUNK, Array, Keystream

TAIL = math.sqrt(2 * 64 * math.log(2))  # 9.42: the largest absolute value that `Noise` generates
MARGIN = 1 - 2.0**-20  # clip to this share of the bound, so that rounding to float32 (2^-24) stays within it
_BLOCK = 1 << 15  # standard normals generated at once, from 256 KiB of keystream
_GRID = 2.0**-20  # of the noise's standard deviation: a noisy sum is rounded to multiples of it


def check_model(layout: Layout) -> None:
    """Raise OperatorError unless an update of this model consists of trained floating-point parameters only.

    Running statistics and counters are sums over a client's data that are neither clipped nor covered by noise. Frozen
    at their initial values, they would make the model useless. So such a model is refused.
    """
    for tensor in layout.tensors:
        is_parameter = tensor.dtype in FLOATS and tensor.name not in layout.buffers
        if tensor.dtype != "BOOL" and not is_parameter:
            raise OperatorError(
                f"differential privacy covers trained parameters, and {tensor.name!r} is not one: use GroupNorm or "
                "LayerNorm instead of BatchNorm, and register constant buffers with persistent=False",
                public="differential privacy only protects trained parameters, and the model has other tensors: use "
                "GroupNorm or LayerNorm instead of BatchNorm, and register constant buffers with persistent=False",
            )


class Noise:
    """A stream of standard normals from a key of 32 bytes; it does not depend on the sizes requested.

    It uses the Box-Muller transform in float64, from 64-bit uniforms. No value exceeds 9.42, which a normal does with
    probability below 2^-67 (so D elements add less than D * 2^-64 to delta).

    Source: Box and Muller 1958, "A Note on the Generation of Random Normal Deviates".
    """

    def __init__(self, key: bytes | None = None) -> None:
        """Start a stream with a new key from the operating system. Pass `key` only in tests."""
        self._stream = Keystream(key if key is not None else os.urandom(32))
        self._random_bytes = bytearray(_BLOCK * 8)
        self._normals = np.empty(_BLOCK, np.float64)
        self._unused = 0  # the unused normals are the last ones of the block

    def add(self, values: Array, sigma: float, *, whole: bool = False) -> None:
        """Add noise of standard deviation sigma to a float64 vector in place; `whole` first rounds it to integers."""
        done = 0
        while done < len(values):
            if not self._unused:
                self._refill()
            piece = values[done : done + self._unused]
            noise = self._normals[_BLOCK - self._unused :][: len(piece)] * sigma
            if whole:
                np.rint(noise, out=noise)
            np.add(piece, noise, out=piece)
            done = done + len(piece)
            self._unused = self._unused - len(piece)

    def _refill(self) -> None:
        """Generate a block of normals: the first half of the random words gives the radii, the second the angles."""
        self._stream.into(memoryview(self._random_bytes))
        words = np.frombuffer(self._random_bytes, "<u8").astype(np.float64)
        radius = np.sqrt(-2.0 * np.log((words[: _BLOCK // 2] + 1.0) * 2.0**-64))

        # The tangent of half the angle gives both its cosine and its sine, in a third of their time.
        tangent = np.tan(words[_BLOCK // 2 :] * (math.pi * 2.0**-64))
        squared = tangent * tangent
        factor = radius / (1 + squared)
        np.multiply(factor, 1 - squared, out=self._normals[: _BLOCK // 2])
        np.multiply(factor, 2 * tangent, out=self._normals[_BLOCK // 2 :])
        self._unused = _BLOCK


def l2_norm(values_D: Iterable[Array]) -> float:
    """Return the L2 norm of an update given in pieces, computed in float64; raise BadUpdate if it is not finite."""
    sums_of_squares: list[float] = []
    for values in values_D:
        for first in range(0, len(values), CHUNK):
            with np.errstate(over="ignore", invalid="ignore"):
                chunk = values[first : first + CHUNK].astype(np.float64)
                sums_of_squares.append(float(np.dot(chunk, chunk)))

    norm = math.sqrt(math.fsum(sums_of_squares)) if all(map(math.isfinite, sums_of_squares)) else math.inf
    if not math.isfinite(norm):
        raise BadUpdate("the update holds NaN, infinity, or values whose squares overflow: training diverged")
    return norm


def clip_factor(norm: float, clip_norm: float) -> float:
    """Return the factor that scales an update so that its norm, rounded to float32, is at most clip_norm."""
    return min(1.0, clip_norm * MARGIN / norm) if norm else 1.0


def is_unclipped(norm: float, clip_norm: float) -> bool:
    """Return whether an update with this norm was not clipped; the same for the trained and for the sent update."""
    return norm < clip_norm * (MARGIN - 2.0**-22)


def add_noise(sum_D: Array, sigma: float, noise: Noise) -> None:
    """Apply the Gaussian mechanism with the standard deviation sigma to a float64 sum, in place.

    The result is rounded to a grid a million times finer than the noise. This does not weaken the guarantee, and
    removes the low bits that could reveal floating-point noise.
    """
    grid = 2.0 ** math.floor(math.log2(sigma * _GRID))
    for first in range(0, len(sum_D), CHUNK):
        piece = sum_D[first : first + CHUNK]
        noise.add(piece, sigma)
        np.rint(piece / grid, out=piece)
        np.multiply(piece, grid, out=piece)
