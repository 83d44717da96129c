"""Turns a version into the folder that its library loads. It needs neither that library nor torch."""

import json
from collections.abc import Iterator, Mapping
from pathlib import Path

from .errors import BadUpdate, OperatorError
from .library import library_of, unpack
from .system.whole_folders import whole_folder
from .tensors import Layout, TensorSpec, read_layout

CARD = "README.md"
_CHUNK_BYTES = 1 << 20
_MOST_COPIES = 4  # of a model's tensors in its folder, which may repeat tied ones


def library_files(version: Path, card: str) -> dict[str, Iterator[bytes]]:
    """Return the content of each file of a version's folder, in pieces that are read on demand.

    Raises:
        OperatorError: The version has no such folder.
        BadUpdate: Its header is invalid.
    """
    layout = read_layout(version)
    library = library_of(layout)
    if library.folder is None:
        cause = library.problem or "its model had no save_pretrained, or is older than release 0.7.0"
        raise OperatorError(f"this version has no folder for from_pretrained, because {cause}")

    files = {name: _unpacked(packed) for name, packed in library.folder.files.items()}
    sizes = {spec.name: spec.nbytes for spec in layout.tensors}
    saved = [name for names in library.folder.weights.values() for name in names.values()]
    if not sizes.keys() >= {*saved} or sum(sizes[name] for name in saved) > _MOST_COPIES * layout.nbytes:
        raise BadUpdate("the model's header describes a folder with other tensors than it has")
    for file_name, names in library.folder.weights.items():
        files[file_name] = _weights_file(version, layout, names)
    return files | {CARD: iter([card.encode()])}


def write_library_folder(version: Path, card: str, folder: Path) -> None:
    """Write these files into a new or empty folder. Raises as `library_files` does."""
    files = library_files(version, card)
    with whole_folder(folder) as content:
        for name, pieces in files.items():
            path = content / name
            path.parent.mkdir(parents=True, exist_ok=True)
            with path.open("wb") as file:
                file.writelines(pieces)


def _unpacked(packed: str) -> Iterator[bytes]:
    yield unpack(packed)


def _weights_file(version: Path, layout: Layout, names: Mapping[str, str]) -> Iterator[bytes]:
    """Yield a safetensors file with some of a version's tensors. `names` maps their new names to the version's."""
    specs = {spec.name: spec for spec in layout.tensors}
    renamed = Layout(tuple(TensorSpec(name, specs[old].dtype, specs[old].shape) for name, old in names.items()))

    metadata = {"format": "pt", "shared": layout.shared} if layout.shared else {"format": "pt"}
    header = json.dumps({"__metadata__": metadata, **json.loads(renamed.header()[8:])}).encode()
    header += b" " * (-len(header) % 8)
    yield len(header).to_bytes(8, "little") + header

    offsets = layout.offsets()
    with version.open("rb") as file:
        for spec in renamed.tensors:
            file.seek(offsets[names[spec.name]])
            for start in range(0, spec.nbytes, _CHUNK_BYTES):
                yield file.read(min(_CHUNK_BYTES, spec.nbytes - start))
