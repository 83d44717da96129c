"""The least that a masked round needs: one pass of each step, with 16 bits each way, in pieces that fit the cache."""

import hashlib
import os
import socket
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path

import numpy as np

from murmur.privacy.masks import CHUNK, Keystream

REPEATS = 2  # of each step; the faster one counts


def floor_s(folder: Path, parameters: int, *, sites: int, vectors: int) -> float:
    """Return the CPU seconds of a round in which each site sends and receives this many vectors."""
    steps = _Steps(folder, parameters)
    times_per_round: list[tuple[Callable[[], None], int]] = [
        (steps.quantize, vectors * sites),
        # A site has a mask for each other site, and its own, which the server removes.
        (steps.mask, vectors * (sites * sites + sites)),
        # Uploads are hashed at both ends. The download is hashed once by the server, and by each site.
        (steps.hash, vectors * (3 * sites + 1)),
        (steps.send, vectors * 2 * sites),
        (steps.add, vectors * sites),
        (steps.apply, vectors * (sites + 1)),
        (steps.store, 1),
    ]
    return sum(times * min(_cpu_s(step) for _ in range(REPEATS)) for step, times in times_per_round)


class _Steps:
    def __init__(self, folder: Path, parameters: int) -> None:
        self._folder = folder
        self._version = np.random.default_rng(0).standard_normal(parameters, np.float32)
        self._trained = self._version + np.float32(1e-4)
        self._words = np.ones(parameters, np.int16)
        self._total = np.ones(parameters, np.int16)
        self._work = np.empty(CHUNK, np.float32)
        self._pieces = [slice(first, min(first + CHUNK, parameters)) for first in range(0, parameters, CHUNK)]

    def quantize(self) -> None:
        for piece in self._pieces:
            values = self._work[: piece.stop - piece.start]
            np.subtract(self._trained[piece], self._version[piece], out=values)
            values *= 1e6
            self._words[piece] = np.rint(values, out=values)

    def mask(self) -> None:
        stream = Keystream(os.urandom(32))
        mask = np.empty(CHUNK, np.int16)
        for piece in self._pieces:
            stream.into(mask.view(np.uint8).data)
            self._words[piece] += mask[: piece.stop - piece.start]

    def hash(self) -> None:
        hashlib.sha256(self._words.data)

    def send(self) -> None:
        with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as near:
            far, _ = server.accept()
            sender = threading.Thread(target=near.sendall, args=(self._words.data,))
            sender.start()
            unread = self._total.view(np.uint8).data
            with far:
                while unread:
                    unread = unread[far.recv_into(unread) :]
            sender.join()

    def add(self) -> None:
        self._total += self._words

    def apply(self) -> None:
        for piece in self._pieces:
            values = self._work[: piece.stop - piece.start]
            self._trained[piece] += np.multiply(self._total[piece], np.float32(1e-9), out=values)

    def store(self) -> None:
        hashlib.sha256(self._version.data)
        with tempfile.TemporaryFile(dir=self._folder) as file:
            file.write(self._version.data)
            file.flush()
            os.fsync(file.fileno())


def _cpu_s(step: Callable[[], None]) -> float:
    began = time.process_time()
    step()
    return time.process_time() - began
