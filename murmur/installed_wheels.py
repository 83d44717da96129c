"""Wheels of what is installed in this environment, made without a network: the very versions that work here."""

from __future__ import annotations

import base64
import csv
import hashlib
import json
import re
import shutil
import subprocess
import sys
import zipfile
from collections.abc import Collection, Iterator
from importlib.metadata import Distribution, PackageNotFoundError, distribution
from pathlib import Path, PurePosixPath
from tempfile import TemporaryDirectory
from urllib.parse import unquote, urlsplit

from packaging.requirements import InvalidRequirement, Requirement
from packaging.tags import parse_tag
from packaging.utils import canonicalize_name

from murmur.protocol.errors import OperatorError

NOT_SOURCE = (".*", "__pycache__", "build", "dist", "*.egg-info", "tests", "benchmarks", "docs", "murmur-*")
OF_THE_INSTALLER = {"RECORD", "INSTALLER", "REQUESTED", "direct_url.json"}
# The C and C++ runtimes, which every Linux with glibc has.
RUNTIME = re.compile(r"(ld-linux.*|lib(c|m|dl|rt|util|pthread|resolv|z|gcc_s|stdc\+\+))\.so")


def required(*names: str) -> list[Distribution]:
    """Distributions, such as "httpx[http2]", and all that they need. Raises OperatorError if one is not installed."""
    found: dict[str, Distribution] = {}
    seen = set[tuple[str, frozenset[str]]]()
    try:
        waiting = [(wanted.name, frozenset(wanted.extras)) for wanted in map(Requirement, names)]
    except InvalidRequirement as error:
        raise OperatorError(f"not the name of a package: {str(error).splitlines()[1].strip()!r}") from None
    while waiting:
        item = waiting.pop()
        if item in seen:
            continue
        seen.add(item)
        try:
            found[canonicalize_name(item[0])] = one = distribution(item[0])
        except PackageNotFoundError:
            raise OperatorError(f"{item[0]} is not installed here: pip install {item[0]}") from None
        for requirement in map(Requirement, one.requires or ()):
            if _applies(requirement, item[1]):
                waiting.append((requirement.name, frozenset(requirement.extras)))
    return [found[key] for key in sorted(found)]


def installed_extras(name: str, wanted: Collection[str]) -> list[str]:
    """Those of the extras whose packages are all here."""

    def is_here(extra: str) -> bool:
        try:
            return bool(required(f"{name}[{extra}]"))
        except OperatorError:
            return False

    return [extra for extra in wanted if is_here(extra)]


def make_wheel(one: Distribution, folder: Path) -> Path:
    """Write the wheel of an installed distribution; an editable one is built from its source. Returns its path.

    Raises OperatorError if it would not work on another machine.
    """
    if source := _editable_source(one):
        return _build(source, folder)
    if obstacle := _obstacle(one):
        raise OperatorError(
            f"{one.name} {obstacle}, so it would not work on another machine. Install Murmur with pip into a new "
            "`python -m venv` and make the bundle there, or pack an image with --image"
        )
    info = one.read_text("WHEEL") or ""
    name = one.metadata["Name"].replace("-", "_").replace(".", "_")
    path = folder / f"{name}-{one.version}-{_compressed(info)}.whl"
    own = PurePosixPath(f"{name}-{one.version}")
    record: list[str] = []
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED, compresslevel=1) as wheel:
        for inside, file in _files(one, own):
            data = file.read_bytes()
            wheel.writestr(zipfile.ZipInfo.from_file(file, inside), data, zipfile.ZIP_DEFLATED, 1)
            digest = base64.urlsafe_b64encode(hashlib.sha256(data).digest()).rstrip(b"=").decode()
            record.append(f'"{inside}",sha256={digest},{len(data)}')
        tops = (inside.partition("/")[0] for inside in wheel.namelist())  # vendored packages have metadata, too
        name = next(top for top in tops if top.endswith(".dist-info")) + "/RECORD"
        wheel.writestr(name, "\n".join([*record, f"{name},,"]) + "\n")
    return path


def _obstacle(one: Distribution) -> str | None:
    tags = _compressed(one.read_text("WHEEL") or "")
    record = one.read_text("RECORD")
    installer = (one.read_text("INSTALLER") or "").strip()
    if not record or tags == "--":
        return "was not installed from a wheel"
    if installer in ("conda", "debian", "rpm") and not tags.endswith("-any"):
        return f"was installed by {installer}, which keeps its libraries outside the package"
    root = Path(str(one.locate_file("")))
    names = [row[0] for row in csv.reader(record.splitlines()) if row and not row[0].startswith("..")]
    if missing := [name for name in names if name.endswith((".py", ".so")) and not (root / name).exists()]:
        return f"lacks its file {missing[0]}"
    compiled = [root / name for name in names if name.endswith(".so")]
    if compiled and "-linux_" in tags and shutil.which("ldd"):  # built here; manylinux wheels bring their libraries
        linked = subprocess.run(["ldd", *compiled], capture_output=True, text=True).stdout
        for library in map(Path, re.findall(r"=> (/.*) \(0x", linked)):
            if not RUNTIME.match(library.name) and not library.resolve().is_relative_to(root.resolve()):
                return f"needs {library}"
    return None


def _files(one: Distribution, own: PurePosixPath) -> Iterator[tuple[str, Path]]:
    """Each file's path in the wheel and on this disk; without those that an installer makes."""
    commands = {entry.name for entry in one.entry_points if entry.group in ("console_scripts", "gui_scripts")}
    for file in one.files or ():
        here = Path(str(file.locate()))
        of_the_installer = file.parent.name.endswith(".dist-info") and file.name in OF_THE_INSTALLER
        if file.suffix == ".pyc" or of_the_installer or not here.is_file():
            continue
        if ".." not in file.parts:
            yield file.as_posix(), here
            continue
        outside = PurePosixPath(*(part for part in file.parts if part != ".."))
        if outside.parts[0] != "bin":
            yield f"{own}.data/data/{outside}", here
        elif file.name not in commands:
            yield f"{own}.data/scripts/{file.name}", here


def _applies(requirement: Requirement, extras: Collection[str]) -> bool:
    marker = requirement.marker
    return marker is None or any(marker.evaluate({"extra": extra}) for extra in ("", *extras))


def _compressed(info: str) -> str:
    """The tags of a file WHEEL as a file name has them: cp311-cp311-manylinux_2_27_x86_64.manylinux_2_28_x86_64."""
    tags = [tag for line in info.splitlines() if line.startswith("Tag:") for tag in parse_tag(line[4:].strip())]
    parts = ([getattr(tag, kind) for tag in tags] for kind in ("interpreter", "abi", "platform"))
    return "-".join(".".join(sorted(set(values))) for values in parts)


def _editable_source(one: Distribution) -> Path | None:
    origin = json.loads(one.read_text("direct_url.json") or "{}")
    if not origin.get("dir_info", {}).get("editable"):
        return None
    return Path(unquote(urlsplit(origin["url"]).path))


def _build(source: Path, folder: Path) -> Path:
    before = set(folder.iterdir())
    with TemporaryDirectory() as place:  # a folder `build` from earlier would add files that are gone
        copy = shutil.copytree(source, Path(place) / "source", ignore=shutil.ignore_patterns(*NOT_SOURCE))
        command = [sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", "--wheel-dir", str(folder), str(copy)]
        done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode:
        raise OperatorError(f"cannot build a wheel from {source}: {done.stderr.strip().splitlines()[-1]}")
    return (set(folder.iterdir()) - before).pop()
