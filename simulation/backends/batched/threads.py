"""Runs work for many clients in parallel, each client on a single thread.

Torch divides one large operation among its threads, but runs many small ones sequentially.
"""

import os
from collections.abc import Callable, Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache
from itertools import pairwise
from threading import Barrier

import torch

# The number of torch's threads that `for_clients_only` has reserved, or 0.
_reserved_threads: ContextVar[int] = ContextVar("lent", default=0)


def by_clients(clients: int, work: Callable[[range], None]) -> None:
    """Split range(clients) into one consecutive part per thread, and call `work` for all parts in parallel.

    The calling thread takes the first part. If parts fail, the exception of the first of them is raised after all parts
    have ended.
    """
    torch_threads = torch.get_num_threads()
    threads = _reserved_threads.get() or torch_threads  # inside `for_clients_only`, torch itself has only one
    part_count = min(threads, clients)
    if part_count < 2:  # torch may use several threads for a single part
        return work(range(clients))

    bounds = [clients * index // part_count for index in range(part_count + 1)]
    first_part, *other_parts = (range(start, stop) for start, stop in pairwise(bounds))
    futures = [_thread_pool(threads).submit(work, part) for part in other_parts]

    torch.set_num_threads(1)
    try:
        work(first_part)
    finally:
        torch.set_num_threads(torch_threads)
        errors = [future.exception() for future in futures]  # waits for all
    if error := next(filter(None, errors), None):
        raise error


@contextmanager
def same_threads() -> Generator[None]:
    """Restore torch's number of threads at the end."""
    threads = torch.get_num_threads()
    try:
        yield
    finally:
        torch.set_num_threads(threads)


@contextmanager
def for_clients_only() -> Generator[None]:
    """Limit torch to one thread during the block, and let `by_clients` use as many as torch had.

    Otherwise torch's idle threads would spin on the same cores.
    """
    threads = torch.get_num_threads()
    token = _reserved_threads.set(threads)
    torch.set_num_threads(1)
    try:
        yield
    finally:
        torch.set_num_threads(threads)
        _reserved_threads.reset(token)


@contextmanager
def with_all_threads() -> Generator[None]:
    """Give torch its threads back temporarily, for work between two rounds."""
    torch.set_num_threads(_reserved_threads.get() or torch.get_num_threads())
    try:
        yield
    finally:
        if _reserved_threads.get():
            torch.set_num_threads(1)


@cache
def _thread_pool(threads: int) -> ThreadPoolExecutor:
    """Return a pool of `threads` - 1 running threads, in each of which torch is limited to one thread.

    They work alongside the calling thread, in which torch is set to `threads` threads.
    """
    all_started = Barrier(threads)

    def initialize_thread() -> None:
        torch.get_num_threads()  # the first call in a thread resets its number to the process's default
        torch.set_num_threads(1)
        all_started.wait()

    pool = ThreadPoolExecutor(threads - 1, "murmur-crew", initializer=initialize_thread)
    for _ in range(threads - 1):
        pool.submit(int)  # a task that does nothing, so that the pool starts a thread
    all_started.wait()
    torch.set_num_threads(threads)  # torch uses the last number set for new threads
    return pool


os.register_at_fork(after_in_child=_thread_pool.cache_clear)  # a forked process has no threads
