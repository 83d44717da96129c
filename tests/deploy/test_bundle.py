"""`murmur bundle` and its install.sh."""

import shutil
import subprocess
import tarfile
from pathlib import Path
from typing import Any

import pytest

from murmur.commands.bundle import pack
from murmur.protocol.errors import OperatorError
from murmur.task_files import task_files

HOSPITALS = Path(__file__).parents[2] / "examples" / "hospitals"
ENGINE = """#!/bin/sh
case $1 in
save) [ "$5" = murmur-client:latest ] && echo layers > "$3" || { echo "image not known" >&2; exit 1; } ;;
load) echo "Loaded image: localhost/murmur-client:latest" ;;
tag) echo "$@" ;;
esac
"""


@pytest.fixture(autouse=True)
def engines(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Substitutes for Docker and Podman, in an empty current folder."""
    (tmp_path / "bin").mkdir()
    for name in ("docker", "podman"):
        (tmp_path / "bin" / name).write_text(ENGINE)
        (tmp_path / "bin" / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path / "bin"), prepend=":")
    monkeypatch.chdir(tmp_path)


def shell(command: str, *before: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([*before, "sh", "-ec", command], capture_output=True, text=True)


def create(*names: str, text: str = "") -> None:
    for path in map(Path, names):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)


def test_an_image_is_installed_with_task_and_model_unless_a_file_is_damaged():
    create("base/model.safetensors")
    pack(Path("b.tar"), "client", [HOSPITALS / "task.py"], ["base"], images=["murmur-client"])
    done = shell("umask 077; tar xf b.tar; sh murmur-client/install.sh 'St Mary'")
    assert done.returncode == 0 and "tag localhost/murmur-client:latest murmur-client" in done.stdout
    for name in ("tasks/task.py", "tasks/records.py", "models/base/model.safetensors"):
        assert Path("St Mary", name).stat().st_mode & 0o777 == 0o644
    done = shell("echo >> murmur-client/images/0.tar; sh murmur-client/install.sh other")
    assert done.returncode == 1 and "copy the bundle again" in done.stderr and not Path("other").exists()


def test_a_model_of_the_hub_keeps_its_name_and_loses_its_code(monkeypatch: pytest.MonkeyPatch):
    import huggingface_hub

    snapshot = "cache/models--org--base/snapshots/abc"
    monkeypatch.setattr(huggingface_hub, "snapshot_download", lambda name, allow_patterns: snapshot)
    create(f"{snapshot}/code.py", f"{snapshot}/weights.bin")
    with pytest.raises(OperatorError, match="has no safetensors weights"):
        pack(Path("b.tar"), "client", [], ["org/base"], images=["murmur-client"])
    create(f"{snapshot}/model.safetensors")
    pack(Path("b.tar"), "client", [], ["org/base"], images=["murmur-client"])
    with tarfile.open("b.tar") as tar:
        assert not [name for name in tar.getnames() if name.endswith((".py", ".bin"))]
    shell("tar xf b.tar; sh murmur-client/install.sh; sh murmur-client/install.sh").check_returncode()
    assert huggingface_hub.try_to_load_from_cache("org/base", "model.safetensors", "murmur/models/hub")
    assert Path("murmur/.env").read_text().split() == ["HF_HUB_CACHE=/models/hub", "HF_HUB_OFFLINE=1"]


@pytest.mark.parametrize(
    ("given", "words"),
    [
        ({"images": ["other"]}, "build or pull it first .podman: image not known"),
        ({"packages": ["no such"]}, "not the name of a package: 'no such'"),
        ({"to": Path("none/b.tar")}, "there is no folder none"),
        ({"tasks": [Path("none.py")]}, "there is no file none.py"),
    ],
)
def test_a_failed_bundle_leaves_nothing(given: dict[str, Any], words: str):
    with pytest.raises(OperatorError, match=words):
        pack(**{"to": Path("b.tar"), "kind": "client", "tasks": [], "models": []} | given)
    assert [path.name for path in Path().iterdir()] == ["bin"]


def test_a_task_brings_the_code_that_it_imports_but_no_data():
    create("a/task.py", "b/task.py", text="import torch\nfrom data.read import rows")
    create("a/data/read.py", text="import task, units")
    create("a/units.py", "a/unused.py", "a/data/patients.csv", "b/.env")
    assert set(map(str, task_files([Path("a/task.py")]))) == {"task.py", "data/read.py", "units.py"}
    assert set(map(str, task_files([Path("b")]))) == {"b/task.py"}
    with pytest.raises(OperatorError, match="have the same name"):
        task_files([Path("a/task.py"), Path("b/task.py")])


@pytest.mark.slow
def test_wheels_install_and_train_without_a_network():
    offline = ("unshare", "--net", "--map-root-user")
    if not shutil.which("unshare") or shell("true", *offline).returncode:
        pytest.skip("unshare cannot create a network namespace")
    pack(Path("b.tar"), "client", [HOSPITALS], [])
    done = shell(
        "tar xf b.tar; sh murmur-client/install.sh new; new/bin/pip check; "
        "new/bin/murmur simulate new/tasks/hospitals --clients 4 --rounds 1",
        *offline,
    )
    assert done.returncode == 0, done.stdout + done.stderr
