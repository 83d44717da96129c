"""Podman and podman-compose for tests. Build the images first, as deploy/Containerfile says."""

import os
import secrets
import shutil
import socket
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

import pytest

CONFINED = ("--read-only", "--tmpfs=/tmp", "--user=23456", "--cap-drop=all")


def require(*tools: str, images: tuple[str, ...] = ()) -> None:
    """Skip with the name of the first missing tool or image."""
    for tool in ("podman", *tools):
        if not shutil.which(tool):
            pytest.skip(f"{tool} is not installed")
    for image in ("murmur-coordinator", "murmur-client", *images):
        if attempt("image", "exists", image).returncode:
            pytest.skip(f"Podman does not have the image {image}")


def attempt(*arguments: str | Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(["podman", *arguments], capture_output=True, text=True, timeout=900)


def podman(*arguments: str | Path) -> str:
    done = attempt(*arguments)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout.strip()


def until(condition: Callable[[], object], container: str) -> None:
    deadline = time.monotonic() + 600
    while not condition():
        assert time.monotonic() < deadline, attempt("logs", container)
        time.sleep(3)


def healthy(container: str) -> None:
    until(lambda: attempt("healthcheck", "run", container).returncode == 0, container)


def free_port() -> str:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return str(listener.getsockname()[1])


class Project:
    """A compose file under a random name, so that a real installation's volumes are safe."""

    def __init__(self, folder: Path, *options: str, **variables: str) -> None:
        self.name = f"murmur-test-{secrets.token_hex(4)}"
        self._folder, self._options, self._variables = folder, options, variables

    def __call__(self, *arguments: str) -> None:
        command = ["podman-compose", "--project-name", self.name, *self._options, *arguments]
        subprocess.run(command, cwd=self._folder, env=os.environ | self._variables, check=True, timeout=900)

    def __getitem__(self, service: str) -> str:
        return f"{self.name}_{service}_1"

    def close(self) -> None:
        self("down", "--volumes", "--timeout=0")
