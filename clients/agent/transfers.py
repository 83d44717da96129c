"""Uploads and downloads that resume where they were interrupted."""

from __future__ import annotations

import hashlib
import logging
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import BinaryIO

from murmur.protocol.errors import PeerError, TooLarge, Unavailable, WrongOffset
from murmur.protocol.messages import Assignment, UploadOffer, UploadState

from .requests import Channel, assignment_path, message_json

MAX_FUTILE_PIECES = 20  # attempts without progress before an upload fails
PIECE_BYTES = 8 << 20  # per PATCH: with a round-trip time of 200 ms, waiting for its response costs 2 % at 1 MB/s
LEAST_PIECE_BYTES = 256 << 10  # a proxy with a lower limit is misconfigured
CHUNK_BYTES = 256 << 10

log = logging.getLogger(__name__)

OnBytes = Callable[[int], None]


class Transfers(Channel):
    """The requests of an agent that carry models and updates."""

    _piece_bytes = 0  # per PATCH; 0: PIECE_BYTES. Halved for the lifetime of this process if a proxy refuses it

    def download(self, sha256: str, path: Path, *, size: int, on_bytes: OnBytes | None = None) -> None:
        """Download a blob, resuming an earlier attempt. The file gets its name only after its hash was checked.

        Args:
            sha256: The blob's hash, which is also its name at the coordinator.
            path: Where to store it. Until then, it is in a file whose name ends with ".part".
            size: Its size in bytes.
            on_bytes: Called regularly with the number of bytes so far. Its exceptions end the download.

        Raises:
            PeerError: The download has another size or hash.
        """
        part = path.with_name(path.name + ".part")
        with part.open("a+b") as file:
            resumed = file.tell() > 0
            while True:
                # Retry without limit while the coordinator is unavailable. Pauses get short again when the file grows.
                self.persist(lambda: self._fetch_rest(sha256, file, size, on_bytes), mark=file.tell)
                file.flush()
                os.fsync(file.fileno())
                file.seek(0)
                actual_sha256 = hashlib.file_digest(file, "sha256").hexdigest()
                if actual_sha256 == sha256:
                    break

                file.truncate(0)
                if not resumed:
                    part.unlink()
                    raise PeerError(f"a download has the SHA-256 {actual_sha256}, expected {sha256}")
                resumed = False  # the existing part may have been wrong, so start over once
        part.replace(path)

    def _fetch_rest(self, sha256: str, file: BinaryIO, size: int, on_bytes: OnBytes | None) -> None:
        """Append the missing bytes of a blob to `file` with one request. Raise Unavailable if it ends early."""
        received_bytes = file.seek(0, os.SEEK_END)
        if received_bytes == size:
            return
        if received_bytes > size:
            received_bytes = file.truncate(0)

        headers = {"Range": f"bytes={received_bytes}-"} if received_bytes else {}
        with self.open("GET", f"/v1/blobs/{sha256}", headers=headers) as response:
            if response.status_code == 206:  # Partial Content
                content_range = response.headers.get("Content-Range", "")
                if not content_range.startswith(f"bytes {received_bytes}-"):
                    raise PeerError(f"requested a download from byte {received_bytes}, got {content_range!r}")
            else:  # the whole blob follows
                received_bytes = file.truncate(0)

            # Chunks have no fixed size: if httpx buffered them, it would lose data when the connection breaks.
            for chunk in response.iter_raw():
                received_bytes += len(chunk)
                if received_bytes > size:
                    raise PeerError(f"a download exceeds its announced size of {size} bytes")
                file.write(chunk)
                if on_bytes is not None:
                    on_bytes(received_bytes)

        if received_bytes < size:
            raise Unavailable(f"a download ended after {received_bytes} of {size} bytes")

    def upload(
        self,
        assignment: Assignment,
        path: Path,
        *,
        on_bytes: OnBytes | None = None,
        sha256: str | None = None,
        before_first_byte: Callable[[], None] = lambda: None,
    ) -> str:
        """Upload an update, continuing from what the coordinator already has, and return its SHA-256.

        It waits while the coordinator is unavailable or its disk is full. It fails if the coordinator or a proxy
        refuses the upload, if the coordinator answers but accepts nothing, or if the agent is stopping.

        `on_bytes` is called regularly with the number of bytes so far; its exceptions end the upload. `sha256` is the
        file's hash, if the caller knows it. The coordinator compares it with what arrives.
        """
        with path.open("rb") as file:
            sha256 = sha256 or hashlib.file_digest(file, "sha256").hexdigest()
            size = file.seek(0, os.SEEK_END)
            upload_route = f"{assignment_path(assignment)}/upload"
            # The fence tells this assignment from earlier ones with the same id. The response has the offset.
            offer = UploadOffer(fence=assignment.fence, sha256=sha256, size=size)

            def send_offer() -> UploadState:
                if on_bytes is not None:
                    on_bytes(0)  # so that an unwanted upload also ends here
                return self._post_signed(upload_route, message_json(offer), UploadState)

            offset = _checked_offset(self.persist(send_offer), size)
            before_first_byte()
            self._send_pieces(f"{upload_route}?fence={assignment.fence}", file, offset, size, on_bytes)
        return sha256

    def _send_pieces(self, path: str, file: BinaryIO, offset: int, size: int, on_bytes: OnBytes | None) -> None:
        """Send a file from `offset` to its end, piece by piece. After an error, ask the coordinator where to resume.

        `path` is the upload's route at the coordinator. Outages of the coordinator are waited out without limit.

        Raises:
            Unavailable: The agent is stopping during an outage.
            PeerError: The coordinator answers, but many pieces in a row have not advanced its offset.
            TooLarge: The coordinator refuses the size, or a proxy refuses even the smallest pieces.
        """
        outages = 0  # in a row without progress; they lengthen the pause
        futile_pieces = 0  # in a row without progress, although the coordinator answered
        while offset < size:
            was_unavailable = False
            try:
                state = self._send_piece(path, file, offset, size, on_bytes)
            except WrongOffset:
                state = self.bearer("GET", path, UploadState)
            except TooLarge as error:
                if "gateway" not in error.facts:  # not from a proxy
                    raise
                refused_bytes = min(self._piece_bytes or PIECE_BYTES, size - offset)
                self._halve_pieces(refused_bytes)
                continue
            except Unavailable as error:
                # Wait with backoff. The following request is itself retried until the coordinator answers.
                self.pause(outages, error)
                was_unavailable = True
                state = self.bearer("GET", path, UploadState)

            new_offset = _checked_offset(state, size)
            is_stalled = new_offset <= offset
            outages = outages + 1 if is_stalled and was_unavailable else 0
            futile_pieces = futile_pieces + 1 if is_stalled and not was_unavailable else 0
            if futile_pieces > MAX_FUTILE_PIECES:
                raise PeerError(f"the upload stays at byte {offset} of {size} after {futile_pieces} pieces")
            offset = new_offset

    def _halve_pieces(self, refused_bytes: int) -> None:
        """Halve the pieces after a proxy's 413; at the minimum, raises TooLarge, which names the limit to change."""
        if refused_bytes <= LEAST_PIECE_BYTES:
            raise TooLarge(
                f"a proxy refuses uploads in pieces of {refused_bytes:,} bytes (413). Let it accept bodies of at least "
                f"{LEAST_PIECE_BYTES >> 10} KiB, better {PIECE_BYTES >> 20} MiB; in nginx: client_max_body_size"
            ).without_data()
        self._piece_bytes = max(LEAST_PIECE_BYTES, refused_bytes // 2)
        log.warning("proxy refuses large requests", extra={"refused": refused_bytes, "now": self._piece_bytes})

    def _send_piece(self, path: str, file: BinaryIO, offset: int, size: int, on_bytes: OnBytes | None) -> UploadState:
        """Stream the piece of a file that starts at `offset` in one attempt, and return the state of the upload.

        `path` is the upload's route at the coordinator, and `size` is that of the whole file.
        """
        end = min(offset + (self._piece_bytes or PIECE_BYTES), size)

        def body() -> Iterator[bytes]:
            file.seek(offset)
            while (position := file.tell()) < end:
                chunk = file.read(min(CHUNK_BYTES, end - position))
                yield chunk
                if on_bytes is not None:
                    on_bytes(position + len(chunk))

        headers = {
            "Upload-Offset": str(offset),
            "Content-Length": str(end - offset),  # otherwise the body would be chunked
            "Content-Type": "application/offset+octet-stream",
        }
        return self.bearer("PATCH", path, UploadState, body=body, headers=headers, tries=1)


def _checked_offset(state: UploadState, size: int) -> int:
    if state.size != size or state.offset > size:
        raise PeerError(f"the coordinator is at byte {state.offset} of {state.size} of an upload of {size} bytes")
    return state.offset
