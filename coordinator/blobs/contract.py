"""The interface of blob storage."""

import re
from collections.abc import Callable, Collection
from contextlib import AbstractContextManager
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Protocol

from murmur.protocol.encoding import DIGEST
from murmur.protocol.errors import BadUpdate, InternalError, NotFound

_UPLOAD_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.:-]{0,219}")
ID_FILE = "storage-id"
COLLECTED_FILE = "collected-at"

# Gets the SHA-256 of all stored blobs, and returns those that may be deleted.
ChooseGarbage = Callable[[set[str]], set[str]]


class Mark(StrEnum):
    """What the store notes about a blob, as an empty file in the folder of this name."""

    UPDATE = "updates"  # only one round needs it: a site's update, or the change between two versions
    DISCARDED = "discarded"  # no run will use it, such as a round's result that will never be committed
    UNRECORDED = "unrecorded"  # the database has had no record of it since the mark was made
    BACKUP = "backups"  # not of a blob: a backup is reading the store, and has made up this hash


@dataclass(frozen=True, kw_only=True, slots=True)
class Swept:
    """The result of a garbage collection: number of blobs, their bytes, and number of abandoned uploads."""

    blobs: int = 0
    bytes: int = 0
    parts: int = 0


class Blobs(Protocol):
    """Immutable blobs, and uploads that become blobs. Several processes may use one location at the same time.

    The argument `part` is the name of an upload. Every method may raise Unavailable if the storage does not respond;
    writing methods may raise StorageFull, and all StorageDenied. An object that is passed to another process opens the
    same location there.

    Attributes:
        failpoint: Is called with a name at each step where a crash matters; tests end the process there.
    """

    failpoint: Callable[[str], None]

    @property
    def location(self) -> str:
        """The argument of `open_blobs` for opening the same blobs in any process."""
        ...

    def id(self) -> str:
        """Return the id that the store shares with its database, read again each time; empty if it has none."""
        ...

    def set_id(self, id: str, *, replace: bool = False) -> None:
        """Store an id durably. Without `replace`, an existing one stays, also if another process is just writing it."""
        ...

    def collected_at(self) -> int:
        """Return the time that `set_collected_at` has stored; 0 if there is none."""
        ...

    def set_collected_at(self, seconds: int) -> None:
        """Store the time of a garbage collection, which the database has too. An older database lacks it."""
        ...

    def has(self, sha256: str) -> bool: ...

    def path(self, sha256: str) -> Path:
        """Return a local file with the blob's content, to be read within minutes; raise NotFound if it is missing."""
        ...

    def keep(self, sha256: str) -> Path:
        """Return the blob's `path`, and protect the blob from garbage collection for another grace period.

        Call it before a row references the blob.
        """
        ...

    def part_size(self, part: str) -> int:
        """Return the current size of an upload; 0 if it has not started."""
        ...

    def part_sha256(self, part: str) -> str:
        """Return the hash of an upload's bytes so far; empty if it has not started."""
        ...

    def append(self, part: str, offset: int, data: bytes, *, limit_bytes: int) -> int:
        """Append bytes to an upload at `offset` and return its new size.

        Of several calls with the same offset, in any processes, one succeeds.

        Raises:
            WrongOffset: `offset` is not the upload's current size. The error has the offset to continue from.
            TooLarge: The upload would exceed `limit_bytes`. Nothing is written.
            StorageFull: The bytes do not fit. The upload is unchanged.
        """
        ...

    def finish(self, part: str, sha256: str) -> Path:
        """Convert an upload to a blob and return its `path`: check its hash, make it durable, then name it.

        The call can be repeated.

        Raises:
            BadUpdate: Nothing was uploaded, or the hash differs. Such an upload is deleted, because no part of it can
                be trusted.
        """
        ...

    def discard(self, part: str) -> None: ...

    def new(self) -> AbstractContextManager[Path]:
        """Provide a path for writing a file, which is deleted after the block unless `adopt` has made it a blob.

        An OSError about a full disk inside the block becomes StorageFull.
        """
        ...

    def adopt(self, path: Path, mark: Mark | None = None) -> str:
        """Convert a file written to a path of `new` to a blob, and return its SHA-256.

        The `mark` is set first, so that a crash leaves no blob without it.
        """
        ...

    def delete(self, sha256: str) -> None:
        """Delete a blob, if it exists, and its mark as an update."""
        ...

    def delete_unused(self, sha256: str, *, since: float) -> bool:
        """Delete a blob unless it was created or used since a time, as `sweep` does; return whether it was deleted."""
        ...

    def mark(self, mark: Mark, sha256: str) -> None:
        """Mark a blob, which need not exist yet. A power loss may lose the mark."""
        ...

    def unmark(self, mark: Mark, hashes: Collection[str]) -> None: ...

    def marked(self, mark: Mark) -> dict[str, float]:
        """Return the SHA-256 of the blobs with this mark, each with the mark's time in seconds since the epoch."""
        ...

    def stored(self) -> set[str]:
        """Return the SHA-256 of every blob."""
        ...

    def room(self) -> float:
        """Return the number of free bytes; infinite if it is unknown."""
        ...

    def require(self, size: int) -> None:
        """Raise StorageFull unless `size` more bytes fit, with a reserve for the database."""
        ...

    def sweep(self, choose_garbage: ChooseGarbage, live_parts: set[str], *, grace_s: float, now: float) -> Swept:
        """Delete the chosen blobs and abandoned uploads that are older than `grace_s`.

        No blob is lost if it is referenced within `grace_s` after the call of `finish`, `adopt` or `keep`: either the
        row was committed before the garbage was chosen, or the call was less than `grace_s` ago, so the blob is young.
        Renewing a blob and deleting it exclude each other, and the age is checked again in between.

        Args:
            choose_garbage: Is called after the blobs have been listed, so that it sees every row committed before.
            live_parts: The names of uploads that may continue.
            grace_s: The age below which nothing is deleted. A blob's age counts from when it was created, or last used
                by `finish`, `adopt` or `keep`.
            now: The seconds since the epoch.

        Returns:
            How much was deleted.
        """
        ...


def checked_digest(sha256: str) -> str:
    """Return a hash that is safe to use in a path; raise NotFound for any other text."""
    if not DIGEST.fullmatch(sha256):
        raise NotFound("a blob is named by 64 hex digits")
    return sha256


def checked_part(part: str) -> str:
    """Return an upload's name that is safe to use in a path; raise InternalError for any other text."""
    if not _UPLOAD_NAME.fullmatch(part):
        raise InternalError(f"not a name for an upload: {part!r}")
    return part


def hash_mismatch(actual: str, announced: str) -> BadUpdate:
    return BadUpdate(f"the uploaded bytes hash to {actual[:12]}…, {announced[:12]}… was announced; send them again")
