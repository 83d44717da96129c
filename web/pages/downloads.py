"""A version as a download: its library's folder as a ZIP file if it has one, or else its own file. Its code too."""

import io
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any
from zipfile import ZipFile

from fastapi import Response
from fastapi.responses import FileResponse, StreamingResponse

from murmur.protocol.errors import BadUpdate, NotFound
from murmur.protocol.library import library_of
from murmur.protocol.library_files import library_files
from murmur.protocol.offers import Offer
from murmur.protocol.site_code import short_hash
from murmur.protocol.system.run_code import files_of
from murmur.protocol.tensors import read_layout
from murmur.protocol.views import RunView, VersionView

from ..console import Console


def has_folder(console: Console, version: VersionView) -> bool:
    with suppress(NotFound, BadUpdate):  # its file may be deleted
        return library_of(read_layout(console.version_file(version.sha256))).folder is not None
    return False


def download_version(console: Console, version: VersionView) -> Response:
    file = console.version_file(version.sha256)
    name = f"{version.run}-v{version.n}"
    if not has_folder(console, version):
        return FileResponse(file, filename=f"{name}.safetensors")

    return _zip_response(name, library_files(file, console.card(version.run, version.n)))


def download_code(offer: Offer, run: RunView | None) -> Response:
    texts = files_of(offer, run) if run else offer.files
    files = {name: iter([text.encode()]) for name, text in texts.items()}
    return _zip_response(f"code-{short_hash(offer.sha256)}", files)


def _zip_response(name: str, files: Mapping[str, Iterator[bytes]]) -> Response:
    headers = {"content-disposition": f'attachment; filename="{name}.zip"'}
    return StreamingResponse(_zipped(name, files), media_type="application/zip", headers=headers)


class _Pieces(io.RawIOBase):
    """A stream whose content is taken as soon as it is written."""

    def __init__(self) -> None:
        self._pieces: list[bytes] = []

    def write(self, content: Any) -> int:
        self._pieces.append(bytes(content))
        return len(self._pieces[-1])

    def take(self) -> bytes:
        content = b"".join(self._pieces)
        self._pieces.clear()
        return content


def _zipped(folder: str, files: Mapping[str, Iterator[bytes]]) -> Iterator[bytes]:
    stream = _Pieces()
    with ZipFile(stream, "w") as archive:
        for name, pieces in files.items():
            with archive.open(f"{folder}/{name}", "w", force_zip64=True) as file:
                for piece in pieces:
                    file.write(piece)
                    yield stream.take()
    yield stream.take()
