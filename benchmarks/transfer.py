"""Upload and download of a 1 GiB blob, compared with a bare socket, and their memory usage."""

import asyncio
import hashlib
import http.client
import json
import os
import socket
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np

from murmur.clients.agent.transfers import CHUNK_BYTES, PIECE_BYTES
from murmur.protocol.version import PROTOCOL_VERSION

from .process import Coordinator
from .raw import RawServer
from .report import Figure, median, note
from .runs import METRICS, Scale, layout_of, start_run, write_model
from .swarm import Agent, Refused, each, enrol, run


def measure(scale: Scale) -> list[Figure]:
    """Transfer rates relative to the bare socket, measured alternately; each update is a new one."""
    runs, size = (1, 16 << 20) if scale.quick else (5, 1 << 30)
    with tempfile.TemporaryDirectory(dir=scale.folder) as name:
        folder = Path(name)
        coordinator = Coordinator(folder)
        agents = enrol(coordinator.url, runs + 1)
        with coordinator, RawServer(folder) as raw:
            run_id = start_run(coordinator, size, clients=len(agents))
            assignments = run(
                _hand_out(coordinator, agents)
            )  # one client more than uploads, so that no sum starts meanwhile
            figures = _measure(coordinator, raw, agents[:runs], assignments, size)
            with coordinator.admin() as admin:
                admin.stop_run(run_id)
    return figures


async def _hand_out(coordinator: Coordinator, agents: list[Agent]) -> list[dict[str, Any]]:
    await each(agents, lambda agent: agent.connect(coordinator.port))
    assignments = await asyncio.gather(*(agent.work() for agent in agents))
    for agent in agents:
        agent.close()
    return assignments


def _measure(
    coordinator: Coordinator, raw: RawServer, agents: list[Agent], assignments: list[dict[str, Any]], size: int
) -> list[Figure]:
    update = coordinator.data.parent / "update"
    write_model(update, size)  # an update has the same layout as this model
    header = len(layout_of(size).header())
    wire = update.stat().st_size
    idle = coordinator.memory()["anonymous"]
    upload_times: list[tuple[float, float]] = []
    download_times: list[tuple[float, float]] = []
    completion_times: list[float] = []
    memory_growth = dict.fromkeys(("upload", "download"), 0.0)
    peak = 0.0
    for i, (agent, work) in enumerate(zip(agents, assignments, strict=False)):
        _mark(update, header, float(i))
        with update.open("rb") as file:
            sha256 = hashlib.file_digest(file, "sha256").hexdigest()
        raw_s = _seconds_for(partial(raw_upload, raw, update, wire, sha256))
        with _Watch(coordinator) as watch:
            start_s = time.monotonic()
            sent_s = _upload(coordinator, agent, work, update, wire, sha256)
            end_s = time.monotonic()
        memory_growth["upload"] = max(memory_growth["upload"], watch.grown)
        peak = max(peak, watch.peak)
        upload_times.append((raw_s, end_s - start_s))
        completion_times.append(end_s - sent_s)
        blob = coordinator.data / "blobs" / "sha256" / work["model"][:2] / work["model"]
        raw_s = _seconds_for(partial(_raw_download, raw, blob))
        with _Watch(coordinator) as watch:
            murmur_s = _seconds_for(partial(_download, coordinator, agent, work["model"]))
        memory_growth["download"] = max(memory_growth["download"], watch.grown)
        peak = max(peak, watch.peak)
        download_times.append((raw_s, murmur_s))
        rates = [f"{wire / s / 1e6:,.0f}" for s in (*upload_times[-1], *download_times[-1])]
        note("transfer, MB/s: upload raw {}, ours {}; download raw {}, ours {}".format(*rates))
    retained_memory = coordinator.memory()["anonymous"] - idle
    growth = max(memory_growth["upload"], memory_growth["download"])
    conditions = f"{wire / (1 << 20):,.0f} MiB; median of {len(upload_times)} alternating runs"
    return [
        Figure(
            name="upload", value=median([r / o for r, o in upload_times]), unit="x bare", at_least=0.9, note=conditions
        ),
        Figure(
            name="download",
            value=median([r / o for r, o in download_times]),
            unit="x bare",
            at_least=0.8,
            note=conditions,
        ),
        Figure(name="transfer_rss_growth", value=growth, unit="MB", below=80, note="peak RSS above that before it"),
        Figure(name="transfer_peak_rss", value=peak, unit="MB"),
        Figure(name="upload_rss_growth", value=memory_growth["upload"], unit="MB"),
        Figure(name="download_rss_growth", value=memory_growth["download"], unit="MB"),
        Figure(name="transfer_kept", value=retained_memory, unit="MB", note="anonymous, after"),
        Figure(name="upload_rate", value=median([wire / o / 1e6 for _, o in upload_times]), unit="MB/s"),
        Figure(name="upload_rate_bare", value=median([wire / r / 1e6 for r, _ in upload_times]), unit="MB/s"),
        Figure(
            name="upload_complete",
            value=median(completion_times),
            unit="s",
            note="of it, after the last byte was taken",
        ),
        Figure(name="download_rate", value=median([wire / o / 1e6 for _, o in download_times]), unit="MB/s"),
        Figure(name="download_rate_bare", value=median([wire / r / 1e6 for r, _ in download_times]), unit="MB/s"),
    ]


class _Watch:
    """The increase of the coordinator's resident memory at its peak."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        self.grown = self.peak = 0.0

    def __enter__(self) -> _Watch:
        self._coordinator.forget_peak()
        self._before = self._coordinator.memory()["rss"]
        return self

    def __exit__(self, *_: object) -> None:
        self.peak = self._coordinator.memory()["peak"]
        self.grown = self.peak - self._before


def _upload(coordinator: Coordinator, agent: Agent, work: dict[str, Any], path: Path, size: int, sha256: str) -> float:
    """Announce, send in the pieces of `clients.link`, complete; returns after the last piece was answered."""
    route = f"/v1/assignments/{work['id']}"
    fence = work["fence"]
    with _Http(coordinator.port, agent) as ask, path.open("rb", buffering=0) as file:
        ask.signed(f"{route}/upload", {"fence": fence, "sha256": sha256, "size": size})
        for offset in range(0, size, PIECE_BYTES):
            length = min(PIECE_BYTES, size - offset)
            ask.patch(f"{route}/upload?fence={fence}", file, offset, length)
        sent_s = time.monotonic()
        ask.signed(f"{route}/complete", {"fence": fence, "sha256": sha256, "weight": 1.0, "metrics": METRICS})
        return sent_s


def _download(coordinator: Coordinator, agent: Agent, sha256: str) -> None:
    with socket.create_connection(("127.0.0.1", coordinator.port)) as connection:
        connection.sendall(agent.request("GET", f"/v1/blobs/{sha256}"))
        answer = http.client.HTTPResponse(connection)
        answer.begin()
        if answer.status != 200:
            raise Refused(f"{answer.status}: {answer.read(300)!r}")
        _drain(answer.readinto)


def raw_upload(raw: RawServer, path: Path, size: int, sha256: str) -> None:
    """Send a file to the bare socket's server, which hashes it, writes it to disk and deletes it."""
    with socket.create_connection(("127.0.0.1", raw.port)) as connection, path.open("rb", buffering=0) as file:
        connection.sendall(f"up {size}\n".encode())
        _send_file(file, connection, size)
        if connection.recv(64, socket.MSG_WAITALL).decode() != sha256:
            raise RuntimeError("the bare socket's server received something else")


def _raw_download(raw: RawServer, path: Path) -> None:
    with socket.create_connection(("127.0.0.1", raw.port)) as connection:
        connection.sendall(f"down {path}\n".encode())
        _drain(connection.recv_into)


def _drain(read_into: Callable[[Any], int]) -> None:
    piece = memoryview(bytearray(1 << 20))
    while read_into(piece):
        pass


def _send_file(file: BinaryIO, connection: socket.socket, size: int) -> None:
    """Send `size` bytes of a file, in pieces of the same size as agents do."""
    piece = memoryview(bytearray(CHUNK_BYTES))
    while size:
        count = file.readinto(piece[: min(CHUNK_BYTES, size)])  # type: ignore[attr-defined]
        connection.sendall(piece[:count])
        size -= count


class _Http:
    """One keep-alive connection of one agent, with blocking calls."""

    def __init__(self, port: int, agent: Agent) -> None:
        self._agent = agent
        self._http = http.client.HTTPConnection("127.0.0.1", port)

    def __enter__(self) -> _Http:
        self._http.connect()
        return self

    def __exit__(self, *_: object) -> None:
        self._http.close()

    def signed(self, path: str, message: dict[str, Any]) -> None:
        body = json.dumps(message).encode()
        lines = self._agent.signature("POST", path, body).strip().split("\r\n")
        headers = {"Murmur-Protocol": str(PROTOCOL_VERSION), **dict(line.split(": ", 1) for line in lines)}
        self._http.request("POST", path, body, headers)
        self._read_answer()

    def patch(self, path: str, file: BinaryIO, offset: int, length: int) -> None:
        offset_headers = f"Upload-Offset: {offset}\r\nContent-Type: application/offset+octet-stream\r\n"
        self._http.sock.sendall(self._agent.request("PATCH", path, length, offset_headers))
        _send_file(file, self._http.sock, length)
        answer = http.client.HTTPResponse(self._http.sock, method="PATCH")
        answer.begin()
        body = answer.read()
        if answer.status >= 300 or json.loads(body)["offset"] != offset + length:
            raise Refused(f"{answer.status}: {body[:300]!r}")

    def _read_answer(self) -> None:
        answer = self._http.getresponse()
        body = answer.read()
        if answer.status >= 300:
            raise Refused(f"{answer.status}: {body[:300]!r}")


def _mark(path: Path, header: int, value: float) -> None:
    """Change an update's first number, so that it differs from the previous one."""
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), np.float32(value).tobytes(), header)


def _seconds_for(work: Callable[[], object]) -> float:
    start_s = time.monotonic()
    work()
    return time.monotonic() - start_s
