"""The images of deploy/Containerfile, as any user, on a read-only root and without a network."""

import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from .podman import CONFINED, attempt, healthy, podman, require

pytestmark = pytest.mark.release


@pytest.fixture(autouse=True, scope="module")
def images() -> None:
    require()


@pytest.fixture
def start() -> Iterator[Callable[..., str]]:
    """Starts a coordinator with more options for Podman, and returns its container when it is healthy."""
    started: list[str] = []

    def start(*options: str) -> str:
        started.append(podman("run", "--detach", "--network=none", *CONFINED, *options, "murmur-coordinator"))
        healthy(started[-1])
        return started[-1]

    yield start
    podman("rm", "--force", "--volumes", "--time=0", *started)


def error_of(*arguments: str) -> str:
    """The only line with which a container fails."""
    done = attempt("run", "--rm", "--network=none", "--no-healthcheck", *CONFINED, *arguments)
    assert done.returncode == 1 and done.stderr.count("\n") == 1, done.stderr
    return done.stderr


def test_the_coordinator_s_image_adds_less_than_950_mb_to_its_base_and_has_a_working_torch():
    usage = podman("run", "--rm", *CONFINED, "--entrypoint=du", "murmur-coordinator", "-sb", "/opt/murmur")
    assert int(usage.split()[0]) < 950e6
    step = "import torch; w = torch.ones(1); w.grad = w.clone(); torch.optim.Adam([w]).step(); print(f'{w[0]:.3f}')"
    assert podman("run", "--rm", *CONFINED, "--entrypoint=python", "murmur-coordinator", "-c", step) == "0.999"


def test_a_coordinator_logs_its_link_keeps_its_port_and_volume_and_stops_cleanly(start: Callable[..., str]):
    coordinator = start()
    assert "/login?link=" in podman("logs", coordinator)
    assert "ss -ltnp" in attempt("exec", coordinator, "murmur", "coordinator", "serve", "--data=/tmp/second").stderr
    podman("stop", "--time=120", coordinator)
    assert podman("inspect", "--format={{.State.ExitCode}}", coordinator) == "0"
    volume = podman("inspect", "--format={{(index .Mounts 0).Source}}", coordinator)
    assert "chown -R 777 /data" in error_of("--user=777", f"--volume={volume}:/data", "murmur-coordinator")


def test_a_coordinator_is_healthy_with_a_certificate_for_its_public_name(start: Callable[..., str], tmp_path: Path):
    require("openssl")
    create = "openssl req -x509 -nodes -subj /CN=c -addext subjectAltName=DNS:c.example -keyout key -out cert"
    subprocess.run(f"{create} -newkey rsa:2048 && chmod -R a+rX .", shell=True, cwd=tmp_path, check=True)
    own = ("MURMUR_PUBLIC_HOST=c.example", "MURMUR_TLS_CERT=/tls/cert", "MURMUR_TLS_KEY=/tls/key")
    start(f"--volume={tmp_path}:/tls:ro", "--env=SSL_CERT_FILE=/tls/cert", *(f"--env={one}" for one in own))


@pytest.mark.parametrize("image", ["murmur-coordinator", "murmur-client"])
def test_a_folder_of_another_user_is_one_line(image: str, tmp_path: Path):
    tmp_path.chmod(0o755)
    assert "sudo chown -R 23456" in error_of(f"--volume={tmp_path}:/data", image)


def test_missing_shared_memory_is_one_line():
    assert "--shm-size" in error_of("--ipc=none", "murmur-coordinator")


def test_a_client_without_an_invitation_is_one_line():
    assert "no /data/client.toml: enroll this client first" in error_of("murmur-client")
