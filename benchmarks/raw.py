"""Uploads and downloads over a bare socket, as the baseline for the coordinator's transfers.

Runs in a separate process, like the coordinator. Each connection sends one line: `up SIZE` and the bytes, or `down
PATH`.
"""

import hashlib
import os
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

PIECE_BYTES = 1 << 20


def serve(folder: Path) -> None:
    """Serve one connection after another; prints the port."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        print(listener.getsockname()[1], flush=True)
        while True:
            connection, _ = listener.accept()
            with connection:
                word, _, argument = _line(connection).partition(" ")
                if word == "up":
                    connection.sendall(_receive(connection, int(argument), folder).encode())
                else:
                    _send(connection, Path(argument))


def _receive(connection: socket.socket, size: int, folder: Path) -> str:
    """Receive, write, hash, sync. Returns the SHA-256 of the file."""
    digest = hashlib.sha256()
    piece = memoryview(bytearray(PIECE_BYTES))
    with tempfile.NamedTemporaryFile(dir=folder, buffering=0) as file:
        while size and (count := connection.recv_into(piece)):
            file.write(piece[:count])
            digest.update(piece[:count])
            size -= count
        os.fsync(file.fileno())
    return digest.hexdigest()


def _send(connection: socket.socket, path: Path) -> None:
    piece = memoryview(bytearray(PIECE_BYTES))
    with path.open("rb", buffering=0) as file:
        while count := file.readinto(piece):
            connection.sendall(piece[:count])


def _line(connection: socket.socket) -> str:
    line = b""
    while not line.endswith(b"\n"):
        line += connection.recv(1)
    return line.decode().strip()


class RawServer:
    """The server above as a running process."""

    def __init__(self, folder: Path) -> None:
        command = [sys.executable, "-m", "benchmarks.raw", str(folder)]
        self._process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
        assert self._process.stdout is not None
        self.pid = self._process.pid
        self.port = int(self._process.stdout.readline())

    def __enter__(self) -> RawServer:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.terminate()
        self._process.wait()
        assert self._process.stdout is not None
        self._process.stdout.close()


if __name__ == "__main__":
    serve(Path(sys.argv[1]))
