"""Masks: AES-256-CTR keystreams, added to a vector in pieces that fit the processor's cache.

A key is used for only one vector of one round, so the counter starts at 0. Element i of a mask is the little-endian
number at byte i * itemsize of the keystream. So masking can start at any element, in pieces of any size.
Source of the mode: NIST SP 800-38A.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import numpy as np
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from murmur.protocol.system.threads import in_order

CHUNK = 1 << 17  # elements. Larger chunks leave the second-level cache; with smaller ones, threads wait for the GIL
RING = np.dtype("<u4")
AUX = np.dtype("<u8")
_PIECE_BYTES = CHUNK * RING.itemsize
_ZEROS = bytes(_PIECE_BYTES)
_BLOCK_BYTES = 16  # AES block size, the unit of the counter

Array = np.ndarray[Any, Any]


class Keystream:
    """AES-256-CTR keystream of one key, starting at any byte; each call of `into` continues it."""

    def __init__(self, key: bytes, *, start: int = 0, counter: int = 0) -> None:
        self._counter = counter
        self._cipher = Cipher(algorithms.AES256(key), modes.CTR(bytes(_BLOCK_BYTES))).encryptor()
        self.seek(start)

    def seek(self, start: int) -> None:
        """Continue from this byte of the keystream."""
        blocks, bytes_into_block = divmod(start, _BLOCK_BYTES)
        counter = (self._counter + blocks) % (1 << 128)
        self._cipher.reset_nonce(counter.to_bytes(_BLOCK_BYTES, "big"))
        if bytes_into_block:
            self._cipher.update(_ZEROS[:bytes_into_block])

    def into(self, buffer: memoryview) -> None:
        """Overwrite a buffer of at most 512 KiB with the next bytes of the keystream; nothing is allocated."""
        self._cipher.update_into(memoryview(_ZEROS)[: len(buffer)], buffer)


class Masks:
    """The sum of several masks, added or subtracted, as one stream for a vector in pieces.

    Args:
        keys: For each mask, its key of 32 bytes, and True to add it or False to subtract it.
        dtype: The type of the vector's words.
        start: The element of the masks to start at.
    """

    def __init__(self, keys: Iterable[tuple[bytes, bool]], dtype: np.dtype[Any], *, start: int = 0) -> None:
        self._dtype = dtype
        self._streams = [(Keystream(key), np.add if is_added else np.subtract) for key, is_added in keys]
        self._buffer = bytearray(_PIECE_BYTES)
        self.seek(start)

    def seek(self, start: int) -> None:
        """Continue from this element of the masks."""
        for stream, _ in self._streams:
            stream.seek(start * self._dtype.itemsize)

    def apply(self, values: Array) -> None:
        """Add the masks' next `len(values)` elements to a vector in place, modulo 2^32 or 2^64."""
        if values.dtype != self._dtype or values.ndim != 1:
            raise ValueError(f"masks of {self._dtype} can't be added to {values.ndim} dimensions of {values.dtype}")

        # `mask_bytes` and `mask_words` are two views of one buffer, which each keystream overwrites in turn.
        step = _PIECE_BYTES // self._dtype.itemsize
        buffer_bytes = memoryview(self._buffer)
        buffer_words = np.frombuffer(self._buffer, self._dtype)
        for first in range(0, len(values), step):
            piece = values[first : first + step]
            mask_words = buffer_words[: len(piece)]
            mask_bytes = buffer_bytes[: piece.nbytes]
            for stream, add_or_subtract in self._streams:
                stream.into(mask_bytes)
                add_or_subtract(piece, mask_words, out=piece)


def add_masks(keys: Sequence[tuple[bytes, bool]], values: Array, *, start: int = 0, threads: int = 0) -> None:
    """Add a sum of masks to a vector in place, in chunks that several threads process.

    Args:
        keys: For each mask, its key of 32 bytes, and True to add it or False to subtract it.
        values: A vector of unsigned words.
        start: The element of the masks that belongs to `values[0]`.
        threads: The number of threads, as for `in_order`. It does not affect the result.
    """

    def make_worker() -> Callable[[int], None]:
        masks = Masks(keys, values.dtype)

        def mask_chunk(first: int) -> None:
            masks.seek(start + first)
            masks.apply(values[first : first + CHUNK])

        return mask_chunk

    # `in_order` is lazy, so the loop makes it run.
    for _ in in_order(make_worker, range(0, len(values), CHUNK), threads=threads):
        pass
