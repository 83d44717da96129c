"""Other people's servers as processes on loopback."""

import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from ..waiting import wait_until


def free_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


@contextmanager
def server(port: int, log: Path, *command: object) -> Iterator[None]:
    def listens() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with log.open("wb") as file, subprocess.Popen([*map(str, command)], stdout=file, stderr=file) as process:
        try:
            wait_until(lambda: process.poll() is not None or listens(), 60, log.stem, log=log)
            assert process.poll() is None, log.read_text()[-3000:]
            yield
        finally:
            process.terminate()
