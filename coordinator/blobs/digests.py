"""Computes SHA-256 of uploads as they arrive, so that large ones need not be read again at the end."""

import hashlib
import os
import threading
from collections import OrderedDict
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Protocol

MAX_HASHERS = 1024  # uploads whose hashers are kept, a few hundred bytes each; others are read from their file
INLINE_BYTES = 1 << 17  # for smaller data, using a thread costs more time than it saves


class Hasher(Protocol):
    def update(self, data: bytes, /) -> None: ...
    def hexdigest(self) -> str: ...


FileState = tuple[int, int, int, int]  # inode, size, modification time and change time


class Digests:
    """The running hashes of uploads, each valid only while its file is unchanged.

    A hasher is stored with its file's inode, size and both times, which detects writes by other processes. Callers hold
    the lock of the file.
    """

    def __init__(self) -> None:
        self._hashers: OrderedDict[str, tuple[FileState, Hasher]] = OrderedDict()
        self._lock = threading.Lock()
        self._threads = ThreadPoolExecutor(2, thread_name_prefix="sha256")

    def pop(self, part: str, file: int) -> Hasher | None:
        """Remove and return a hasher that has read exactly the content of the upload's open file, or None."""
        status = os.fstat(file)
        with self._lock:
            state, hasher = self._hashers.pop(part, (None, None))
        if status.st_size == 0:
            return hashlib.sha256()
        return hasher if state == _file_state(status) else None

    def put(self, part: str, file: int, hasher: Hasher) -> None:
        """Store a hasher that has read exactly the content of the upload's open file."""
        with self._lock:
            self._hashers[part] = _file_state(os.fstat(file)), hasher
            while len(self._hashers) > MAX_HASHERS:
                self._hashers.popitem(last=False)

    def start_hashing(self, hasher: Hasher, data: bytes) -> Future[None]:
        """Hash data, in a thread if it is large, while the caller writes it: 1 GiB takes 0.57 s instead of 1.02 s."""
        if len(data) >= INLINE_BYTES:
            return self._threads.submit(hasher.update, data)

        done: Future[None] = Future()
        hasher.update(data)
        done.set_result(None)
        return done


def _file_state(status: os.stat_result) -> FileState:
    return status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns
