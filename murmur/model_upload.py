"""Upload a model to a coordinator in pieces, so that requests are small and short."""

from __future__ import annotations

import hashlib
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Protocol

import httpx

from murmur.protocol.errors import MurmurError, StorageFull, TooLarge, Unavailable, WrongOffset

PIECE_BYTES = 8 << 20
LEAST_PIECE_BYTES = 256 << 10  # a proxy that takes no more is misconfigured
AWAY_S = 120.0  # without progress, after which the upload fails; the next upload continues there
PAUSE_S = 1.0
UNKNOWN = (404, 405)  # response of 0.1 coordinators to these requests


class SendRequest(Protocol):
    """Send a request to the coordinator; raises the error in its response."""

    def __call__(self, method: str, path: str, **options: Any) -> httpx.Response: ...


def send_model(ask: SendRequest, path: Path) -> str:
    """Upload a canonical safetensors file unless the coordinator has it; returns its SHA-256."""
    with path.open("rb") as file:
        sha256 = hashlib.file_digest(file, "sha256").hexdigest()
        size = file.tell()
        try:
            offset = int(ask("POST", "/uploads", json={"sha256": sha256, "size": size}).json()["offset"])
        except MurmurError as error:
            if error.facts.get("gateway") not in UNKNOWN:
                raise
            file.seek(0)
            return str(ask("PUT", "/models", content=file).json()["sha256"])
        piece = PIECE_BYTES
        moved_at = time.monotonic()
        while offset < size:
            file.seek(offset)
            data = file.read(piece)
            try:
                headers = {"Upload-Offset": str(offset)}
                answer = ask("PATCH", f"/uploads/{sha256}", params={"size": size}, headers=headers, content=data)
                offset, moved_at = int(answer.json()["offset"]), time.monotonic()
            except WrongOffset as error:  # the response to the previous piece was lost
                offset = int(error.facts["offset"])
            except TooLarge:
                if len(data) <= LEAST_PIECE_BYTES:
                    raise
                piece = max(LEAST_PIECE_BYTES, len(data) // 2)
            except Unavailable as error:
                if isinstance(error, StorageFull) or time.monotonic() - moved_at > AWAY_S:
                    raise
                time.sleep(PAUSE_S)
    return str(until_done(lambda: ask("POST", f"/uploads/{sha256}/complete")).json()["sha256"])


def until_done(ask: Callable[[], httpx.Response]) -> httpx.Response:
    """Repeat the request while the coordinator is still working (202) or unreachable for a short time."""
    answered_at = time.monotonic()
    while True:
        try:
            if (answer := ask()).status_code != 202:
                return answer
            answered_at = time.monotonic()
        except Unavailable as error:
            if isinstance(error, StorageFull) or time.monotonic() - answered_at > AWAY_S:
                raise
            time.sleep(PAUSE_S)
