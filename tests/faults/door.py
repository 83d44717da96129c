"""A TCP proxy between an agent and its coordinator that simulates network faults."""

import asyncio
import re
import struct
import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from socket import SO_LINGER, SOL_SOCKET

Address = tuple[str, int]
PATCH = re.compile(rb"PATCH (\S+)\?.*?\r\nupload-offset: (\d+)\r\n.*?\r\n\r\n", re.IGNORECASE | re.DOTALL)


@dataclass
class Weather:
    """Faults of new connections; none by default."""

    # number of bytes, both directions together, after which the connection is reset
    cut: Callable[[], int | None] = lambda: None
    reset: Callable[[], bool] = lambda: False  # refuse the connection with RST
    bytes_s: float = 0.0  # bandwidth in each direction; 0: unlimited
    delay_s: float = 0.0  # latency in each direction
    # whether to send the request again, over a second connection
    again: Callable[[bytes], bool] = lambda request: False


@dataclass
class Seen:
    """Statistics of a door."""

    connections: int = 0
    polls: int = 0
    cuts: int = 0
    repeated: int = 0
    pieces: list[tuple[str, int, int]] = field(default_factory=list)  # of uploads: (path, offset, received bytes)


class Door:
    """Listens on `port` and forwards to `target`, which may change at any time.

    None refuses connections, like a machine without a listening process. `hold` keeps new connections waiting instead.
    """

    def __init__(self) -> None:
        self.target: Address | None = None
        self.weather, self.seen = Weather(), Seen()
        self._held: asyncio.Event
        self._loop = asyncio.new_event_loop()
        self._open: set[asyncio.Task[None]] = set()
        self._forgetting = False
        self._forgotten: list[asyncio.StreamWriter] = []
        self._thread = threading.Thread(target=self._loop.run_forever, name="door", daemon=True)
        self._thread.start()
        self.port = self._call(self._listen())

    def hold(self, on: bool) -> None:
        self._loop.call_soon_threadsafe(self._held.clear if on else self._held.set)

    def drop_all(self) -> None:
        """Reset all open connections."""
        self._loop.call_soon_threadsafe(lambda: [task.cancel() for task in self._open])

    def forget_all(self) -> None:
        """Simulate a firewall that forgets connections: agents are disconnected, the coordinator is not notified."""
        self._call(self._forget())

    def close(self) -> None:
        self._call(self._end())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def _call(self, work):
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(20)

    async def _listen(self) -> int:
        self._held = asyncio.Event()
        self._held.set()
        self._server = await asyncio.start_server(self._enter, "127.0.0.1", 0)
        return self._server.sockets[0].getsockname()[1]

    async def _end(self) -> None:
        self._server.close()
        self._held.set()
        for task in self._open:
            task.cancel()
        await asyncio.gather(*self._open, return_exceptions=True)

        for inside in self._forgotten:
            _reset(inside)

    async def _forget(self) -> None:
        self._forgetting, open_now = True, list(self._open)
        for task in open_now:
            task.cancel()
        await asyncio.gather(*open_now, return_exceptions=True)
        self._forgetting = False

    async def _enter(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._open.add(task)
        self.seen.connections += 1
        inside = None
        try:
            await self._held.wait()
            if self.target is None or self.weather.reset():
                return
            opened, inside = await asyncio.open_connection(*self.target)
            await self._pass(self.weather, reader, writer, opened, inside)
        except OSError, asyncio.CancelledError:
            pass
        finally:
            self._open.discard(task)
            _reset(writer)
            if inside is not None and self._forgetting:
                self._forgotten.append(inside)
            elif inside is not None:
                _reset(inside)

    async def _pass(self, weather: Weather, reader, writer, opened, inside) -> None:
        left, request, answered = weather.cut(), bytearray(), False

        async def carry(source: asyncio.StreamReader, sink: asyncio.StreamWriter, upward: bool) -> None:
            nonlocal left, request, answered
            while data := await source.read(16_384):
                if upward:
                    if answered:
                        request, answered = bytearray(), False
                    request += data
                    self._count(request, len(data))
                    self.seen.polls += data.startswith(b"POST /v1/poll ")
                elif not answered:
                    answered = True
                    if weather.again(request):
                        self._loop.create_task(self._repeat(bytes(request)))
                if weather.delay_s:
                    await asyncio.sleep(weather.delay_s)
                if weather.bytes_s:
                    await asyncio.sleep(len(data) / weather.bytes_s)
                if left is not None and (left := left - len(data)) <= 0:
                    sink.write(data[: len(data) + left])
                    await sink.drain()
                    self.seen.cuts += 1
                    return
                sink.write(data)
                await sink.drain()

        tasks = [
            self._loop.create_task(carry(reader, inside, True)),
            self._loop.create_task(carry(opened, writer, False)),
        ]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    def _count(self, request: bytearray, new: int) -> None:
        """Count the bytes of an upload."""
        if request.startswith(b"PATCH") and (head := PATCH.match(request)):
            path, offset, came = head[1].decode(), int(head[2]), len(request) - head.end()
            pieces = self.seen.pieces
            if pieces and came > new and pieces[-1][:2] == (path, offset):
                pieces[-1] = (path, offset, came)
            elif came:
                pieces.append((path, offset, came))

    async def _repeat(self, request: bytes) -> None:
        """Send a request again, with its old signature and nonce, and wait briefly for the response."""
        if self.target is None:
            return
        try:
            async with asyncio.timeout(0.5):
                reader, writer = await asyncio.open_connection(*self.target)
                try:
                    writer.write(request)
                    await writer.drain()
                    await reader.read(1 << 16)
                    self.seen.repeated += 1
                finally:
                    _reset(writer)
        except OSError, TimeoutError:
            return


def _reset(writer: asyncio.StreamWriter) -> None:
    """Reset a connection with RST, discarding unsent data."""
    if (socket := writer.get_extra_info("socket")) is not None and socket.fileno() >= 0:
        socket.setsockopt(SOL_SOCKET, SO_LINGER, struct.pack("ii", 1, 0))
    writer.transport.abort()
