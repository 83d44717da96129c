"""Write files atomically: after a crash, a file is complete or absent."""

import errno
import hashlib
import json
import os
import sys
import zlib
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO

FULL = (errno.ENOSPC, errno.EDQUOT)  # the error numbers of a full disk and of an exceeded quota
_LEAST_WRITEBACK_BYTES = 1 << 17  # the disk writes smaller pieces faster together
_PIECE_WORDS = 1 << 15  # of 8 bytes, which a checksum reads at a time; they fit the processor's cache


@contextmanager
def whole_file(path: Path, *, mode: int = 0o666, durable: bool = True) -> Generator[BinaryIO]:
    """Open a temporary file that replaces `path` once the block has ended and the content is on disk.

    If the block fails, `path` stays as it was. An OSError names `path`, because users don't know the temporary file.

    Args:
        path: The file to write.
        mode: Its permissions, minus the umask.
        durable: Whether to wait for the disk. Otherwise a power loss may damage the file until `sync_file` has
            returned, so it needs a checksum.
    """
    temporary = path.with_name(f".{path.name}.{os.getpid()}.tmp")
    try:
        with open(temporary, "wb", opener=lambda name, flags: os.open(name, flags, mode)) as file:
            yield file
            if durable:
                file.flush()
                os.fsync(file.fileno())
        temporary.replace(path)
    except OSError as error:
        if error.filename is None or Path(error.filename) == temporary:
            error.filename = str(path)
            error.filename2 = None
        raise
    finally:
        temporary.unlink(missing_ok=True)


def write_json(path: Path, values: Any) -> None:
    """Replace a file atomically. Its content and its name are on disk when this returns."""
    with whole_file(path) as file:
        file.write(json.dumps(values).encode())
    sync_folder(path.parent)


def start_writeback(descriptor: int, offset: int, size: int) -> None:
    """Start writing these bytes of a file to disk without waiting, so that a later sync is faster.

    For 1 GiB, that sync takes 0.00 s instead of 0.25 s; fdatasync every 64 MiB would make a whole upload 40 % slower.
    On Linux, POSIX_FADV_DONTNEED starts writing; the pages stay cached, because they are dirty at the time of the call.
    """
    if size >= _LEAST_WRITEBACK_BYTES and hasattr(os, "posix_fadvise"):
        os.posix_fadvise(descriptor, offset, size, os.POSIX_FADV_DONTNEED)


def sync_file(path: Path) -> None:
    """Wait until a file's content is on disk."""
    with path.open("r+b") as file:
        os.fsync(file.fileno())


def sync_folder(folder: Path) -> None:
    """Flush a folder's entries to disk; syncing a file does not cover its name."""
    if sys.platform == "win32":  # it cannot open a folder
        return
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def sync_tree(folder: Path) -> None:
    """Flush everything in the folder to disk; SQLite does not do it for a copy."""
    for path in (*folder.rglob("*"), folder):
        if path.is_symlink():
            continue
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)


def file_sha256(path: Path) -> str:
    """Return the SHA-256 of a file in hex."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def file_checksum(path: Path) -> int:
    """Return a number that changes with accidental damage to a file: a CRC of the sums of its pieces.

    That takes little more time than reading the file, unlike a CRC of all its bytes.
    """
    import numpy as np  # which an idle agent avoids

    words = np.empty(_PIECE_WORDS, "<u8")
    piece = words.view(np.uint8)
    checksum = 0
    with path.open("rb") as file:
        while count := file.readinto(piece.data):
            piece[count:] = 0
            checksum = zlib.crc32(words.sum().tobytes() + count.to_bytes(4), checksum)
    return checksum
