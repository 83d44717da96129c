"""Many agents in one process, each with its own keep-alive HTTP/1.1 connection and minimal Python overhead.

They use the same protocol as `murmur.clients`, without training, threads or files, so that the coordinator is what is
measured. Requests are signed here with a few lines of code for this protocol's fixed components of RFC 9421, because
the product's library takes 0.2 ms per signature, seconds in a round with 10,000 clients. A test checks that the
coordinator accepts these signatures.
"""

import asyncio
import base64
import hashlib
import json
import os
import re
import time
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import Any

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from sqlalchemy import insert

from murmur.coordinator.service.sign_in import hash_token
from murmur.coordinator.store import Store, tables
from murmur.protocol.messages import INLINE_BYTES, AgentInfo
from murmur.protocol.signatures import TAG
from murmur.protocol.version import PROTOCOL_VERSION

INFO = AgentInfo(version="benchmark", tasks=("bench",), gpus=(), cpus=8).model_dump(mode="json")
WAIT_S = 300  # requested duration of a long poll
CONNECTING = 256  # connections being opened at a time; the listener's queue holds 2,048
TOKEN_S = 86_400.0
_LENGTH = re.compile(rb"\r\ncontent-length: *(\d+)", re.I)
_HEAD = f"Host: coordinator\r\nMurmur-Protocol: {PROTOCOL_VERSION}\r\nUser-Agent: murmur-agent\r\n"


class Refused(Exception):
    """The coordinator's answer was not a success."""


class Connection(asyncio.Protocol):
    """One connection, with at most one request at a time."""

    __slots__ = ("_answer", "_held", "_need", "_status", "_transport")

    def __init__(self) -> None:
        self._transport: asyncio.WriteTransport | None = None
        self._answer: asyncio.Future[tuple[int, bytes]] | None = None
        self._held = b""
        self._need = -1  # remaining bytes of the current body; -1 while reading the head
        self._status = 0

    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def connection_lost(self, exc: Exception | None) -> None:
        if self._answer is not None and not self._answer.done():
            self._answer.set_exception(ConnectionResetError("the coordinator closed the connection"))

    def data_received(self, data: bytes) -> None:
        self._held = self._held + data if self._held else data
        if self._need < 0:
            end = self._held.find(b"\r\n\r\n")
            if end < 0:
                return
            head = self._held[:end]
            self._held = self._held[end + 4 :]
            length = _LENGTH.search(head)
            self._status = int(head[9:12])
            self._need = int(length[1]) if length else 0
        if len(self._held) < self._need or self._answer is None:
            return
        body = self._held[: self._need]
        self._held = self._held[self._need :]
        self._need = -1
        answer = self._answer
        self._answer = None
        if not answer.done():
            answer.set_result((self._status, body))

    async def ask(self, *parts: bytes) -> tuple[int, bytes]:
        """Send a request and return the status and the body of the response."""
        assert self._transport is not None
        self._answer = asyncio.get_running_loop().create_future()
        self._transport.writelines(parts)
        return await self._answer

    def close(self) -> None:
        if self._transport is not None:
            self._transport.close()


@dataclass(slots=True)
class Agent:
    """One enrolled, approved agent with a token."""

    name: str
    key: Ed25519PrivateKey
    token: str
    connection: Connection | None = None

    async def connect(self, port: int) -> None:
        loop = asyncio.get_running_loop()
        _, self.connection = await loop.create_connection(Connection, "127.0.0.1", port)

    def close(self) -> None:
        if self.connection is not None:
            self.connection.close()

    async def poll(self, *, wait_s: int = WAIT_S) -> dict[str, Any]:
        """The coordinator's answer to a poll: `Work` as JSON."""
        return await self.bearer("POST", "/v1/poll", _POLL, f"Prefer: wait={wait_s}\r\n")

    async def work(self) -> dict[str, Any]:
        """Poll until there is an assignment."""
        while True:
            answer = await self.poll()
            if answer["assignment"] is not None:
                return answer["assignment"]
            if answer["next_poll_s"]:
                await asyncio.sleep(answer["next_poll_s"])

    async def bearer(self, method: str, path: str, body: bytes = b"", headers: str = "") -> Any:
        """Send a request with the token; returns the JSON of the response, None if it has no body."""
        return _json(await self._ask(self.request(method, path, len(body), headers), body))

    async def blob(self, sha256: str) -> bytes:
        return await self._ask(self.request("GET", f"/v1/blobs/{sha256}"))

    async def signed(self, path: str, message: dict[str, Any] | str) -> Any:
        body = (message if isinstance(message, str) else json.dumps(message)).encode()
        head = self.signature("POST", path, body)
        kind = "Content-Type: application/json\r\n"
        return _json(await self._ask(f"POST {path} HTTP/1.1\r\n{_HEAD}{kind}{head}{_size(body)}\r\n".encode(), body))

    async def deliver(
        self, work: dict[str, Any], update: bytes, sha256: str, metrics: dict[str, Any] | None, query: str = ""
    ) -> Any:
        """Deliver an update like real agents: a small one inside the message. metrics: None in a masked round."""
        path = f"/v1/assignments/{work['id']}"
        fence = work["fence"]
        completion: dict[str, Any] = {"fence": fence, "sha256": sha256}
        if metrics is not None:
            completion |= {"weight": 1.0, "metrics": metrics}
        if len(update) <= INLINE_BYTES:
            return await self.signed(f"{path}/complete{query}", completion | {"data": _b64(update)})
        offer = {"fence": fence, "sha256": sha256, "size": len(update)}
        state = await self.signed(f"{path}/upload", offer)
        if state["offset"] < len(update):
            headers = f"Upload-Offset: {state['offset']}\r\nContent-Type: application/offset+octet-stream\r\n"
            await self.bearer("PATCH", f"{path}/upload?fence={fence}", update[state["offset"] :], headers)
        return await self.signed(f"{path}/complete{query}", completion)

    def request(self, method: str, path: str, size: int = 0, headers: str = "") -> bytes:
        """The head of a request with the token."""
        length = f"Content-Length: {size}\r\n" if size or method != "GET" else ""
        token = f"Authorization: Bearer {self.token}\r\n"
        return f"{method} {path} HTTP/1.1\r\n{_HEAD}{token}{headers}{length}\r\n".encode()

    def signature(self, method: str, url: str, body: bytes) -> str:
        """The three header lines that sign a request, the same as from `protocol.signatures.sign`."""
        path, _, query = url.partition("?")
        digest = f"sha-256=:{_b64(hashlib.sha256(body).digest())}:"
        nonce = _b64(os.urandom(16))
        params = (
            '("@method" "@path" "@query" "content-digest")'
            f';created={int(time.time())};keyid="{self.name}";nonce="{nonce}";tag="{TAG}"'
        )
        base = (
            f'"@method": {method}\n"@path": {path}\n"@query": ?{query}\n'
            f'"content-digest": {digest}\n"@signature-params": {params}'
        )
        signature = _b64(self.key.sign(base.encode()))
        return f"Content-Digest: {digest}\r\nSignature-Input: murmur={params}\r\nSignature: murmur=:{signature}:\r\n"

    async def _ask(self, *parts: bytes) -> bytes:
        assert self.connection is not None
        status, body = await self.connection.ask(*parts)
        if status >= 300:
            raise Refused(f"{status}: {body[:300].decode(errors='replace')}")
        return body


def enrol(url: str, count: int) -> list[Agent]:
    """Create enrolled and approved agents in the database of a coordinator that is not running.

    They were last seen an hour ago, so none is selected before it has polled.
    """
    agents = [Agent(f"agent{i:05}", Ed25519PrivateKey.generate(), f"benchmark-token-{i:05}") for i in range(count)]
    store = Store(url, clock=time.time)
    try:
        with store.db.write() as t:
            hour_ago = t.now - 3600
            clients = [_client(agent, hour_ago) for agent in agents]
            bearers = [
                {"token_hash": hash_token(a.token), "client": a.name, "expires_at": t.now + TOKEN_S} for a in agents
            ]
            t.execute(insert(tables.client), clients)
            t.execute(insert(tables.bearer), bearers)
    finally:
        store.close()
    return agents


def _client(agent: Agent, seen_at: float) -> dict[str, Any]:
    key = agent.key.public_key().public_bytes_raw()
    times = {"created_at": seen_at, "seen_at": seen_at}
    return {"id": agent.name, "public_key": key, "state": "active", "info": INFO, "decided_by": "benchmark", **times}


async def each[T](
    agents: Iterable[Agent], do: Callable[[Agent], Awaitable[T]], *, at_once: int = CONNECTING
) -> list[T]:
    """Call a function for every agent, at most `at_once` at a time."""
    turn = asyncio.Semaphore(at_once)

    async def limited(agent: Agent) -> T:
        async with turn:
            return await do(agent)

    return list(await asyncio.gather(*map(limited, agents)))


def run[T](main: Awaitable[T]) -> T:
    """Run with uvloop if it is installed, because the agents share the machine with the coordinator."""
    try:
        import uvloop
    except ImportError:
        return asyncio.run(main)  # type: ignore[arg-type]
    return uvloop.run(main)  # type: ignore[arg-type]


_POLL = json.dumps({"info": INFO, "busy": {}}).encode()


def _b64(data: bytes) -> str:
    return base64.b64encode(data).decode()


def _size(body: bytes) -> str:
    return f"Content-Length: {len(body)}\r\n"


def _json(body: bytes) -> Any:
    return json.loads(body) if body else None
