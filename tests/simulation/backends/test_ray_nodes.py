"""A Ray cluster of two nodes, each with its own network, processes and /dev/shm. They can only reach each other."""

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

pytestmark = [
    pytest.mark.release,
    pytest.mark.skipif(sys.platform != "linux" or os.geteuid() != 0, reason="network namespaces need root on Linux"),
    pytest.mark.skipif(not shutil.which("ip"), reason="needs the command ip"),
    pytest.mark.skipif(not shutil.which("unshare"), reason="needs the command unshare"),
]

HEAD = "192.0.2.1"
OTHER = "192.0.2.2"
TIMEOUT_S = 180
NODE_SCRIPT = Path(__file__).with_name("ray_node.py")


def ip(arguments: str) -> None:
    subprocess.run(["ip", *arguments.split()], check=True)


@pytest.fixture
def namespaces() -> Generator[dict[str, str]]:
    """Two network namespaces by their address, joined by a veth pair. They have no other route."""
    names = {address: f"murmur-{os.getpid()}-{address}" for address in (HEAD, OTHER)}
    with ExitStack() as cleanup:
        for name in names.values():
            if subprocess.run(["ip", "netns", "add", name], check=False).returncode:
                pytest.skip("this machine does not allow network namespaces")
            cleanup.callback(ip, f"netns delete {name}")

        ip(f"link add cable netns {names[HEAD]} type veth peer name cable netns {names[OTHER]}")
        for address, name in names.items():
            ip(f"-netns {name} address add {address}/30 dev cable")
            ip(f"-netns {name} link set cable up")
            ip(f"-netns {name} link set lo up")
        yield names


@pytest.fixture
def folder() -> Generator[Path]:
    """A folder that both nodes see. `tmp_path` may be in /dev/shm, where they don't."""
    with TemporaryDirectory(dir="/tmp") as name:
        yield Path(name)


@contextmanager
def running_node(namespace: str, address: str, folder: Path) -> Generator[subprocess.Popen[bytes]]:
    """Start a node, and kill it at the end. Killing the returned process kills all processes of the node."""
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
    environment["RAY_worker_niceness"] = "0"  # with Ray's default of 15, other tests starve its workers
    environment |= {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": "invented"}  # Ray's nodes need a common token
    own_network = ["ip", "netns", "exec", namespace]
    own_processes = ["unshare", "--pid", "--mount-proc", "--fork", "--kill-child"]
    own_memory_disk = ["sh", "-c", 'mount -t tmpfs tmpfs /dev/shm && exec "$@"', "sh"]
    script = [sys.executable, str(NODE_SCRIPT), str(folder), address, HEAD]
    with subprocess.Popen([*own_network, *own_processes, *own_memory_disk, *script], env=environment) as node:
        try:
            yield node
        finally:
            node.kill()


def wait_for(mark: Path, *nodes: subprocess.Popen[bytes]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not mark.exists():
        assert all(node.poll() is None for node in nodes), f"a node ended before {mark.name}"
        assert time.monotonic() < deadline, f"no {mark.name}"
        time.sleep(0.1)


def test_losing_a_node_during_a_round_gives_the_same_model(
    namespaces: dict[str, str], folder: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    with running_node(namespaces[HEAD], HEAD, folder) as head:
        wait_for(folder / "head-started", head)
        with running_node(namespaces[OTHER], OTHER, folder) as other:
            wait_for(folder / "halted", head, other)
            ip(f"-netns {namespaces[OTHER]} link set cable down")  # as in a power loss, no connection is closed
        assert head.wait(TIMEOUT_S) == 0

    assert capfd.readouterr().err.count("Ray lost a worker") == 1
    uninterrupted = (folder / "uninterrupted.safetensors").read_bytes()
    assert (folder / "interrupted.safetensors").read_bytes() == uninterrupted
