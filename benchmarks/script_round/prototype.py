"""The pause between two masked rounds if each piece of an update flows through all steps at once.

Site processes and a coordinator use loopback. A site rounds its update to 16 bits, and several threads mask, hash and
send its pieces. The coordinator hashes and adds each piece, removes the sites' own masks, and sends the sum back.

It has no key exchange, checksum, signatures, HTTP, database or files. Its result is checked against the plain mean.
"""

import hashlib
import multiprocessing
import socket
import statistics
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from multiprocessing.queues import Queue
from multiprocessing.synchronize import Barrier

import numpy as np

from murmur.privacy.masks import Array, Masks

ROUNDS = 4  # the first one doesn't count
LANES = 4  # threads of each process, with a connection each
PIECE = 1 << 21
UNIT = 2.0**-22
WORDS = np.dtype("<u2")


def prototype_pause_s(values: int, sites: int) -> float:
    """Return the median pause, if each site sends this many values."""
    servers = [socket.create_server(("127.0.0.1", 0)) for _ in range(LANES)]
    addresses = [server.getsockname() for server in servers]
    context = multiprocessing.get_context("spawn")
    barrier = context.Barrier(sites + 1)
    pauses = context.Queue()
    play_site = partial(_site, sites=sites, values=values, addresses=addresses, barrier=barrier, pauses=pauses)
    processes = [context.Process(target=play_site, args=(number,), daemon=True) for number in range(sites)]
    for process in processes:
        process.start()
    lanes = [[server.accept()[0] for _ in range(sites)] for server in servers]
    total = np.zeros(values, WORDS)

    def add(lane: int) -> None:
        words = np.empty(PIECE, WORDS)
        for piece in _pieces(values, lane):
            total[piece] = 0
            for connection in lanes[lane]:
                total[piece] += _receive(connection, words[: piece.stop - piece.start])

    def answer(lane: int, round: int) -> None:
        masks = Masks([(_key(round, number, number), False) for number in range(sites)], WORDS)
        for piece in _pieces(values, lane):
            _send(total, piece, masks, lanes[lane])

    with ThreadPoolExecutor(LANES) as pool:
        for round in range(ROUNDS):
            barrier.wait()
            list(pool.map(add, range(LANES)))  # the sites' own masks may only be removed once all uploads are in
            list(pool.map(partial(answer, round=round), range(LANES)))

    for process in processes:
        process.join()
    for connection in (*servers, *(connection for lane in lanes for connection in lane)):
        connection.close()
    if any(process.exitcode for process in processes):
        raise RuntimeError("a site of the prototype has failed")
    pauses_by_site = [pauses.get() for _ in range(sites)]
    return statistics.median(np.max(pauses_by_site, axis=0)[1:].tolist())


def _site(
    number: int, *, sites: int, values: int, addresses: list[tuple[str, int]], barrier: Barrier, pauses: Queue
) -> None:
    import torch

    lanes = [socket.create_connection(address) for address in addresses]
    version = torch.zeros(values)
    host = torch.empty(values, dtype=torch.int16)
    words = host.numpy().view(WORDS)

    def exchange(lane: int, round: int) -> None:
        keys = [(_key(round, *sorted((number, other))), number <= other) for other in range(sites)]
        masks = Masks(keys, WORDS)
        for piece in _pieces(values, lane):
            _send(words, piece, masks, [lanes[lane]])
        for piece in _pieces(values, lane):
            _receive(lanes[lane], words[piece])

    pauses_s: list[float] = []
    with ThreadPoolExecutor(LANES) as pool:
        for round in range(ROUNDS):
            trained = version + 1e-4 * (number + 1) * torch.linspace(-1, 1, values)
            barrier.wait()
            began = time.perf_counter()
            host.copy_(((trained - version) / UNIT).add_(torch.rand_like(version)).floor_().to(torch.int16))
            list(pool.map(partial(exchange, round=round), range(LANES)))
            version.add_(host, alpha=UNIT / sites)
            pauses_s.append(time.perf_counter() - began)

    plain_mean = ROUNDS * 1e-4 * (sites + 1) / 2
    assert abs(float(version[-1]) - plain_mean) < 4 * ROUNDS * UNIT
    pauses.put(pauses_s)


def _key(*parts: int) -> bytes:
    return hashlib.sha256(repr(parts).encode()).digest()


def _pieces(values: int, lane: int) -> list[slice]:
    return [slice(first, min(first + PIECE, values)) for first in range(lane * PIECE, values, LANES * PIECE)]


def _send(words: Array, piece: slice, masks: Masks, connections: list[socket.socket]) -> None:
    masks.seek(piece.start)
    masks.apply(words[piece])
    hashlib.sha256(words[piece].data)
    for connection in connections:
        connection.sendall(words[piece].data)


def _receive(connection: socket.socket, words: Array) -> Array:
    unread = words.view(np.uint8).data
    while unread:
        unread = unread[connection.recv_into(unread) :]
    hashlib.sha256(words.data)
    return words
