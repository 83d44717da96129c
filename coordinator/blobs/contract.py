"""The interface of blob storage."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from murmur.protocol.encoding import DIGEST
from murmur.protocol.errors import BadUpdate, InternalError, NotFound

_PART = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.:-]{0,219}")
READ_BYTES = 1 << 20


@dataclass(frozen=True, kw_only=True, slots=True)
class Swept:
    """The result of a garbage collection: number of blobs, their bytes, and number of abandoned uploads."""

    blobs: int = 0
    bytes: int = 0
    parts: int = 0


class Blobs(Protocol):
    """Immutable blobs, and uploads that become blobs. Several processes may use one location at the same time.

    Every method may raise Unavailable if the storage does not respond; writing methods may raise StorageFull.
    `failpoint` is called with a name at each step where a crash matters; tests end the process there. An object that is
    passed to another process opens the same location there.
    """

    failpoint: Callable[[str], None]

    @property
    def location(self) -> str:
        """The argument of `open_blobs` for opening the same blobs in any process."""
        ...

    def has(self, sha256: str) -> bool: ...

    def path(self, sha256: str) -> Path:
        """A local file with the blob's content, to be read within minutes; raises NotFound if there is none."""
        ...

    def keep(self, sha256: str) -> Path:
        """Like `path`, and protects the blob from garbage collection for its grace period.

        Call it before referencing the blob.
        """
        ...

    def part_size(self, part: str) -> int:
        """Current size of an upload; 0 if it has not started."""
        ...

    def part_sha256(self, part: str) -> str:
        """The hash of an upload as it is now; empty if it has not started."""
        ...

    def append(self, part: str, offset: int, data: bytes, *, limit_bytes: int) -> int:
        """Append bytes to an upload at `offset` and return its new size.

        Of several calls with the same offset, in any processes, one succeeds. Raises WrongOffset, with the offset to
        continue from, unless `offset` is the current size; TooLarge, with nothing written, if the upload would exceed
        `limit_bytes`; StorageFull, with the upload unchanged.
        """
        ...

    def finish(self, part: str, sha256: str) -> Path:
        """Convert an upload to a blob: check its hash, make it durable, then name it. Can be repeated.

        Raises BadUpdate if the hash differs; the upload is then deleted, because no part of it can be trusted.
        """
        ...

    def discard(self, part: str) -> None: ...

    def new(self) -> AbstractContextManager[Path]:
        """A path for writing a file; `adopt` converts it to a blob, otherwise it is deleted.

        An OSError about a full disk inside the block becomes StorageFull.
        """
        ...

    def adopt(self, path: Path) -> str:
        """Convert a file written to a path of `new` to a blob, and return its SHA-256."""
        ...

    def delete(self, sha256: str) -> None: ...

    def stored(self) -> set[str]:
        """The SHA-256 of every blob."""
        ...

    def room(self) -> float:
        """Free bytes; infinite if unknown."""
        ...

    def require(self, size: int) -> None:
        """Raise StorageFull unless `size` more bytes fit, with a reserve for the database."""
        ...

    def sweep(
        self, named: Callable[[], set[str]] | set[str], live_parts: set[str], *, grace_s: float, now: float
    ) -> Swept:
        """Delete unreferenced blobs and abandoned uploads that are older than `grace_s`.

        named: SHA-256 of every referenced blob. A function is called after the blobs have been listed, so that it sees
        every row committed before.
        live_parts: names of uploads that may continue.
        now: seconds since the epoch. A blob's age counts from when it was created, or last used by `finish`, `adopt` or
        `keep`.

        No blob is lost if it is referenced within `grace_s` after the call of `finish`, `adopt` or `keep`: either the
        row was committed before `named` was called, or the call was less than `grace_s` ago, so the blob is young.
        Renewing a blob and deleting it exclude each other, and the age is checked again in between.
        """
        ...


def checked_digest(sha256: str) -> str:
    if not DIGEST.fullmatch(sha256):
        raise NotFound("a blob is named by 64 hex digits")
    return sha256


def checked_part(part: str) -> str:
    if not _PART.fullmatch(part):
        raise InternalError(f"not a name for an upload: {part!r}")
    return part


def other_bytes(got: str, announced: str) -> BadUpdate:
    return BadUpdate(f"the uploaded bytes hash to {got[:12]}…, {announced[:12]}… was announced; send them again")


def hash_file(path: Path) -> str:
    digest = hashlib.sha256()
    with path.open("rb") as file:
        while chunk := file.read(READ_BYTES):
            digest.update(chunk)
    return digest.hexdigest()
