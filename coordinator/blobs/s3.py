"""Blobs as objects in a bucket, shared by coordinators on several machines.

<prefix>/sha256/ab/<hash>           a blob; an object exists completely or not at all
<prefix>/parts/<upload>/<offset>    a piece of a current upload; the offset has 20 digits
<prefix>/sweeping/<hash>/<sweep>    mark of a garbage collection that is about to delete the blob

After a crash, incomplete multipart uploads remain hidden in the bucket: add a lifecycle rule that aborts them after
some days.
"""

from __future__ import annotations

import hashlib
import math
import os
import threading
import time
import uuid
from collections.abc import Callable, Generator
from contextlib import AbstractContextManager, contextmanager
from datetime import timedelta
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, Any

import obstore
from obstore.exceptions import AlreadyExistsError, BaseError, PermissionDeniedError, UnauthenticatedError
from obstore.store import S3Store

from murmur.protocol.encoding import DIGEST
from murmur.protocol.errors import BadUpdate, NotFound, OperatorError, TooLarge, Unavailable, WrongOffset
from murmur.protocol.joining import without_credentials
from murmur.protocol.system import environment

from .cache import LIMIT_BYTES, Cache
from .contract import READ_BYTES, Swept, checked_digest, checked_part, hash_file, other_bytes
from .disk import Disk

if TYPE_CHECKING:
    from obstore.store import ClientConfig, RetryConfig

CHUNK_BYTES, CHUNKS = 8 << 20, 9_000  # S3's limit is 10,000 chunks per object
IN_FLIGHT = 4  # chunks in memory at a time
YOUNG_S = 3600.0  # a younger blob is not stored again to renew it
SWEEP_S = 900.0  # S3 refuses requests that were signed earlier, so an older collection can't delete anything any more
DELETE_WITHIN_S = 60.0  # if checking a blob took longer, the next collection decides
RETRIES: RetryConfig = {"max_retries": 5, "retry_timeout": timedelta(seconds=30)}
# Some stores assemble a large upload before they answer the last request, which takes minutes.
CLIENT: ClientConfig = {"timeout": "1h", "read_timeout": "5m", "connect_timeout": "5s"}


class S3Blobs:
    """Blobs in `s3://bucket/prefix`; credentials, region and endpoint come from the AWS_… environment variables."""

    def __init__(self, url: str, cache: Path, cache_bytes: int = LIMIT_BYTES, disk: Disk | None = None) -> None:
        self.failpoint: Callable[[str], None] = lambda name: None
        self.wait: Callable[[float], None] = time.sleep
        self._url = url
        self._folder = cache
        self._cache_bytes = cache_bytes
        self._disk = disk or Disk()
        self._cache = Cache(cache, limit_bytes=cache_bytes, disk=self._disk)
        # by first digit, because all clients of a round need the same model
        self._fetching = [threading.Lock() for _ in range(16)]
        try:
            # the library reads the other variables itself
            plain = os.environ.get("AWS_ALLOW_HTTP", "").lower() in ("1", "true")
            names = ("access_key_id", "secret_access_key", "session_token")  # these can also be files
            keys: Any = {name: key for name in names if (key := environment.variable(f"AWS_{name.upper()}"))}
            options: Any = {**CLIENT, "allow_http": plain}
            self._store = S3Store.from_url(url, config=keys, retry_config=RETRIES, client_options=options)
        except (BaseError, ValueError) as error:
            raise OperatorError(
                f"{without_credentials(url)} with the current AWS_… environment variables: {_first_line(error)}"
            ) from None

    @property
    def location(self) -> str:
        return self._url

    def __reduce__(self) -> tuple[Any, ...]:
        return S3Blobs, (self._url, self._folder.absolute(), self._cache_bytes)

    def has(self, sha256: str) -> bool:
        return self._made_at(sha256) is not None

    def path(self, sha256: str) -> Path:
        if found := self._cache.find(checked_digest(sha256)):
            return found
        with self._fetching[int(sha256[0], 16)]:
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
        return sum(size for _, size in self._pieces(part))

    def append(self, part: str, offset: int, data: bytes, *, limit_bytes: int) -> int:
        size = self.part_size(part)
        if offset != size:
            raise WrongOffset(f"the upload continues at byte {size}, not {offset}", offset=size)
        if size + len(data) > limit_bytes:
            raise TooLarge(f"the upload exceeds its announced size of {limit_bytes} bytes")
        self.failpoint("before append")
        if data:
            try:
                with _asking():
                    obstore.put(self._store, _piece(part, offset), data, mode="create", use_multipart=False)
            except AlreadyExistsError:  # another process was faster
                size = self.part_size(part)
                raise WrongOffset(f"the upload continues at byte {size}, not {offset}", offset=size) from None
        self.failpoint("after append")
        return size + len(data)

    def part_sha256(self, part: str) -> str:
        pieces = self._pieces(part)
        with self._cache.new(sum(size for _, size in pieces)) as path:
            try:
                return self._gather(part, pieces, path)
            except FileNotFoundError:
                return ""

    def finish(self, part: str, sha256: str) -> Path:
        if self.has(sha256):
            path = self.keep(sha256)
            self.discard(part)
            return path
        pieces = self._pieces(part)
        with self._cache.new(sum(size for _, size in pieces)) as path:
            try:
                got = self._gather(part, pieces, path)
            except FileNotFoundError:
                if self.has(sha256):  # another process has finished it and deletes the pieces
                    return self.keep(sha256)
                raise BadUpdate("nothing has been uploaded") from None
            if got != sha256:
                self.discard(part)
                raise other_bytes(got, sha256)
            self._store_blob(path, sha256)
            kept = self._cache.put(path, sha256)
        self.discard(part)
        return kept

    def discard(self, part: str) -> None:
        self._remove([_piece(part, offset) for offset, _ in self._listed(part)])

    def new(self) -> AbstractContextManager[Path]:
        return self._cache.new()

    def adopt(self, path: Path) -> str:
        sha256 = hash_file(path)
        made_at = self._made_at(sha256)
        if made_at is None or made_at < time.time() - YOUNG_S:
            self._store_blob(path, sha256)
        self._cache.put(path, sha256)
        return sha256

    def delete(self, sha256: str) -> None:
        self._remove([_key(sha256)])
        self._cache.drop(sha256)

    def stored(self) -> set[str]:
        return {sha256 for sha256, _, _ in self._blobs()}

    def room(self) -> float:
        return math.inf

    def require(self, size: int) -> None:
        """A bucket's capacity is unknown; if it is full, writing fails."""

    def sweep(
        self, named: Callable[[], set[str]] | set[str], live_parts: set[str], *, grace_s: float, now: float
    ) -> Swept:
        """As in `Blobs`. The grace period is at least 2 hours, because blobs are renewed at most once per hour.

        Buckets have no locks. A collection first writes a mark that it will delete a blob, then checks the blob's age,
        then deletes it. To use an existing blob, `keep` stores it again, then looks for such a mark, then checks that
        the blob exists. Without a mark, the collection either writes it later, and finds the blob young; or it has
        ended, and if it had deleted the blob after it was stored, the blob would be missing. With a mark, `keep` waits.
        """
        grace_s = max(grace_s, 2 * YOUNG_S)
        listed = list(self._blobs())
        needed = named() if callable(named) else named
        blobs = freed = 0
        for sha256, size, made_at in listed:
            if sha256 not in needed and made_at < now - grace_s and self._sweep(sha256, now - grace_s):
                blobs = blobs + 1
                freed = freed + size
        touched: dict[str, float] = {}
        for key, _, made_at in self._list("parts"):
            name = PurePosixPath(key).parts[1]
            touched[name] = max(made_at, touched.get(name, 0.0))
        dead = [name for name, at in touched.items() if name not in live_parts and at < now - grace_s]
        for name in dead:
            self.discard(name)
        self._remove([key for key, _, at in self._list("sweeping") if at < now - grace_s])  # of dead collections
        self._cache.sweep(self.stored(), grace_s=grace_s)
        return Swept(blobs=blobs, bytes=freed, parts=len(dead))

    def _sweep(self, sha256: str, than: float) -> bool:
        self.failpoint("before sweep")
        word = f"sweeping/{sha256}/{uuid.uuid4().hex}"
        began = time.monotonic()
        with _asking():
            obstore.put(self._store, word, b"")
        try:
            made_at = self._made_at(sha256)
            self.failpoint("before delete")
            if made_at is None or made_at >= than or time.monotonic() - began > DELETE_WITHIN_S:
                return False
            self.delete(sha256)
            return True
        finally:
            self._remove([word])

    def _store_blob(self, path: Path, sha256: str) -> None:
        """Store a blob, or renew it; returns when no earlier collection can delete it."""
        size = path.stat().st_size
        for _ in range(30):
            self.failpoint("before put")
            with _asking():
                chunk = max(CHUNK_BYTES, size // CHUNKS)
                obstore.put(self._store, _key(sha256), path, chunk_size=chunk, max_concurrency=IN_FLIGHT)
            self.failpoint("after put")
            said = [at for _, _, at in self._list(f"sweeping/{sha256}") if at > time.time() - SWEEP_S]
            if not said and self.has(sha256):
                return
            self.wait(1)
        raise Unavailable("this file is being deleted; try again in a minute")

    def _fetch(self, sha256: str) -> Path:
        try:
            with _asking():
                size = obstore.head(self._store, _key(sha256))["size"]
            with self._cache.new(size) as path:
                if (got := self._download([_key(sha256)], path)) != sha256:
                    raise Unavailable(f"the object store's bytes for {sha256[:12]}… hash to {got[:12]}…; try again")
                return self._cache.put(path, sha256)
        except FileNotFoundError:
            raise NotFound(f"no blob {sha256[:12]}…") from None

    def _gather(self, part: str, pieces: list[tuple[int, int]], to: Path) -> str:
        """Combine an upload's pieces in one file and return its SHA-256; raises FileNotFoundError if one is missing."""
        if not pieces:
            raise FileNotFoundError(part)
        return self._download([_piece(part, offset) for offset, _ in pieces], to)

    def _download(self, keys: list[str], to: Path) -> str:
        digest = hashlib.sha256()
        with to.open("wb") as file:
            for key in keys:
                with _asking():
                    chunks = obstore.get(self._store, key).stream(min_chunk_size=READ_BYTES)
                    for chunk in chunks:
                        digest.update(chunk)
                        file.write(chunk)
        return digest.hexdigest()

    def _pieces(self, part: str) -> list[tuple[int, int]]:
        """(offset, size) of consecutive pieces from the start, in order."""
        found: list[tuple[int, int]] = []
        end = 0
        for offset, size in self._listed(part):
            if offset == end:
                found.append((offset, size))
                end += size
        return found

    def _listed(self, part: str) -> list[tuple[int, int]]:
        return sorted(
            (int(PurePosixPath(key).name), size) for key, size, _ in self._list(f"parts/{checked_part(part)}")
        )

    def _blobs(self) -> Generator[tuple[str, int, float]]:
        for key, size, made_at in self._list("sha256"):
            if DIGEST.fullmatch(sha256 := PurePosixPath(key).name):
                yield sha256, size, made_at

    def _list(self, folder: str) -> Generator[tuple[str, int, float]]:
        """(key, size, creation time) of each object in a folder."""
        with _asking():
            for page in obstore.list(self._store, prefix=folder):
                for found in page:
                    yield found["path"], found["size"], found["last_modified"].timestamp()

    def _made_at(self, sha256: str) -> float | None:
        try:
            with _asking():
                return obstore.head(self._store, _key(sha256))["last_modified"].timestamp()
        except FileNotFoundError:
            return None

    def _remove(self, keys: list[str]) -> None:
        if keys:
            with _asking():
                obstore.delete(self._store, keys)


def _key(sha256: str) -> str:
    return f"sha256/{checked_digest(sha256)[:2]}/{sha256}"


def _piece(part: str, offset: int) -> str:
    return f"parts/{checked_part(part)}/{offset:020d}"


@contextmanager
def _asking() -> Generator[None]:
    """Convert the library's errors for requests that failed permanently."""
    try:
        yield
    except AlreadyExistsError:
        raise
    except (PermissionDeniedError, UnauthenticatedError) as error:
        raise OperatorError(
            f"the object store denies access: check the AWS_… environment variables: {_first_line(error)}"
        ) from None
    except BaseError as error:
        raise Unavailable(f"unexpected response from the object store: {_first_line(error)}") from None


def _first_line(error: Exception) -> str:
    return str(error).partition("\n")[0]
