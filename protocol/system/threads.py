"""Runs pieces of one computation in several threads; numpy, AES and file reads release the GIL."""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from threading import local
from typing import TypeVar

Piece = TypeVar("Piece")
Found = TypeVar("Found")


def processors() -> int:
    """Number of processors that this process may use."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def in_order(
    make: Callable[[], Callable[[Piece], Found]], pieces: Iterable[Piece], *, threads: int = 0
) -> Iterator[Found]:
    """The worker's result for each piece, in order; a few pieces are computed in advance.

    make: creates a worker with its own buffers, one per thread.
    threads: 0 for one per processor, 1 for only the caller's.
    Raises the first error of a piece, or of the iterator of pieces.
    """
    threads = threads or processors()
    if threads == 1:
        yield from map(make(), pieces)
        return
    mine = local()

    def work(piece: Piece) -> Found:
        if not hasattr(mine, "worker"):
            mine.worker = make()
        return mine.worker(piece)

    pool = ThreadPoolExecutor(threads, thread_name_prefix="murmur-piece")
    under_way = deque[Future[Found]]()
    try:
        for piece in pieces:
            under_way.append(pool.submit(work, piece))
            if len(under_way) > 2 * threads:
                yield under_way.popleft().result()
        while under_way:
            yield under_way.popleft().result()
    finally:
        pool.shutdown(cancel_futures=True)
