"""The text of a bundle's install.sh, which needs only a shell, and Python or a container engine."""

import platform
import shlex
import sys
from collections.abc import Sequence

PREAMBLE = """\
#!/bin/sh
# Install Murmur from this folder, without a network: sh install.sh [FOLDER]
set -eu
fail() { echo "error: $1" >&2; exit 1; }
to=$(realpath -m -- "${1:-murmur}")
cd "$(dirname "$0")"
[ "$to" != "$(pwd -P)" ] || fail "$to is the bundle itself: name another folder, sh install.sh FOLDER"
sha256sum --quiet --check SHA256SUMS || fail "files are damaged or missing: copy the bundle again"
copy_files() {
    for folder in tasks models; do
        [ -d $folder ] || continue
        mkdir -p "$to"
        cp -R $folder "$to/"
        chmod -R a+rX "$to/$folder"
        echo "$folder: $to/$folder"
    done
}
"""
INSTALL_WHEELS = """\
python=$(command -v "python$version" || command -v python3) || fail "this bundle needs Python $version"
found=$("$python" -c 'import sys; print("%d.%d" % sys.version_info[:2])')
[ "$found" = "$version" ] || fail "this bundle needs Python $version: create it again with Python $found"
[ "$(uname -m)" = "$machine" ] || fail "this bundle is for $machine processors: create it again on $(uname -m)"
[ ! -e "$to/bin/murmur" ] || fail "$to has Murmur already: name another folder, sh install.sh FOLDER"
# Debian's Python has no pip, so the bundle brings it.
"$python" -m venv --without-pip "$to"
"$to/bin/python" "$(echo wheels/pip-*.whl)/pip" --isolated --disable-pip-version-check install --quiet --no-cache-dir \\
    --no-index --no-deps --ignore-installed wheels/*.whl || { rm -f "$to/bin/murmur"; fail "pip failed, see above"; }
copy_files
if [ -d models/hub ]; then # Hugging Face's libraries find these models by name, and do not wait for a network
    echo 'import os, sys; os.environ.setdefault("HF_HUB_CACHE", sys.prefix + "/models/hub");' \\
        'os.environ.setdefault("HF_HUB_OFFLINE", "1")' > "$to/lib/python$version/site-packages/murmur-models.pth"
fi
echo "installed. Next: $to/bin/murmur $next"
"""
INSTALL_IMAGES = """\
engine=${ENGINE:-$(command -v docker || command -v podman)} || fail "this bundle needs Docker or Podman"
number=0
for image in $images; do
    loaded=$("$engine" load --quiet --input images/$number.tar) \\
        || fail "$engine cannot load $image: use sudo, or choose the engine with ENGINE=podman"
    "$engine" tag "${loaded##* }" "$image" # Docker and Podman complete short names differently
    echo "image: $image"
    number=$((number + 1))
done
copy_files
if [ -d models/hub ] && ! grep -qs ^HF_HUB_CACHE= "$to/.env"; then
    printf '\\nHF_HUB_CACHE=/models/hub\\nHF_HUB_OFFLINE=1\\n' >> "$to/.env"
fi
echo "installed. Next, in the folder with compose.yaml: docker compose up -d"
"""


def install_script(kind: str, images: Sequence[str]) -> str:
    """Return the script that installs these images or, without any, wheels for this Python and processor.

    `kind` is "client" or "coordinator", and selects the command that the script suggests next.
    """
    if images:
        return PREAMBLE + _shell_assignments(images=" ".join(images)) + INSTALL_IMAGES

    next_command = "client enroll 'murmur://…' --name NAME" if kind == "client" else "coordinator serve"
    version = f"{sys.version_info.major}.{sys.version_info.minor}"
    return (
        PREAMBLE + _shell_assignments(version=version, machine=platform.machine(), next=next_command) + INSTALL_WHEELS
    )


def _shell_assignments(**values: str) -> str:
    return "".join(f"{name}={shlex.quote(value)}\n" for name, value in values.items())
