"""Storage of models and updates, named by their SHA-256. A blob gets its name only when it is complete and durable.

`contract` defines the interface; `folder` stores blobs in a folder, `s3` in a bucket.
"""

from pathlib import Path

from murmur.protocol.errors import OperatorError

from .cache import LIMIT_BYTES
from .contract import Blobs, Mark, Swept
from .folder import FolderBlobs

__all__ = ["Blobs", "FolderBlobs", "Mark", "Swept", "open_blobs"]


def open_blobs(location: str | Path, cache: Path, cache_bytes: int = LIMIT_BYTES, *, create: bool = True) -> Blobs:
    """Open the blobs in a folder or in an S3 bucket.

    Args:
        location: A folder, or `s3://bucket/prefix`. For S3, credentials, region and endpoint come from the usual AWS_…
            environment variables.
        cache: The folder for local copies of a bucket's blobs.
        cache_bytes: The limit for these copies, except that files used in the last minutes are never deleted.
        create: Whether to create a missing folder of blobs. Otherwise it reads as an empty one.

    Raises:
        OperatorError: The location is of another kind, or the library for S3 is missing.
    """
    scheme, separator, _ = str(location).partition("://")
    if not separator:
        return FolderBlobs(Path(location), create=create)
    if scheme != "s3":
        raise OperatorError(f"--blobs must be a folder or s3://bucket/prefix, not {scheme}://…")

    try:
        from .s3 import S3Blobs
    except ModuleNotFoundError as error:
        if error.name != "obstore":
            raise
        raise OperatorError(
            "blobs in S3 need the library obstore, which is not installed: pip install obstore"
        ) from None
    return S3Blobs(str(location), cache, cache_bytes)
