"""Uploads and downloads that resume where they were interrupted."""

from __future__ import annotations

import hashlib
import logging
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import BinaryIO

from murmur.protocol.errors import PeerError, TooLarge, Unavailable, WrongOffset
from murmur.protocol.messages import (
    Assignment,
    UploadOffer,
    UploadState,
)

from .requests import Channel, assignment_path, message_json

STUCK = 20  # attempts without progress before an upload fails
PIECE_BYTES = 8 << 20  # per PATCH: with a round-trip time of 200 ms, waiting for its response costs 2 % at 1 MB/s
LEAST_PIECE_BYTES = 256 << 10  # a proxy with a lower limit is misconfigured
CHUNK_BYTES = 256 << 10

log = logging.getLogger(__name__)

OnBytes = Callable[[int], None]


class Transfers(Channel):
    """The requests of an agent that carry models and updates."""

    _piece_bytes = 0  # per PATCH; 0: PIECE_BYTES. Halved for the lifetime of this process if a proxy refuses it

    def download(self, sha256: str, path: Path, *, size: int, on_bytes: OnBytes | None = None) -> None:
        """Download a blob to `path`, resuming an earlier attempt. The file gets its name after its hash was checked.

        size: in bytes; another size or hash raises PeerError. on_bytes: called regularly with the number of bytes so
        far; its exceptions end the download.
        """
        part = path.with_name(path.name + ".part")
        with part.open("a+b") as file:
            resumed = file.tell() > 0
            while True:
                self.persist(lambda: self._fetch_rest(sha256, file, size, on_bytes), mark=file.tell)
                file.flush()
                os.fsync(file.fileno())
                file.seek(0)
                found = hashlib.file_digest(file, "sha256").hexdigest()
                if found == sha256:
                    break
                file.truncate(0)
                if not resumed:
                    part.unlink()
                    raise PeerError(f"a download has the SHA-256 {found}, expected {sha256}")
                resumed = False  # the existing part may have been wrong, so start over once
        part.replace(path)

    def _fetch_rest(self, sha256: str, file: BinaryIO, size: int, on_bytes: OnBytes | None) -> None:
        have = file.seek(0, os.SEEK_END)
        if have == size:
            return
        if have > size:
            have = file.truncate(0)
        headers = {"Range": f"bytes={have}-"} if have else {}
        with self.open("GET", f"/v1/blobs/{sha256}", headers=headers) as response:
            if response.status_code != 206:
                have = file.truncate(0)
            elif not (said := response.headers.get("Content-Range", "")).startswith(f"bytes {have}-"):
                raise PeerError(f"requested a download from byte {have}, got {said!r}")
            # if httpx buffered to a given size, it would lose data when the connection breaks
            for chunk in response.iter_raw():
                have += len(chunk)
                if have > size:
                    raise PeerError(f"a download exceeds its announced size of {size} bytes")
                file.write(chunk)
                if on_bytes is not None:
                    on_bytes(have)
        if have < size:
            raise Unavailable(f"a download ended after {have} of {size} bytes")

    def upload(self, assignment: Assignment, path: Path, *, on_bytes: OnBytes | None = None) -> str:
        """Upload an update in pieces, from the coordinator's current offset; returns its SHA-256.

        on_bytes: called regularly with the number of bytes so far; its exceptions end the upload. Waits while the
        coordinator is unavailable or its disk is full; fails only if it answers but accepts nothing.
        """
        with path.open("rb") as file:
            sha256 = hashlib.file_digest(file, "sha256").hexdigest()
            size = file.tell()
            target = f"{assignment_path(assignment)}/upload"
            resume = f"{target}?fence={assignment.fence}"
            offer = UploadOffer(fence=assignment.fence, sha256=sha256, size=size)

            def offered() -> UploadState:
                if on_bytes is not None:
                    on_bytes(0)  # so that an unwanted upload also ends here
                return self._post_signed(target, message_json(offer), UploadState)

            offset = _offset(self.persist(offered), size)
            stuck = away = 0
            while offset < size:
                waits = False
                try:
                    state = self._send_piece(resume, file, offset, size, on_bytes)
                except WrongOffset:
                    state = self.bearer("GET", resume, UploadState)
                except TooLarge as error:
                    if "gateway" not in error.facts:
                        raise
                    self._send_less(min(self._piece_bytes or PIECE_BYTES, size - offset))
                    continue
                except Unavailable as error:
                    self.pause(away, error)
                    waits = True
                    state = self.bearer("GET", resume, UploadState)
                moved = _offset(state, size)
                away = away + 1 if waits and moved <= offset else 0
                stuck = stuck + 1 if not waits and moved <= offset else 0
                if stuck > STUCK:
                    raise PeerError(f"the upload stays at byte {offset} of {size} after {stuck} pieces")
                offset = moved
        return sha256

    def _send_less(self, refused: int) -> None:
        """Halve the pieces after a proxy's 413; at the minimum, raises TooLarge, which names the limit to change."""
        if refused <= LEAST_PIECE_BYTES:
            raise TooLarge(
                f"a proxy refuses uploads in pieces of {refused:,} bytes (413). Let it accept bodies of at least "
                f"{LEAST_PIECE_BYTES >> 10} KiB, better {PIECE_BYTES >> 20} MiB; in nginx: client_max_body_size"
            ).without_data()
        self._piece_bytes = max(LEAST_PIECE_BYTES, refused // 2)
        log.warning("proxy refuses large requests", extra={"refused": refused, "now": self._piece_bytes})

    def _send_piece(self, path: str, file: BinaryIO, offset: int, size: int, on_bytes: OnBytes | None) -> UploadState:
        end = min(offset + (self._piece_bytes or PIECE_BYTES), size)

        def body() -> Iterator[bytes]:
            file.seek(offset)
            while (at := file.tell()) < end:
                chunk = file.read(min(CHUNK_BYTES, end - at))
                yield chunk
                if on_bytes is not None:
                    on_bytes(at + len(chunk))

        headers = {
            "Upload-Offset": str(offset),
            "Content-Length": str(end - offset),  # otherwise the body would be chunked
            "Content-Type": "application/offset+octet-stream",
        }
        return self.bearer("PATCH", path, UploadState, body=body, headers=headers, tries=1)


def _offset(state: UploadState, size: int) -> int:
    if state.size != size or state.offset > size:
        raise PeerError(f"the coordinator is at byte {state.offset} of {state.size} of an upload of {size} bytes")
    return state.offset
