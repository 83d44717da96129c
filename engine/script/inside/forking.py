"""Leaves a copy of a script's process, from which the starts of other simulated clients continue. See `SharedStart`."""

import os
import random
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress
from multiprocessing.connection import Connection
from multiprocessing.reduction import recv_handle

import psutil
import torch
import torch.distributed as dist

from murmur.protocol.system.forks import (
    flush_streams,
    forget_exit_handlers,
    freeze_objects,
    run_exit_handlers,
    use_huge_pages,
)

from ...machine.fork_server import wait_for_fork
from ..link import Command
from .library_threads import end_library_threads
from .patches import Patch

OWN_THREADS = ("engine", "own processes")  # a fork starts these again


class Forking:
    """Until its copy exists, a script computes in one thread, because OpenMP's threads don't survive a fork."""

    def __init__(self, link: Connection, threads: int) -> None:
        self._link = link
        self._requests: int | None = recv_handle(link)
        self._threads = threads
        self._until_copy = ExitStack()
        self._has_gpu = False
        torch.set_num_threads(1)

    def before_gpu_starts(self, copy: Callable[[], object]) -> None:
        """Call `copy` before the script first uses its GPU, which doesn't survive a fork either."""

        def start_gpu(start: Callable[[], None]) -> None:
            copy()
            start()

        self._has_gpu = True
        os.environ["PYTORCH_NVML_BASED_CUDA_CHECK"] = "1"  # or `torch.cuda.is_available` would start the driver
        self._until_copy.enter_context(Patch.START_GPU.replaced_by(start_gpu))

    def leave_copy(self) -> tuple[Command, Connection] | None:
        """Return None in this process. It returns again in each later fork, with its command and its link."""
        self._until_copy.close()
        if self._requests is None or not _can_fork() or (self._has_gpu and not _fork_can_use_gpu()):
            return self.give_up()

        has_own_threads = torch.get_num_threads() > 1
        random_state = random.getstate()  # Python seeds each fork anew
        files = [file for file in psutil.Process().open_files() if file.mode == "r"]
        flush_streams()
        freeze_objects()
        use_huge_pages()
        until_it_ends, while_alive = os.pipe()
        if os.fork():
            forget_exit_handlers()  # the copy deletes the script's temporary folders, when no client needs them
            return self.give_up()

        os.setpgrp()
        self._link.close()
        os.close(while_alive)
        request = wait_for_fork(self._requests)  # each fork keeps its connection, and so the copy, until it ends
        if request is None:
            os.read(until_it_ends, 1)  # the first start, which is no fork
            run_exit_handlers()
            os._exit(0)

        os.setpgrp()
        self._requests = None
        forget_exit_handlers()
        random.setstate(random_state)
        torch.set_num_threads(1 if has_own_threads else self._threads)
        for file in files:
            _reopen(file.path, file.fd, file.position)
        link = request.take_over()
        link.recv()  # the engine's import path and folder, which the script has already
        return link.recv()(link), link

    def give_up(self) -> None:
        """Make no copy from now on."""
        if self._requests is not None:
            os.close(self._requests)
            self._requests = None
            if torch.get_num_threads() == 1:
                torch.set_num_threads(self._threads)


def _can_fork() -> bool:
    """Return False if the script has something that a fork can't use, such as a GPU or a thread."""
    end_library_threads()
    threads = {thread for thread in threading.enumerate() if thread.name not in OWN_THREADS}
    has_one_thread = threads == {threading.current_thread()}
    has_devices = torch.cuda.is_initialized() or dist.is_initialized()
    process = psutil.Process()
    return has_one_thread and not has_devices and not process.net_connections() and not process.children()


def _fork_can_use_gpu() -> bool:
    """Try it, because any library may have started the driver."""
    if pid := os.fork():
        return os.waitpid(pid, 0)[1] == 0
    try:
        torch.cuda.init()
        os._exit(0)
    finally:
        os._exit(1)


def _reopen(path: str, descriptor: int, position: int) -> None:
    """Give this process its own position in a file, which all forks would otherwise share."""
    with suppress(FileNotFoundError), open(path, "rb", buffering=0) as file:
        file.seek(position)
        os.dup2(file.fileno(), descriptor, inheritable=False)
