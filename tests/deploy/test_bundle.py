"""`murmur bundle` and its install.sh."""

import hashlib
import io
import json
import shutil
import subprocess
import tarfile
from importlib.metadata import Distribution
from pathlib import Path
from typing import Any

import pytest

from murmur.commands.bundle import installed_wheels
from murmur.commands.bundle.command import pack
from murmur.protocol.errors import OperatorError
from murmur.protocol.system.task_files import task_files

pytestmark = pytest.mark.slow

HOSPITALS = Path(__file__).parents[2] / "examples" / "hospitals"
ENGINE = """#!/bin/sh
case $1 in
save) [ "$5" = murmur-client:latest ] && cp "${0%/*}/image.tar" "$3" || { echo "image not known" >&2; exit 1; } ;;
load) echo "Loaded image: localhost/murmur-client:latest" ;;
tag) echo "$@" ;;
esac
"""
METADATA = b"Name: Old_Name\nVersion: 1.0+cpu\nLicense-Expression: MIT OR Apache-2.0\n"
LISTED = {"type": "library", "name": "Old_Name", "version": "1.0+cpu", "purl": "pkg:pypi/old-name@1.0%2Bcpu"} | {
    "licenses": [{"expression": "MIT OR Apache-2.0"}]
}


def archive(files: dict[str, bytes]) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as tar:
        for name, data in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(data)
            tar.addfile(member, io.BytesIO(data))
    return buffer.getvalue()


@pytest.fixture(autouse=True)
def engines(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Substitutes for Docker and Podman, in an empty current folder."""
    (tmp_path / "bin").mkdir()
    for name in ("docker", "podman"):
        (tmp_path / "bin" / name).write_text(ENGINE)
        (tmp_path / "bin" / name).chmod(0o755)
    layer = archive({"opt/lib/Old_Name-1.0.dist-info/METADATA": METADATA, "etc/hostname": b""})
    (tmp_path / "bin/image.tar").write_bytes(archive({"a.tar": layer, "manifest.json": b'[{"Layers": ["a.tar"]}]'}))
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


def install(installer: str = "pip", tag: str = "py3-none-any", file: str = "old_name.py") -> Distribution:
    """A package of one file, as an installer leaves it."""
    info = "site/old_name-1.0.dist-info"
    names = [file, *(f"old_name-1.0.dist-info/{name}" for name in ("METADATA", "WHEEL", "RECORD"))]
    create(f"site/{file}")
    create(f"{info}/RECORD", text="".join(f"{name},,\n" for name in names))
    for name, text in {"METADATA": METADATA.decode(), "WHEEL": f"Tag: {tag}", "INSTALLER": installer}.items():
        create(f"{info}/{name}", text=text)
    return Distribution.at(Path(info).absolute())


@pytest.mark.parametrize("images", [[], ["murmur-client"]])
def test_a_bundle_lists_its_packages(images: list[str], monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(installed_wheels, "with_dependencies", lambda *names: [install()])
    pack(Path("b.tar"), "client", [], [], images=images)
    shell("tar xf b.tar; grep sbom.cdx.json murmur-client/SHA256SUMS").check_returncode()
    document = json.loads(Path("murmur-client/sbom.cdx.json").read_text())
    (file,) = Path("murmur-client", "images" if images else "wheels").iterdir()
    hashes = {"hashes": [{"alg": "SHA-256", "content": hashlib.sha256(file.read_bytes()).hexdigest()}]}
    expected = {"type": "container", "name": "murmur-client", "components": [LISTED]} if images else LISTED
    assert (document["bomFormat"], document["components"]) == ("CycloneDX", [expected | hashes])


@pytest.mark.parametrize(
    ("installer", "removed", "words"),
    [
        ("conda", "", "was installed by conda"),
        ("pip", "old_name.so", "lacks its file old_name.so"),
        ("pip", "old_name-1.0.dist-info/RECORD", "was not installed from a wheel"),
        ("pip", "old_name-1.0.dist-info/WHEEL", "was not installed from a wheel"),
        ("pip", "", "needs /opt/lib/libcblas.so.3"),
    ],
)
def test_a_package_that_would_not_work_elsewhere_is_refused(installer: str, removed: str, words: str):
    package = install(installer, "cp311-cp311-linux_x86_64", "old_name.so")
    if removed:
        Path("site", removed).unlink()
    linked = "libc.so.6 => /lib/libc.so.6 (0x1)\nlibcblas.so.3 => /opt/lib/libcblas.so.3 (0x2)"
    create("bin/ldd", text=f"#!/bin/sh\necho '{linked}'")
    Path("bin/ldd").chmod(0o755)
    with pytest.raises(OperatorError, match=f"Old_Name {words}.*python -m venv"):
        installed_wheels.make_wheel(package, Path())


def test_a_task_whose_import_would_be_missing_is_refused(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("importlib.metadata.packages_distributions", lambda: {"old": ["Old_Name"], "PIL": ["pillow"]})
    monkeypatch.setattr(installed_wheels, "with_dependencies", lambda *names: [install()])
    create("a/task.py", text="import json, murmur, old, units\ndef plot(): import matplotlib")
    create("a/units.py", text="from PIL import Image")
    with pytest.raises(OperatorError, match=r"units\.py imports PIL, .* add --package pillow"):
        pack(Path("b.tar"), "client", [Path("a/task.py")], [])
    create("a/units.py")
    assert pack(Path("b.tar"), "client", [Path("a/task.py")], [])


def test_a_task_brings_the_code_that_it_imports_but_no_data():
    create("a/task.py", "b/task.py", text="import torch\nfrom data.read import rows")
    create("a/data/read.py", text="import task, units")
    create("a/units.py", "a/unused.py", "a/data/patients.csv", "b/.env")
    assert set(map(str, task_files([Path("a/task.py")]))) == {"task.py", "data/read.py", "units.py"}
    assert set(map(str, task_files([Path("b")]))) == {"b/task.py"}
    with pytest.raises(OperatorError, match="have the same name"):
        task_files([Path("a/task.py"), Path("b/task.py")])


@pytest.mark.release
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
