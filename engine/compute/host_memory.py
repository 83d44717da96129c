"""Returns freed memory to the system."""

import ctypes
from contextlib import suppress

M_MMAP_THRESHOLD = -3  # from glibc's malloc.h
LARGE_BLOCK_BYTES = 1 << 20


def return_large_blocks() -> None:
    """Return freed blocks of at least a MiB to the system immediately, from now on in this process; only with glibc.

    Otherwise glibc keeps blocks of up to 32 MiB once such blocks were freed, and they become fragmented: a rank that
    gathers a sharded model block by block used 3.6 times the model's size, and uses 1.1 times with this.
    """
    with suppress(AttributeError, OSError, TypeError):  # other C libraries do not need it
        ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, LARGE_BLOCK_BYTES)
