"""Copies of this process, which share its imports. Fork only before this process starts a thread or uses a GPU."""

import atexit
import ctypes
import gc
import json
import logging
import os
import signal
import socket
import subprocess
import sys
import threading
import time
import traceback
import weakref
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager, suppress
from types import ModuleType
from typing import IO, Any, NoReturn

import psutil

from ..errors import MurmurError
from .children import end_with_parent

MAX_DESCRIPTORS = 8  # that a child gets at its start
EXIT_POLL_S = 0.02  # between two questions whether a child has ended
MADV_COLLAPSE = 25  # of Linux 6.1. Python has no name for it.
HUGE_PAGE_BYTES = 2 << 20


@contextmanager
def importing_for_forks() -> Generator[None]:
    """Keep garbage collection from the block's objects. It would slow their import, and copy them into each fork."""
    gc.disable()
    try:
        yield
    finally:
        freeze_objects()
        gc.enable()


def freeze_objects() -> None:
    """Keep garbage collection from all present objects, until the process ends."""
    gc.freeze()
    atexit.register(gc.unfreeze)  # libraries such as Triton report their uncollected objects as leaks


def use_huge_pages() -> None:
    """Make this process's forks begin and end sooner, as both take time for each page: 14 instead of 54 ms for 0.5 GB.

    A system without huge pages ignores the advice.
    """
    if sys.platform != "linux":
        return
    madvise = ctypes.CDLL(None).madvise
    for region in psutil.Process().memory_maps(grouped=False):
        # Gaps would take memory too, and so would the pages that it shares with its parent.
        is_nearly_all_own = region.private_dirty >= max(HUGE_PAGE_BYTES, 0.75 * region.size)
        if region.path in ("[anon]", "[heap]") and is_nearly_all_own:
            start = int(region.addr.partition("-")[0], 16)
            madvise(ctypes.c_void_p(start), ctypes.c_size_t(region.size), MADV_COLLAPSE)


class ForkedChild:
    """A copy of this process, which waits until `start` lets it run a function.

    So a child can be forked while that is still safe, and be started later. Otherwise it is like a child from
    `start_python`, with the methods of `Popen`: it has its own session, and ends when its `stdin` closes. It is meant
    for a process that has opened no file or connection yet, because the child would keep those open.
    """

    def __init__(self, main: Callable[..., int | None]) -> None:
        """Fork the child. `main` gets the file descriptors that are passed to `start`, and may return an exit code."""
        self.returncode: int | None = None
        self.stdin, child_end = socket.socketpair()
        os.register_at_fork(after_in_child=self.stdin.close)  # no fork may keep the child alive after this process

        flush_streams()  # or the child would print the buffers again
        self.pid = os.fork()
        if self.pid == 0:
            _run_child(main, child_end)
        child_end.close()

    def start(self, log: IO[bytes], *descriptors: int) -> None:
        """Let the child run, with this process's current environment variables, and with its output in `log`."""
        with suppress(ConnectionError):  # if it has died already, its exit code says why
            socket.send_fds(self.stdin, [b"\0"], [log.fileno(), *descriptors])
            self.stdin.sendall(json.dumps(dict(os.environ)).encode() + b"\n")

    def poll(self) -> int | None:
        """Return the exit code, which is negative for a signal, or None if the child still runs."""
        if self.returncode is None:
            ended_pid, status = os.waitpid(self.pid, os.WNOHANG)
            if ended_pid:
                self.returncode = os.waitstatus_to_exitcode(status)
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        """Return the exit code, or raise `subprocess.TimeoutExpired` after `timeout` seconds."""
        began = time.monotonic()
        while (exit_code := self.poll()) is None:
            if timeout is not None and time.monotonic() - began > timeout:
                raise subprocess.TimeoutExpired(f"process {self.pid}", timeout)
            time.sleep(EXIT_POLL_S)
        return exit_code

    def terminate(self) -> None:
        if self.poll() is None:
            os.kill(self.pid, signal.SIGTERM)


def set_environment(environment: Mapping[str, str]) -> None:
    """Give a fork these variables instead of those that it has inherited."""
    for name in os.environ.keys() - environment.keys():
        del os.environ[name]
    os.environ.update(environment)


def use_plain_streams() -> None:
    """Give a fork the streams of a new interpreter: no input, and no replacements of its outputs."""
    with open(os.devnull, "rb") as no_input:
        os.dup2(no_input.fileno(), 0)
    sys.stdout = sys.__stdout__
    sys.stderr = sys.__stderr__


def forget_exit_handlers() -> None:
    """Drop those from before the fork, which would delete another process's temporary folders."""
    atexit._clear()  # pyright: ignore[reportPrivateUsage]: multiprocessing does the same
    finalizers: Any = weakref.finalize
    finalizers._registry.clear()
    finalizers._registered_with_atexit = False
    atexit.register(logging.shutdown)


def wait_for_threads() -> None:
    """Wait for the threads that are not daemons, as an interpreter does at its end."""
    threads: Any = threading
    threads._shutdown()


def run_exit_handlers() -> None:
    atexit._run_exitfuncs()  # pyright: ignore[reportPrivateUsage]: `os._exit` skips them
    flush_streams()


def flush_streams() -> None:
    for stream in (sys.stdout, sys.stderr):
        with suppress(Exception):  # a script may have closed or replaced it
            stream.flush()


def _run_child(main: Callable[..., int | None], parent: socket.socket) -> NoReturn:
    """Run the whole life of a child, which must never return into the code of its parent."""
    exit_code = 1
    try:
        _leave_parent()
        descriptors = _wait_for_start(parent)
        try:
            exit_code = main(*descriptors) or 0
        except MurmurError as error:
            sys.stderr.write(f"error: {error.detail_with_notes}\n")
        except Exception:
            traceback.print_exc()
        wait_for_threads()
        run_exit_handlers()
    finally:
        os._exit(exit_code)


def _leave_parent() -> None:
    """Drop what a new interpreter would not inherit."""
    os.setsid()
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, signal.SIG_DFL)
    use_plain_streams()
    forget_exit_handlers()
    sys.modules["__main__"] = ModuleType("__main__")  # or multiprocessing would run the parent's in each new process


def _wait_for_start(parent: socket.socket) -> list[int]:
    """Take over the log and the variables from `ForkedChild.start`, and return its other file descriptors."""
    is_started, received, _, _ = socket.recv_fds(parent, 1, MAX_DESCRIPTORS)
    if not is_started:  # the parent has ended
        os._exit(0)

    log, *descriptors = received
    for standard_stream in (1, 2):
        os.dup2(log, standard_stream)
    os.close(log)

    with parent.makefile("rb") as lines:
        set_environment(json.loads(lines.readline()))
    end_with_parent(parent.detach())
    return descriptors
