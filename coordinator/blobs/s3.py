"""Blobs as objects in a bucket, shared by coordinators on several machines.

<prefix>/sha256/ab/<hash>           a blob; an object exists completely or not at all
<prefix>/parts/<upload>/<offset>    a piece of a current upload; the offset has 20 digits
<prefix>/sweeping/<hash>/<sweep>    mark of a garbage collection that is about to delete the blob
<prefix>/updates/<hash>             an empty mark of a blob; each `Mark` has such a folder
<prefix>/storage-id                 the id that the store shares with its database
<prefix>/collected-at               the time of the last garbage collection

After a crash, incomplete multipart uploads remain hidden in the bucket: add a lifecycle rule that aborts them after
some days.
"""

import hashlib
import math
import os
import threading
import time
import uuid
from collections.abc import Callable, Collection, Generator
from contextlib import AbstractContextManager, contextmanager, suppress
from datetime import timedelta
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, Any, NamedTuple

import obstore
from obstore.exceptions import AlreadyExistsError, BaseError, PermissionDeniedError, UnauthenticatedError
from obstore.store import S3Store

from murmur.protocol.encoding import DIGEST
from murmur.protocol.errors import BadUpdate, NotFound, OperatorError, StorageDenied, TooLarge, Unavailable, WrongOffset
from murmur.protocol.joining import without_credentials
from murmur.protocol.reasons import Why
from murmur.protocol.system import environment
from murmur.protocol.system.files import file_sha256

from .cache import LIMIT_BYTES, Cache
from .contract import (
    COLLECTED_FILE,
    ID_FILE,
    ChooseGarbage,
    Mark,
    Swept,
    checked_digest,
    checked_part,
    hash_mismatch,
)
from .disk import Disk

if TYPE_CHECKING:
    from obstore.store import ClientConfig, RetryConfig

CHUNK_BYTES = 8 << 20  # of a multipart upload, unless that would need too many chunks
MAX_CHUNKS = 9_000  # S3's limit is 10,000 chunks per object
CHUNKS_IN_FLIGHT = 4  # chunks in memory at a time
YOUNG_S = 3600.0  # a younger blob is not stored again to renew it
READ_BYTES = 1 << 20  # the smallest piece of a download
MARK_VALID_S = 900.0  # S3 refuses requests signed longer ago, so a collection with an older mark can't delete any more
DELETE_WITHIN_S = 60.0  # if checking a blob took longer, the next collection decides
RETRIES: RetryConfig = {"max_retries": 5, "retry_timeout": timedelta(seconds=30)}
# Some stores assemble a large upload before they answer the last request, which takes minutes.
CLIENT: ClientConfig = {"timeout": "1h", "read_timeout": "5m", "connect_timeout": "5s"}


class _Object(NamedTuple):
    key: str
    size: int
    made_at: float  # seconds since the epoch


class _Piece(NamedTuple):
    """The bytes of one `append` to an upload."""

    offset: int
    size: int


class S3Blobs:
    """Blobs in `s3://bucket/prefix`; credentials, region and endpoint come from the AWS_… environment variables."""

    def __init__(self, url: str, cache: Path, cache_bytes: int = LIMIT_BYTES, disk: Disk | None = None) -> None:
        """Set up the bucket's client, without sending a request.

        Args:
            url: The location, as `s3://bucket/prefix`.
            cache: The folder for local copies of blobs.
            cache_bytes: The limit for these copies.
            disk: Replaces the cache's system calls in tests.

        Raises:
            OperatorError: The URL or the AWS_… environment variables are invalid.
        """
        self.failpoint: Callable[[str], None] = lambda name: None  # tests crash the process at named steps
        self.wait: Callable[[float], None] = time.sleep
        self._url = url
        self._cache_folder = cache
        self._cache_bytes = cache_bytes
        self._disk = disk or Disk()
        self._cache = Cache(cache, limit_bytes=cache_bytes, disk=self._disk)
        # One download at a time for each first digit of a hash, because all clients of a round need the same model.
        self._fetch_locks = [threading.Lock() for _ in range(16)]

        try:
            # The library reads the other variables itself.
            allow_http = os.environ.get("AWS_ALLOW_HTTP", "").lower() in ("1", "true")
            credentials: Any = {}
            for name in ("access_key_id", "secret_access_key", "session_token"):  # these can also be in files
                if secret := environment.variable(f"AWS_{name.upper()}"):
                    credentials[name] = secret
            options: Any = {**CLIENT, "allow_http": allow_http}
            self._store = S3Store.from_url(url, config=credentials, retry_config=RETRIES, client_options=options)
        except (BaseError, ValueError) as error:
            raise OperatorError(
                f"{without_credentials(url)} with the current AWS_… environment variables: {_first_line(error)}"
            ) from None

    @property
    def location(self) -> str:
        return self._url

    def __reduce__(self) -> tuple[Any, ...]:
        return S3Blobs, (self._url, self._cache_folder.absolute(), self._cache_bytes)

    def id(self) -> str:
        return self._read_note(ID_FILE)

    def set_id(self, id: str, *, replace: bool = False) -> None:
        mode = "overwrite" if replace else "create"
        with suppress(AlreadyExistsError), _translated_errors():
            obstore.put(self._store, ID_FILE, f"{id}\n".encode(), mode=mode, use_multipart=False)

    def collected_at(self) -> int:
        return int(self._read_note(COLLECTED_FILE) or 0)

    def set_collected_at(self, seconds: int) -> None:
        with _translated_errors():
            obstore.put(self._store, COLLECTED_FILE, f"{seconds}\n".encode())

    def has(self, sha256: str) -> bool:
        return self._made_at(sha256) is not None

    def path(self, sha256: str) -> Path:
        if cached := self._cache.find(checked_digest(sha256)):
            return cached
        with self._fetch_locks[int(sha256[0], 16)]:
            return self._cache.find(sha256) or self._fetch(sha256)

    def keep(self, sha256: str) -> Path:
        made_at = self._made_at(sha256)
        if made_at is None:
            raise NotFound(f"no blob {sha256[:12]}…")
        path = self.path(sha256)
        if made_at < time.time() - YOUNG_S:
            self._store_blob(path, sha256)
        return path

    def part_size(self, part: str) -> int:
        return sum(piece.size for piece in self._contiguous_pieces(part))

    def append(self, part: str, offset: int, data: bytes, *, limit_bytes: int) -> int:
        """Store data as the upload's next piece, and return the upload's new size.

        The piece's key is its offset, and it is only created if that key is free. So of concurrent calls, one succeeds.

        Raises:
            WrongOffset: `offset` is not the upload's current size.
            TooLarge: The upload would exceed `limit_bytes`.
        """
        size = self.part_size(part)
        if offset != size:
            raise WrongOffset(f"the upload continues at byte {size}, not {offset}", offset=size)
        if size + len(data) > limit_bytes:
            raise TooLarge(f"the upload exceeds its announced size of {limit_bytes} bytes")

        self.failpoint("before append")
        if data:
            try:
                with _translated_errors():
                    obstore.put(self._store, _piece_key(part, offset), data, mode="create", use_multipart=False)
            except AlreadyExistsError:  # another process was faster
                size = self.part_size(part)
                raise WrongOffset(f"the upload continues at byte {size}, not {offset}", offset=size) from None
        self.failpoint("after append")
        return size + len(data)

    def part_sha256(self, part: str) -> str:
        pieces = self._contiguous_pieces(part)
        with self._cache.new(sum(piece.size for piece in pieces)) as path:
            try:
                return self._join_pieces(part, pieces, path)
            except FileNotFoundError:
                return ""

    def finish(self, part: str, sha256: str) -> Path:
        """Join an upload's pieces, check their hash, store them as a blob, and return the path of its local copy.

        If the blob exists already, it is only renewed, which protects it from garbage collection. In both cases, the
        pieces are deleted.

        Raises:
            BadUpdate: Nothing was uploaded, or the hash differs; the upload is then deleted.
        """
        if self.has(sha256):
            path = self.keep(sha256)
            self.discard(part)
            return path

        pieces = self._contiguous_pieces(part)
        with self._cache.new(sum(piece.size for piece in pieces)) as path:
            try:
                actual_sha256 = self._join_pieces(part, pieces, path)
            except FileNotFoundError:
                if self.has(sha256):  # another process has finished it and deletes the pieces
                    return self.keep(sha256)
                raise BadUpdate("nothing has been uploaded") from None
            if actual_sha256 != sha256:
                self.discard(part)
                raise hash_mismatch(actual_sha256, sha256)

            self._store_blob(path, sha256)
            cached = self._cache.put(path, sha256)

        self.discard(part)
        return cached

    def discard(self, part: str) -> None:
        self._remove([_piece_key(part, piece.offset) for piece in self._all_pieces(part)])

    def new(self) -> AbstractContextManager[Path]:
        return self._cache.new()

    def adopt(self, path: Path, mark: Mark | None = None) -> str:
        sha256 = file_sha256(path)
        if mark is not None:
            self.mark(mark, sha256)

        made_at = self._made_at(sha256)
        if made_at is None or made_at < time.time() - YOUNG_S:
            self._store_blob(path, sha256)
        self._cache.put(path, sha256)
        return sha256

    def delete(self, sha256: str) -> None:
        self._remove([_blob_key(sha256), _mark_key(Mark.UPDATE, sha256)])
        self._cache.drop(sha256)

    def delete_unused(self, sha256: str, *, since: float) -> bool:
        """A blob stays for 2 hours in any case, because its use within the first one leaves no trace."""
        return self._delete_unless_renewed(sha256, min(since, time.time() - 2 * YOUNG_S))

    def mark(self, mark: Mark, sha256: str) -> None:
        with _translated_errors():
            obstore.put(self._store, _mark_key(mark, sha256), b"")

    def unmark(self, mark: Mark, hashes: Collection[str]) -> None:
        self._remove([_mark_key(mark, sha256) for sha256 in hashes])

    def marked(self, mark: Mark) -> dict[str, float]:
        made_at_by_name = {key.removeprefix(f"{mark}/"): made_at for key, _, made_at in self._list(mark)}
        return {name: made_at for name, made_at in made_at_by_name.items() if DIGEST.fullmatch(name)}

    def stored(self) -> set[str]:
        return {sha256 for sha256, _, _ in self._list_blobs()}

    def room(self) -> float:
        return math.inf

    def require(self, size: int) -> None:
        """A bucket's capacity is unknown; if it is full, writing fails."""

    def sweep(self, choose_garbage: ChooseGarbage, live_parts: set[str], *, grace_s: float, now: float) -> Swept:
        """Delete the chosen blobs and abandoned uploads that were stored more than `grace_s` before `now`.

        `live_parts` has the names of the uploads that may continue. The grace period is at least 2 hours, because
        blobs are renewed at most once per hour.

        Buckets have no locks. A collection first writes a mark that it will delete a blob, then checks the blob's age,
        then deletes it. To use an existing blob, `keep` stores it again, then looks for such a mark, then checks that
        the blob exists. Without a mark, the collection either writes it later, and finds the blob young; or it has
        ended, and if it had deleted the blob after it was stored, the blob would be missing. With a mark, `keep` waits.
        """
        grace_s = max(grace_s, 2 * YOUNG_S)
        cutoff = now - grace_s
        blobs = list(self._list_blobs())
        garbage = choose_garbage({sha256 for sha256, _, _ in blobs})

        deleted_blobs = 0
        freed_bytes = 0
        for sha256, size, made_at in blobs:
            is_old_garbage = sha256 in garbage and made_at < cutoff
            if is_old_garbage and self._delete_unless_renewed(sha256, cutoff):
                deleted_blobs += 1
                freed_bytes += size

        abandoned = self._abandoned_uploads(live_parts, cutoff)
        for part in abandoned:
            self.discard(part)

        # Collections that died have left their marks.
        self._remove([mark.key for mark in self._list("sweeping") if mark.made_at < cutoff])
        self._cache.sweep(self.stored(), grace_s=grace_s)
        return Swept(blobs=deleted_blobs, bytes=freed_bytes, parts=len(abandoned))

    def _abandoned_uploads(self, live_parts: set[str], cutoff: float) -> list[str]:
        """Return the names of the uploads that are not live and got their last piece before `cutoff`."""
        last_write: dict[str, float] = {}
        for piece in self._list("parts"):
            part = PurePosixPath(piece.key).parts[1]  # parts/<upload>/<offset>
            last_write[part] = max(piece.made_at, last_write.get(part, 0.0))
        return [part for part, written_at in last_write.items() if part not in live_parts and written_at < cutoff]

    def _delete_unless_renewed(self, sha256: str, cutoff: float) -> bool:
        """Delete a blob if it is still older than `cutoff`, and return whether it was deleted.

        Meanwhile, a mark in the bucket makes other processes that store the same blob wait. Marks expire, so if the
        check takes longer than `DELETE_WITHIN_S`, the blob is left to the next collection.
        """
        self.failpoint("before sweep")
        mark = f"sweeping/{sha256}/{uuid.uuid4().hex}"
        began = time.monotonic()
        with _translated_errors():
            obstore.put(self._store, mark, b"")

        try:
            made_at = self._made_at(sha256)
            self.failpoint("before delete")
            if made_at is None or made_at >= cutoff or time.monotonic() - began > DELETE_WITHIN_S:
                return False
            self.delete(sha256)
            return True
        finally:
            self._remove([mark])

    def _store_blob(self, path: Path, sha256: str) -> None:
        """Store or renew a blob, and return when no garbage collection that began earlier can delete it.

        While a collection has marked the blob for deletion, or if it has just deleted it, the blob is stored again
        after a second. After 30 tries, Unavailable is raised.
        """
        size = path.stat().st_size
        chunk_bytes = max(CHUNK_BYTES, size // MAX_CHUNKS)
        for _ in range(30):
            self.failpoint("before put")
            with _translated_errors():
                obstore.put(
                    self._store, _blob_key(sha256), path, chunk_size=chunk_bytes, max_concurrency=CHUNKS_IN_FLIGHT
                )
            self.failpoint("after put")

            marks = self._list(f"sweeping/{sha256}")
            valid_marks = [mark for mark in marks if mark.made_at > time.time() - MARK_VALID_S]
            if not valid_marks and self.has(sha256):
                return
            self.wait(1)
        raise Unavailable("this file is being deleted; try again in a minute")

    def _fetch(self, sha256: str) -> Path:
        """Download a blob into the cache, check its hash, and return its path there."""
        try:
            with _translated_errors():
                size = obstore.head(self._store, _blob_key(sha256))["size"]
            with self._cache.new(size) as path:
                actual = self._download([_blob_key(sha256)], path)
                if actual != sha256:
                    raise Unavailable(f"the object store's bytes for {sha256[:12]}… hash to {actual[:12]}…; try again")
                return self._cache.put(path, sha256)
        except FileNotFoundError:
            raise NotFound(f"no blob {sha256[:12]}…") from None

    def _join_pieces(self, part: str, pieces: list[_Piece], to: Path) -> str:
        """Combine an upload's pieces in one file and return its SHA-256; raises FileNotFoundError if one is missing."""
        if not pieces:
            raise FileNotFoundError(part)
        return self._download([_piece_key(part, piece.offset) for piece in pieces], to)

    def _download(self, keys: list[str], to: Path) -> str:
        """Write the objects one after the other to a file, and return its SHA-256."""
        digest = hashlib.sha256()
        with to.open("wb") as file:
            for key in keys:
                with _translated_errors():
                    chunks = obstore.get(self._store, key).stream(min_chunk_size=READ_BYTES)
                    for chunk in chunks:
                        digest.update(chunk)
                        file.write(chunk)
        return digest.hexdigest()

    def _contiguous_pieces(self, part: str) -> list[_Piece]:
        """Return the pieces of an upload that follow each other without a gap from its start, in order."""
        contiguous: list[_Piece] = []
        end = 0
        for piece in self._all_pieces(part):
            if piece.offset == end:
                contiguous.append(piece)
                end += piece.size
        return contiguous

    def _all_pieces(self, part: str) -> list[_Piece]:
        objects = self._list(f"parts/{checked_part(part)}")
        return sorted(_Piece(offset=int(PurePosixPath(key).name), size=size) for key, size, _ in objects)

    def _list_blobs(self) -> Generator[tuple[str, int, float]]:
        """Yield the SHA-256, size and creation time of each blob."""
        for key, size, made_at in self._list("sha256"):
            sha256 = PurePosixPath(key).name
            if DIGEST.fullmatch(sha256):
                yield sha256, size, made_at

    def _list(self, folder: str) -> Generator[_Object]:
        with _translated_errors():
            for page in obstore.list(self._store, prefix=folder):
                for entry in page:
                    yield _Object(entry["path"], entry["size"], entry["last_modified"].timestamp())

    def _made_at(self, sha256: str) -> float | None:
        """Return when a blob was last stored; None if it does not exist."""
        try:
            with _translated_errors():
                return obstore.head(self._store, _blob_key(sha256))["last_modified"].timestamp()
        except FileNotFoundError:
            return None

    def _read_note(self, name: str) -> str:
        try:
            with _translated_errors():
                content = obstore.get(self._store, name).bytes()
        except FileNotFoundError:
            return ""
        return bytes(content).decode(errors="replace").strip()

    def _remove(self, keys: list[str]) -> None:
        if keys:
            with _translated_errors():
                obstore.delete(self._store, keys)


def _blob_key(sha256: str) -> str:
    return f"sha256/{checked_digest(sha256)[:2]}/{sha256}"


def _mark_key(mark: Mark, sha256: str) -> str:
    return f"{mark}/{checked_digest(sha256)}"


def _piece_key(part: str, offset: int) -> str:
    return f"parts/{checked_part(part)}/{offset:020d}"


@contextmanager
def _translated_errors() -> Generator[None]:
    """Convert the library's errors, raised after its own retries, to Murmur's. Callers handle AlreadyExistsError."""
    try:
        yield
    except AlreadyExistsError:
        raise
    except (PermissionDeniedError, UnauthenticatedError) as error:
        raise StorageDenied(Why.STORAGE_DENIED(what=Why.BUCKET_RIGHTS(), why=_first_line(error))) from None
    except BaseError as error:
        raise Unavailable(f"unexpected response from the object store: {_first_line(error)}") from None


def _first_line(error: Exception) -> str:
    return str(error).partition("\n")[0]
