"""What a real sandbox shows of a machine with links, libraries and GPUs."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from murmur.clients.launcher.sandbox import Sandbox
from murmur.engine.machine import gpus
from murmur.protocol.errors import OperatorError

from ...bubblewrap import needs_bubblewrap
from ...ordinary_user import can_leave_root

pytestmark = [pytest.mark.slow, needs_bubblewrap]


def evaluate(sandbox: Sandbox, expression: str):
    command = sandbox.command(f"import json, os; print(json.dumps({expression}))")
    return json.loads(subprocess.check_output(command, env=sandbox.environment()))


def visible(sandbox: Sandbox, folder: Path, *names: str) -> set[str]:
    return set(evaluate(sandbox, f"[name for name in {names} if os.path.exists(f'{folder}/{{name}}')]"))


def create(folder: Path, *names: str) -> None:
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).touch()


@pytest.mark.release
def test_a_python_behind_links_starts_without_the_files_beside_them(tmp_path, monkeypatch):
    create(tmp_path, "disk/bin/private")
    (tmp_path / "disk/bin/python3").symlink_to(os.path.realpath(sys.executable))
    (tmp_path / "home").symlink_to("disk")
    (tmp_path / "python").symlink_to("home/bin/python3")
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))
    Sandbox().require_working()
    assert visible(Sandbox(), tmp_path, "home/bin/python3", "home/bin/private") == {"home/bin/python3"}


def test_the_libraries_of_the_site_are_visible_but_not_its_key_or_home(tmp_path, monkeypatch):
    shown = ("module/liba.so.1", "module/plugins/a", "store/libb.so", "home/libc.so", "srv/site/lib/libd.so")
    private = ("store/other", "home/notes", "srv/other", "srv/site/key", "srv/site/lib/notes", "plain/other")
    create(tmp_path, *shown, *private, "srv/libe.so")
    (tmp_path / "module/libb.so").symlink_to("../store/libb.so")
    (tmp_path / "link").symlink_to("srv")
    folders = ("module", "home", "link", "srv/site", "srv/site/lib", "plain", "missing")
    monkeypatch.setenv("LD_LIBRARY_PATH", ":".join(f"{tmp_path}/{folder}" for folder in folders) + ":")
    monkeypatch.setenv("HOME", str(tmp_path / "home"))

    sandbox = Sandbox(hidden=[str(tmp_path / "srv/site")])
    assert visible(sandbox, tmp_path, *shown, *private, "link/site/key") == set(shown)
    searched = evaluate(sandbox, "os.environ['LD_LIBRARY_PATH']").split(":")
    assert searched[:3] == [f"{tmp_path}/{folder}" for folder in ("module", "home", "srv")]


def test_a_link_is_no_way_into_a_hidden_folder(tmp_path):
    create(tmp_path, "disk/site/key", "disk/rows")
    (tmp_path / "data").symlink_to("disk")
    sandbox = Sandbox(readable=[str(tmp_path / "data")], hidden=[str(tmp_path / "disk/site")])
    assert visible(sandbox, tmp_path, "data/rows", "data/site/key", "disk/site/key") == {"data/rows"}


@pytest.mark.release
def test_the_devices_and_variables_of_gpus_are_passed_on(tmp_path, monkeypatch):
    devices = ("nvidia0", "nvidia-uvm", "nvidia-caps/nvidia-cap1", "dxg")
    create(tmp_path, *devices, "sda")
    monkeypatch.setattr(gpus, "DEVICES", tmp_path)
    assert visible(Sandbox(), tmp_path, *devices, "sda") == set(devices)

    passed = ("CUDA_DEVICE_ORDER", "NCCL_P2P_DISABLE", "PYTORCH_CUDA_ALLOC_CONF", "TORCH_NCCL_BLOCKING_WAIT")
    for name in (*passed, "NVIDIA_API_KEY", "NCCL_SOCKET_IFNAME"):
        monkeypatch.setenv(name, "site")
    variables = evaluate(Sandbox(), "dict(os.environ)")
    assert {name for name, value in variables.items() if value == "site"} == set(passed)
    assert variables["NCCL_SOCKET_IFNAME"] == "lo"


@pytest.mark.release
def test_pretrained_bases_in_a_closed_home_are_left_out(tmp_path):
    (tmp_path / "home").mkdir(mode=0)
    Sandbox(bases=str(tmp_path / "home/.cache/murmur/bases")).require_working()


@pytest.mark.release
def test_the_test_has_the_real_mounts_and_names_one_that_fails(tmp_path):
    sandbox = Sandbox(readable=[f"/proc/{os.getppid()}/status"])  # the sandbox has another /proc
    with pytest.raises(OperatorError, match=r"sandbox can't start .*/proc/.*bubblewrap itself works"):
        sandbox.require_working()


@pytest.mark.release
@pytest.mark.skipif(os.geteuid() == 0 and not can_leave_root(), reason="root can't change its user here")
def test_these_tests_do_not_run_as_root(tmp_path):
    assert evaluate(Sandbox(), "os.getuid()") == os.getuid() != 0
