"""Upload a model to a coordinator in pieces, so that requests are small and short."""

import hashlib
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, BinaryIO, Protocol

import httpx

from murmur.protocol.errors import StorageFull, TooLarge, Unavailable, WrongOffset

PIECE_BYTES = 8 << 20
LEAST_PIECE_BYTES = 256 << 10  # a proxy that refuses a piece of this size is misconfigured
MAX_STALL_S = 120.0  # without progress for this long, the upload fails; the next upload resumes it
PAUSE_S = 1.0  # between attempts while the coordinator is unavailable


class SendRequest(Protocol):
    """A function that sends a request to the coordinator, and raises the error in its response."""

    def __call__(self, method: str, path: str, **options: Any) -> httpx.Response: ...


def send_model(request: SendRequest, path: Path) -> str:
    """Upload a canonical safetensors file, and return its SHA-256.

    The coordinator says how many bytes of the file it already has, and only the rest is sent.
    """
    with path.open("rb") as file:
        sha256 = hashlib.file_digest(file, "sha256").hexdigest()
        size = file.tell()
        response = request("POST", "/uploads", json={"sha256": sha256, "size": size})
        offset = int(response.json()["offset"])
        _send_pieces(request, file, sha256, size, offset)

    response = repeat_until_done(lambda: request("POST", f"/uploads/{sha256}/complete"))
    return str(response.json()["sha256"])


def repeat_until_done(send: Callable[[], httpx.Response]) -> httpx.Response:
    """Repeat a request while the coordinator is still working on it (202), and return the final response.

    Raises:
        Unavailable: The coordinator has been unavailable for `MAX_STALL_S`, or its storage is full.
    """
    answered_at = time.monotonic()
    while True:
        try:
            response = send()
            if response.status_code != 202:
                return response
            answered_at = time.monotonic()
        except Unavailable as error:
            if isinstance(error, StorageFull) or time.monotonic() - answered_at > MAX_STALL_S:
                raise
            time.sleep(PAUSE_S)


def _send_pieces(request: SendRequest, file: BinaryIO, sha256: str, size: int, offset: int) -> None:
    """Send the bytes of a file from `offset` to `size`. Each response says where the next piece starts.

    Raises:
        TooLarge: Even the smallest piece is refused. Larger ones that are refused are halved.
        Unavailable: There has been no progress for `MAX_STALL_S`, or the coordinator's storage is full.
    """
    piece_bytes = PIECE_BYTES
    progressed_at = time.monotonic()
    while offset < size:
        file.seek(offset)
        piece = file.read(piece_bytes)
        try:
            headers = {"Upload-Offset": str(offset)}
            response = request("PATCH", f"/uploads/{sha256}", params={"size": size}, headers=headers, content=piece)
            offset = int(response.json()["offset"])
            progressed_at = time.monotonic()
        except WrongOffset as error:  # the response to the previous piece was lost
            offset = int(error.facts["offset"])
        except TooLarge:
            if len(piece) <= LEAST_PIECE_BYTES:
                raise
            piece_bytes = max(LEAST_PIECE_BYTES, len(piece) // 2)
        except Unavailable as error:
            if isinstance(error, StorageFull) or time.monotonic() - progressed_at > MAX_STALL_S:
                raise
            time.sleep(PAUSE_S)
