"""The list of a bundle's Python packages, as a CycloneDX 1.6 document for vulnerability scanners."""

from __future__ import annotations

import hashlib
import json
import tarfile
import uuid
import zipfile
from datetime import UTC, datetime
from email import message_from_bytes
from pathlib import Path
from typing import Any
from urllib.parse import quote

from packaging.utils import canonicalize_name

from murmur import __version__
from murmur.protocol.errors import OperatorError

Component = dict[str, Any]
METADATA = ".dist-info/METADATA"


def package_list(name: str, components: list[Component]) -> str:
    product = {"type": "application", "name": name, "version": __version__}
    head = {"bomFormat": "CycloneDX", "specVersion": "1.6", "serialNumber": uuid.uuid4().urn, "version": 1}
    metadata = {"timestamp": datetime.now(UTC).isoformat(timespec="seconds"), "component": product}
    return json.dumps(head | {"metadata": metadata, "components": components}, indent=2) + "\n"


def wheel_component(path: Path) -> Component:
    with zipfile.ZipFile(path) as wheel:
        name = next(name for name in wheel.namelist() if name.count("/") == 1 and name.endswith(METADATA))
        return _library(wheel.read(name)) | _hashes(path)


def image_component(name: str, path: Path) -> Component:
    """An image that `docker save` or `podman save` wrote, with the Python packages in any of its layers."""
    libraries: dict[str, Component] = {}
    try:
        with tarfile.open(path) as image:
            for layer_name in json.loads(_read(image, "manifest.json"))[0]["Layers"]:
                with tarfile.open(fileobj=image.extractfile(layer_name)) as layer:
                    members = (member for member in layer if member.isfile() and member.name.endswith(METADATA))
                    libraries |= {one["purl"]: one for one in (_library(_read(layer, member)) for member in members)}
    except (tarfile.TarError, KeyError, ValueError) as error:
        raise OperatorError(f"cannot list the packages of the image {name}: {str(error).splitlines()[0]}") from None
    return {"type": "container", "name": name, "components": [libraries[k] for k in sorted(libraries)]} | _hashes(path)


def _read(archive: tarfile.TarFile, member: str | tarfile.TarInfo) -> bytes:
    file = archive.extractfile(member)
    return file.read() if file else b""


def _library(metadata: bytes) -> Component:
    fields = message_from_bytes(metadata)
    name = str(fields["Name"])
    version = str(fields["Version"])
    purl = f"pkg:pypi/{canonicalize_name(name)}@{quote(version)}"
    component: Component = {"type": "library", "name": name, "version": version, "purl": purl}
    classified = [line.rpartition(":: ")[2] for line in fields.get_all("Classifier", []) if line.startswith("License")]
    if expression := fields["License-Expression"]:
        component["licenses"] = [{"expression": expression}]
    elif licenses := classified or str(fields.get("License", "")).splitlines()[:1]:
        component["licenses"] = [{"license": {"name": license}} for license in licenses]
    return component


def _hashes(path: Path) -> Component:
    with path.open("rb") as file:
        return {"hashes": [{"alg": "SHA-256", "content": hashlib.file_digest(file, "sha256").hexdigest()}]}
