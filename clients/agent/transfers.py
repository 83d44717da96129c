"""Uploads and downloads that resume where they were interrupted."""

import hashlib
import logging
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, cast

from murmur.protocol.errors import PeerError, TooLarge, Unavailable, WrongOffset
from murmur.protocol.messages import Assignment, UploadOffer, UploadState
from murmur.protocol.system.files import sync_file

from .requests import Channel, assignment_path, message_json
from .upload_files import UploadFile

MAX_FUTILE_PIECES = 20  # attempts without progress before an upload fails
PIECE_BYTES = 8 << 20  # per PATCH: with a round-trip time of 200 ms, waiting for its response costs 2 % at 1 MB/s
LEAST_PIECE_BYTES = 256 << 10  # a proxy with a lower limit is misconfigured
CHUNK_BYTES = 256 << 10

log = logging.getLogger(__name__)

OnBytes = Callable[[int], None]


class Transfers(Channel):
    """The requests of an agent that carry models and updates."""

    _piece_bytes = 0  # per PATCH; 0: PIECE_BYTES. Halved for the lifetime of this process if a proxy refuses it

    def download(
        self,
        sha256: str,
        path: Path,
        *,
        size: int,
        may_be_smaller: bool = False,
        on_bytes: OnBytes | None = None,
        durable: bool = True,
    ) -> None:
        """Download a blob, resuming an earlier attempt. The file gets its name only after its hash was checked.

        Args:
            sha256: The blob's hash, which is also its name at the coordinator.
            path: Where to store it. Until then, it is in a file whose name ends with ".part".
            size: Its size in bytes.
            may_be_smaller: Whether that is only its limit.
            on_bytes: Called regularly with the number of bytes so far. Its exceptions end the download.
            durable: Whether to wait for the disk. Otherwise, check the hash again after a restart.

        Raises:
            PeerError: The download has another size or hash.
        """
        part_path = path.with_name(path.name + ".part")
        with part_path.open("a+b") as file:
            part = _Part(file)
            resumed = part.size > 0
            while True:
                # Retry without limit while the coordinator is unavailable. Pauses get short again when the file grows.
                fetch = partial(self._fetch_rest, sha256, part, size, may_be_smaller, on_bytes)
                self._retries.persist(fetch, mark=lambda: part.size)
                actual_sha256 = part.sha256()
                if actual_sha256 == sha256:
                    break

                part.clear()
                if not resumed:
                    part_path.unlink()
                    raise PeerError(f"a download has the SHA-256 {actual_sha256}, expected {sha256}")
                resumed = False  # the existing part may have been wrong, so start over once

        if durable:
            sync_file(part_path)
        part_path.replace(path)

    def _fetch_rest(self, sha256: str, part: _Part, size: int, may_be_smaller: bool, on_bytes: OnBytes | None) -> None:
        """Append the missing bytes of a blob to `part` with one request. Raise Unavailable if it ends early."""
        if part.size == size or part.sha256() == sha256:
            return
        if part.size > size:
            part.clear()

        headers = {"Range": f"bytes={part.size}-"} if part.size else {}
        with self.open("GET", f"/v1/blobs/{sha256}", headers=headers) as response:
            if response.status_code == 206:  # Partial Content
                content_range = response.headers.get("Content-Range", "")
                if not content_range.startswith(f"bytes {part.size}-"):
                    raise PeerError(f"requested a download from byte {part.size}, got {content_range!r}")
            else:  # the whole blob follows
                part.clear()

            # Chunks have no fixed size: if httpx buffered them, it would lose data when the connection breaks.
            for chunk in response.iter_raw():
                if part.size + len(chunk) > size:
                    raise PeerError(f"a download exceeds its announced size of {size} bytes")
                part.append(chunk)
                if on_bytes is not None:
                    on_bytes(part.size)

        if part.size < size and not may_be_smaller:
            raise Unavailable(f"a download ended after {part.size} of {size} bytes")

    def upload(
        self,
        assignment: Assignment,
        file: UploadFile,
        *,
        on_bytes: OnBytes | None = None,
        before_first_byte: Callable[[], None] = lambda: None,
    ) -> str:
        """Upload an update, continuing from what the coordinator already has, and return its SHA-256.

        It waits while the coordinator is unavailable or its disk is full. It fails if the coordinator or a proxy
        refuses the upload, if the coordinator answers but accepts nothing, or if the agent is stopping.

        `on_bytes` is called regularly with the number of bytes so far; its exceptions end the upload.
        """
        upload_route = f"{assignment_path(assignment)}/upload"
        # The fence tells this assignment from earlier ones with the same id. The response has the offset.
        offer = UploadOffer(fence=assignment.fence, sha256=file.sha256, size=file.size)

        def send_offer() -> UploadState:
            if on_bytes is not None:
                on_bytes(0)  # so that an unwanted upload also ends here
            return self._post_signed(upload_route, message_json(offer), UploadState)

        offset = _checked_offset(self._retries.persist(send_offer), file.size)
        before_first_byte()
        self._send_pieces(f"{upload_route}?fence={assignment.fence}", file, offset, on_bytes)
        if file.sha256 is None:
            raise PeerError("the coordinator claims to have bytes of an upload that were never sent")
        return file.sha256

    def _send_pieces(self, path: str, file: UploadFile, offset: int, on_bytes: OnBytes | None) -> None:
        """Send a file from `offset` to its end, piece by piece. After an error, ask the coordinator where to resume.

        `path` is the upload's route at the coordinator. Outages of the coordinator are waited out without limit.

        Raises:
            Unavailable: The agent is stopping during an outage.
            PeerError: The coordinator answers, but many pieces in a row have not advanced its offset.
            WrongOffset: It has lost a part of a flowing file, as after a power loss.
            TooLarge: The coordinator refuses the size, or a proxy refuses even the smallest pieces.
        """
        size = file.size
        outages = 0  # in a row without progress; they lengthen the pause
        futile_pieces = 0  # in a row without progress, although the coordinator answered
        while offset < size:
            file.continue_at(offset)
            was_unavailable = False
            try:
                state = self._send_piece(path, file, offset, on_bytes)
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
                self._retries.pause(outages, error)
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

    def _send_piece(self, path: str, file: UploadFile, offset: int, on_bytes: OnBytes | None) -> UploadState:
        """Stream the piece of a file that starts at `offset` in one attempt, and return the state of the upload.

        `path` is the upload's route at the coordinator.
        """
        end = min(offset + (self._piece_bytes or PIECE_BYTES), file.size)

        def body() -> Iterator[bytes]:
            for position in range(offset, end, CHUNK_BYTES):
                chunk = file.read(position, min(CHUNK_BYTES, end - position))
                yield chunk
                if on_bytes is not None:
                    on_bytes(position + len(chunk))

        headers = {
            "Upload-Offset": str(offset),
            "Content-Length": str(end - offset),  # otherwise the body would be chunked
            "Content-Type": "application/offset+octet-stream",
        }
        return self.bearer("PATCH", path, UploadState, body=body, headers=headers, tries=1)


class _Part:
    """The bytes of a download so far, in a file that is open for appending. They are hashed as they arrive."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        file.seek(0)
        self._hasher = hashlib.file_digest(cast(Any, file), "sha256")
        self.size = file.tell()

    def append(self, data: bytes) -> None:
        self._file.write(data)
        self._hasher.update(data)
        self.size += len(data)

    def clear(self) -> None:
        self._hasher = hashlib.sha256()
        if self.size:  # ext4 writes a truncated file to disk when it is closed, which delays its deletion
            self.size = self._file.truncate(0)

    def sha256(self) -> str:
        return self._hasher.hexdigest()


def _checked_offset(state: UploadState, size: int) -> int:
    if state.size != size or state.offset > size:
        raise PeerError(f"the coordinator is at byte {state.offset} of {state.size} of an upload of {size} bytes")
    return state.offset
