"""The list of a bundle's Python packages, as a CycloneDX 1.6 document for vulnerability scanners."""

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
from murmur.protocol.system.files import file_sha256

Component = dict[str, Any]
METADATA = ".dist-info/METADATA"


def package_list(name: str, components: list[Component]) -> str:
    """Return the CycloneDX document, as JSON, of the bundle with this name and these components."""
    product = {"type": "application", "name": name, "version": __version__}
    head = {"bomFormat": "CycloneDX", "specVersion": "1.6", "serialNumber": uuid.uuid4().urn, "version": 1}
    metadata = {"timestamp": datetime.now(UTC).isoformat(timespec="seconds"), "component": product}
    return json.dumps(head | {"metadata": metadata, "components": components}, indent=2) + "\n"


def wheel_component(path: Path) -> Component:
    """Describe a wheel as a component, with its hash."""
    with zipfile.ZipFile(path) as wheel:
        # Only the top level has the wheel's own metadata; deeper files belong to vendored packages.
        name = next(name for name in wheel.namelist() if name.count("/") == 1 and name.endswith(METADATA))
        return _library_component(wheel.read(name)) | _hashes_field(path)


def image_component(name: str, path: Path) -> Component:
    """Describe a container image as a component, with its hash and the Python packages in any of its layers.

    Args:
        name: The image's name.
        path: The archive that `docker save` or `podman save` wrote.

    Raises:
        OperatorError: The file is not such an archive.
    """
    libraries: dict[str, Component] = {}  # by package URL, so that each version of a package is listed once
    try:
        with tarfile.open(path) as image:
            manifest = json.loads(_read_member(image, "manifest.json"))
            for layer_name in manifest[0]["Layers"]:
                with tarfile.open(fileobj=image.extractfile(layer_name)) as layer:
                    for member in layer:
                        if member.isfile() and member.name.endswith(METADATA):
                            library = _library_component(_read_member(layer, member))
                            libraries[library["purl"]] = library
    except (tarfile.TarError, KeyError, ValueError) as error:
        raise OperatorError(f"cannot list the packages of the image {name}: {str(error).splitlines()[0]}") from None

    components = [libraries[purl] for purl in sorted(libraries)]
    return {"type": "container", "name": name, "components": components} | _hashes_field(path)


def _read_member(archive: tarfile.TarFile, member: str | tarfile.TarInfo) -> bytes:
    file = archive.extractfile(member)
    return file.read() if file else b""


def _library_component(metadata: bytes) -> Component:
    """Describe a Python package as a component, from the content of its METADATA file."""
    fields = message_from_bytes(metadata)
    name = str(fields["Name"])
    version = str(fields["Version"])
    purl = f"pkg:pypi/{canonicalize_name(name)}@{quote(version)}"
    component: Component = {"type": "library", "name": name, "version": version, "purl": purl}

    # Prefer the SPDX expression, then the classifiers, then the first line of the free text.
    classifiers = fields.get_all("Classifier", [])
    classified_licenses = [line.rpartition(":: ")[2] for line in classifiers if line.startswith("License")]
    if expression := fields["License-Expression"]:
        component["licenses"] = [{"expression": expression}]
    else:
        licenses = classified_licenses or str(fields.get("License", "")).splitlines()[:1]
        if licenses:
            component["licenses"] = [{"license": {"name": license}} for license in licenses]
    return component


def _hashes_field(path: Path) -> Component:
    return {"hashes": [{"alg": "SHA-256", "content": file_sha256(path)}]}
