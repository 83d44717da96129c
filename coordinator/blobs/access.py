"""Tests whether blob storage lets the coordinator do everything that a round needs."""

import hashlib
import uuid

from .contract import Blobs

PROBE = b"Murmur tests its access to this storage."


def check_access(blobs: Blobs) -> None:
    """Upload, store and delete a small blob. Raises StorageDenied, or what else these steps raise."""
    part = f"probe-{uuid.uuid4().hex}"
    sha256 = hashlib.sha256(PROBE).hexdigest()
    blobs.append(part, 0, PROBE, limit_bytes=len(PROBE))
    blobs.finish(part, sha256)
    blobs.delete(sha256)
