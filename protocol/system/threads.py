"""Computation of pieces in several threads. That is faster because numpy, AES and file reads release the GIL."""

import os
from collections import deque
from collections.abc import Callable, Generator, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from itertools import chain, islice
from threading import local

MOST_THREADS = 4  # by default; more would only wait for the GIL, and take memory


def processors() -> int:
    """Return the number of processors that this process may use."""
    if hasattr(os, "sched_getaffinity"):
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1


def in_order[Piece, Output](
    make: Callable[[], Callable[[Piece], Output]], pieces: Iterable[Piece], *, threads: int = 0
) -> Generator[Output]:
    """Process pieces in several threads, and yield the results in the order of the pieces.

    Only about two pieces per thread are computed in advance, which limits the memory. The first error of a piece, or of
    the iterator of pieces, is raised here, and the pieces that have not started are cancelled.

    Args:
        make: A function that creates a worker: a function of one piece, with its own buffers. Each thread has one.
        pieces: The arguments for the workers.
        threads: The number of threads; 0 for one per processor, up to `MOST_THREADS`. With 1, or with a single piece,
            the caller's thread does the work.
    """
    threads = threads or min(processors(), MOST_THREADS)
    pieces = iter(pieces)
    first_pieces = [] if threads == 1 else [*islice(pieces, 2)]
    is_parallel = len(first_pieces) > 1
    pieces = chain(iter(first_pieces), pieces)
    del first_pieces  # so that they are freed once they are done
    if not is_parallel:
        yield from map(make(), pieces)
        return

    thread_state = local()

    def work(piece: Piece) -> Output:
        if not hasattr(thread_state, "worker"):
            thread_state.worker = make()
        return thread_state.worker(piece)

    pool = ThreadPoolExecutor(threads, thread_name_prefix="murmur-piece")
    pending = deque[Future[Output]]()
    try:
        for piece in pieces:
            pending.append(pool.submit(work, piece))
            if len(pending) > 2 * threads:
                yield pending.popleft().result()
        while pending:
            yield pending.popleft().result()
    finally:
        pool.shutdown(cancel_futures=True)
