"""A site's line to a server on loopback: a relay that limits the speed of each direction."""

import socket
import threading
import time
from contextlib import suppress

_BUFFER_BYTES = 1 << 18
_CREDIT_S = 0.05  # of sending time that an idle line may save up; it makes up for late wake-ups


class Direction:
    """One direction of a line, which all its connections share."""

    def __init__(self, mbit_s: float) -> None:
        self._bytes_per_s = mbit_s * 1e6 / 8
        self.relayed_bytes = 0
        self._free_at = 0.0
        self._lock = threading.Lock()

    def relay(self, source: socket.socket, sink: socket.socket) -> None:
        """Copy everything from one socket to the other, at this direction's speed."""
        buffer = memoryview(bytearray(_BUFFER_BYTES))
        with suppress(OSError):
            while count := source.recv_into(buffer):
                self._wait_for_turn(count)
                sink.sendall(buffer[:count])
        with suppress(OSError):
            sink.shutdown(socket.SHUT_WR)

    def _wait_for_turn(self, count: int) -> None:
        with self._lock:
            self.relayed_bytes += count
            self._free_at = max(self._free_at, time.monotonic() - _CREDIT_S) + count / self._bytes_per_s
            wait_s = self._free_at - time.monotonic()
        time.sleep(max(wait_s, 0.0))


class Line:
    """Relays connections from its own `port` to a server's, until the process ends."""

    def __init__(self, server_port: int, mbit_s: float) -> None:
        self._up = Direction(mbit_s)
        self._down = Direction(mbit_s)
        self._server_port = server_port
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        threading.Thread(target=self._accept, daemon=True).start()

    @property
    def relayed_bytes(self) -> int:
        return self._up.relayed_bytes + self._down.relayed_bytes

    def _accept(self) -> None:
        while True:
            site, _ = self._listener.accept()
            try:
                server = socket.create_connection(("127.0.0.1", self._server_port))
            except OSError:
                site.close()
                continue

            for end in (site, server):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            threading.Thread(target=self._up.relay, args=(site, server), daemon=True).start()
            threading.Thread(target=self._down.relay, args=(server, site), daemon=True).start()
