"""Offered code within the mounts of the systemd unit that Murmur prints. bubblewrap stands in for systemd."""

import os
import shlex
import subprocess
import sys
from contextlib import closing

import pytest

from murmur.clients.identity import create_identity
from murmur.clients.offers.decisions import SiteOffers
from murmur.clients.site.record import FILE, Record
from murmur.protocol.offers import Offer

from ...bubblewrap import needs_bubblewrap
from ...command import TASK, murmur

pytestmark = pytest.mark.release

READS_ITS_FILES = """
    def __init__(self, data):
        from pathlib import Path
        beside_code = Path(__file__).with_name("config.json")
        assert Path(data).read_text() == "rows" and beside_code.read_text() == Path("config.json").read_text() == "1"

import threading
threading.Thread(target=threading.Event().wait).start()  # the check must not wait for it
"""
OFFER = Offer(task="t", reference="task.py:Line", files={"task.py": TASK + READS_ITS_FILES, "config.json": "1"})
SETTINGS = """
name = "a"
coordinator = "http://127.0.0.1:9"
workdir = "{workdir}"
tasks.t.offers = "/home/agent/rows.csv"
"""


def mounts_of(unit: str, homes: str) -> list[str]:
    """Return the mounts of a unit with ProtectSystem=strict, on a machine whose /home is the folder `homes`."""
    mounts = [
        "--ro-bind",
        "/",
        "/",
        "--dev-bind",
        "/dev",
        "/dev",
        "--remount-ro",
        "/dev/shm",
        "--bind",
        "/proc",
        "/proc",
    ]
    lines = unit.splitlines()
    if "PrivateTmp=yes" in lines:
        mounts += ["--tmpfs", "/tmp"]
    mounts += ["--ro-bind", homes, "/home"] if "ProtectHome=read-only" in lines else ["--tmpfs", "/home"]
    for line in lines:
        if line.startswith("ReadWritePaths="):
            (path,) = shlex.split(line.partition("=")[2])
            mounts += ["--bind", path, path]
    return mounts


@needs_bubblewrap
@pytest.mark.skipif(any(path.startswith("/home/") for path in (sys.base_prefix, __file__)), reason="it replaces /home")
def test_offered_code_trains_with_data_below_home_and_a_workdir_elsewhere(tmp_path):
    site = tmp_path / "site"
    for folder in (site, tmp_path / "scratch", tmp_path / "homes/agent"):
        folder.mkdir(parents=True)
    (tmp_path / "homes/agent/rows.csv").write_text("rows")
    (site / "client.toml").write_text(SETTINGS.format(workdir=tmp_path / "scratch"))
    create_identity(site / "identity.pem")
    with closing(Record(site / FILE)) as record:
        SiteOffers(record).add(OFFER, "ada", "")
        SiteOffers(record).decide(OFFER.sha256, "accepted")

    mounts = mounts_of(murmur("client", "service", "--dir", site).out, str(tmp_path / "homes"))
    command = ["bwrap", *mounts, "--chdir", site, sys.executable, "-m", "murmur", "client", "check", "--dir", site]
    environment = os.environ | {"HOME": "/home/agent"}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=300)
    results = [line.split()[:2] for line in done.stdout.splitlines()]
    assert ["ok", "sandbox"] in results and ["ok", "training"] in results, done.stdout + done.stderr
