"""Wheels of what is installed in this environment, made without a network: the very versions that work here."""

import base64
import csv
import hashlib
import json
import re
import shutil
import subprocess
import zipfile
from collections.abc import Collection, Iterator
from importlib.metadata import Distribution, PackageNotFoundError, distribution
from pathlib import Path, PurePosixPath
from tempfile import TemporaryDirectory
from urllib.parse import unquote, urlsplit

from packaging.requirements import InvalidRequirement, Requirement
from packaging.tags import Tag, parse_tag
from packaging.utils import canonicalize_name

from murmur.protocol.errors import OperatorError
from murmur.protocol.system.children import run_python

NOT_SOURCE = (".*", "__pycache__", "build", "dist", "*.egg-info", "tests", "benchmarks", "docs", "murmur-*")
INSTALLER_FILES = {"RECORD", "INSTALLER", "REQUESTED", "direct_url.json"}  # what an installer writes into .dist-info
# The C and C++ runtimes, which every Linux with glibc has.
RUNTIME_LIBRARY = re.compile(r"(ld-linux.*|lib(c|m|dl|rt|util|pthread|resolv|z|gcc_s|stdc\+\+))\.so")


def with_dependencies(*names: str) -> list[Distribution]:
    """Return these installed distributions and all their direct and indirect dependencies, sorted by name.

    Args:
        *names: Requirements, which may have extras, such as "httpx[http2]".

    Raises:
        OperatorError: A name is invalid, or a distribution is not installed.
    """
    packages: dict[str, Distribution] = {}
    visited = set[tuple[str, frozenset[str]]]()  # with other extras, a package is visited again
    try:
        pending = [(requirement.name, frozenset(requirement.extras)) for requirement in map(Requirement, names)]
    except InvalidRequirement as error:
        invalid_name = str(error).splitlines()[1].strip()  # the message's second line quotes the input
        raise OperatorError(f"not the name of a package: {invalid_name!r}") from None

    while pending:
        name, extras = pending.pop()
        if (name, extras) in visited:
            continue
        visited.add((name, extras))

        try:
            package = distribution(name)
        except PackageNotFoundError:
            raise OperatorError(f"{name} is not installed here: pip install {name}") from None
        packages[canonicalize_name(name)] = package

        for requirement in map(Requirement, package.requires or ()):
            if _applies(requirement, extras):
                pending.append((requirement.name, frozenset(requirement.extras)))
    return [packages[name] for name in sorted(packages)]


def installed_extras(name: str, extras: Collection[str]) -> list[str]:
    """Return those of a distribution's extras whose packages are all installed."""

    def is_installed(extra: str) -> bool:
        try:
            return bool(with_dependencies(f"{name}[{extra}]"))
        except OperatorError:
            return False

    return [extra for extra in extras if is_installed(extra)]


def make_wheel(package: Distribution, folder: Path) -> Path:
    """Write the wheel of an installed distribution into a folder, and return its path.

    The installed files are packed again. Only an editable installation is built, from its source.

    Raises:
        OperatorError: The wheel would not work on another machine, or its build failed.
    """
    if source := _editable_source(package):
        return _build_wheel(source, folder)
    if obstacle := _find_obstacle(package):
        raise OperatorError(
            f"{package.name} {obstacle}, so it would not work on another machine. Install Murmur with pip into a new "
            "`python -m venv` and make the bundle there, or pack an image with --image"
        )

    wheel_metadata = package.read_text("WHEEL") or ""
    name = package.metadata["Name"].replace("-", "_").replace(".", "_")
    path = folder / f"{name}-{package.version}-{_compress_tags(wheel_metadata)}.whl"
    stem = PurePosixPath(f"{name}-{package.version}")

    record_lines: list[str] = []  # the wheel's RECORD lists each file with its hash and size
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED, compresslevel=1) as wheel:
        for path_in_wheel, file in _wheel_files(package, stem):
            content = file.read_bytes()
            member = zipfile.ZipInfo.from_file(file, path_in_wheel)
            wheel.writestr(member, content, zipfile.ZIP_DEFLATED, compresslevel=1)
            digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).rstrip(b"=").decode()
            record_lines.append(f'"{path_in_wheel}",sha256={digest},{len(content)}')

        # Look only at the top level, because vendored packages have a .dist-info folder, too.
        top_level_names = (member_name.partition("/")[0] for member_name in wheel.namelist())
        dist_info = next(top_name for top_name in top_level_names if top_name.endswith(".dist-info"))
        record_path = dist_info + "/RECORD"
        record_lines.append(f"{record_path},,")  # RECORD lists itself without hash and size
        wheel.writestr(record_path, "\n".join(record_lines) + "\n")
    return path


def _find_obstacle(package: Distribution) -> str | None:
    """Return why a package's installed files would not work on another machine, or None if they would.

    The reason continues a sentence that starts with the package's name.
    """
    tags = _compress_tags(package.read_text("WHEEL") or "")
    record = package.read_text("RECORD")
    installer = (package.read_text("INSTALLER") or "").strip()
    if not record or tags == "--":  # "--" is three empty tags
        return "was not installed from a wheel"
    is_pure_python = tags.endswith("-any")
    if installer in ("conda", "debian", "rpm") and not is_pure_python:
        return f"was installed by {installer}, which keeps its libraries outside the package"

    site_packages = Path(str(package.locate_file("")))
    recorded_names = [row[0] for row in csv.reader(record.splitlines()) if row]
    names = [name for name in recorded_names if not name.startswith("..")]  # only those within site-packages
    missing = [name for name in names if name.endswith((".py", ".so")) and not (site_packages / name).exists()]
    if missing:
        return f"lacks its file {missing[0]}"

    compiled_files = [site_packages / name for name in names if name.endswith(".so")]
    was_built_here = "-linux_" in tags  # manylinux wheels bring their libraries with them
    if compiled_files and was_built_here and shutil.which("ldd"):
        ldd_output = subprocess.run(["ldd", *compiled_files], capture_output=True, text=True).stdout
        for library in map(Path, re.findall(r"=> (/.*) \(0x", ldd_output)):
            is_runtime = RUNTIME_LIBRARY.match(library.name)
            if not is_runtime and not library.resolve().is_relative_to(site_packages.resolve()):
                return f"needs {library}"
    return None


def _wheel_files(package: Distribution, stem: PurePosixPath) -> Iterator[tuple[str, Path]]:
    """Yield the path in the wheel and the path on this disk for each file of a package.

    Files that an installer creates are left out: bytecode, its metadata, and the scripts of entry points. Files from
    outside site-packages go into the wheel's folder `<stem>.data`, where `stem` is "name-version".
    """
    commands = {entry.name for entry in package.entry_points if entry.group in ("console_scripts", "gui_scripts")}
    for file in package.files or ():
        path_on_disk = Path(str(file.locate()))
        is_installer_metadata = file.parent.name.endswith(".dist-info") and file.name in INSTALLER_FILES
        if file.suffix == ".pyc" or is_installer_metadata or not path_on_disk.is_file():
            continue
        if ".." not in file.parts:  # within site-packages
            yield file.as_posix(), path_on_disk
            continue

        path_in_environment = PurePosixPath(*(part for part in file.parts if part != ".."))
        if path_in_environment.parts[0] != "bin":
            yield f"{stem}.data/data/{path_in_environment}", path_on_disk
        elif file.name not in commands:
            yield f"{stem}.data/scripts/{file.name}", path_on_disk


def _applies(requirement: Requirement, extras: Collection[str]) -> bool:
    """Return whether a dependency is needed in this environment, by a package that is installed with these extras."""
    marker = requirement.marker
    return marker is None or any(marker.evaluate({"extra": extra}) for extra in ("", *extras))


def _compress_tags(wheel_metadata: str) -> str:
    """Return the tags in the text of a WHEEL file as they appear in a wheel's file name.

    For example: cp311-cp311-manylinux_2_27_x86_64.manylinux_2_28_x86_64.
    """
    tags: list[Tag] = []
    for line in wheel_metadata.splitlines():
        if line.startswith("Tag:"):
            tags.extend(parse_tag(line.removeprefix("Tag:").strip()))

    interpreters = {tag.interpreter for tag in tags}
    abis = {tag.abi for tag in tags}
    platforms = {tag.platform for tag in tags}
    return "-".join(".".join(sorted(names)) for names in (interpreters, abis, platforms))


def _editable_source(package: Distribution) -> Path | None:
    """Return the source folder of an editable installation, or None for any other."""
    origin = json.loads(package.read_text("direct_url.json") or "{}")
    if not origin.get("dir_info", {}).get("editable"):
        return None
    return Path(unquote(urlsplit(origin["url"]).path))


def _build_wheel(source: Path, folder: Path) -> Path:
    """Build a wheel from a source folder with pip, and return its path in `folder`."""
    existing_files = set(folder.iterdir())
    # Build from a clean copy, because an earlier `build` folder would add files that the source no longer has.
    with TemporaryDirectory() as workdir:
        copy = shutil.copytree(source, Path(workdir) / "source", ignore=shutil.ignore_patterns(*NOT_SOURCE))
        pip = run_python("pip", "wheel", "--quiet", "--no-deps", "--wheel-dir", folder, copy, timeout_s=None)
    if pip.returncode:
        raise OperatorError(f"cannot build a wheel from {source}: {pip.stderr.strip().splitlines()[-1]}")

    new_files = set(folder.iterdir()) - existing_files
    return new_files.pop()
