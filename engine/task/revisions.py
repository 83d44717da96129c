"""The identity of the built-in tasks: a name and a revision.

Raise a revision if the same weights, data and options give other outputs, whichever file the change is in. Sites then
report other code, and earlier models are only evaluated with `--any-code`. Other edits need nothing.
tests/tasks/test_revisions.py compares the outputs.
"""

from murmur.protocol.encoding import sha256_hex

REVISIONS = {"chat": 1, "images": 1, "texts": 1, "volumes": 1}

# Earlier releases identify a built-in task by the hash of its files. Revision 1 keeps that value, so their models and
# recipes still match. Delete an entry when you raise its revision.
_FILE_HASHES = {
    "chat": "1939289169d27eb22fefa003a59bfd0ab51e4ffa919c6c28d8f287f4338cb5c1",
    "images": "639a3da2aaff9b247b44921f4b771e3c4f2239aa12bab3848b0118b3392540d6",
    "texts": "0d08f267a11d5afaa3db897fe384ad75c3fd5c59bcbf14d19fbb18fa82ef186d",
    "volumes": "fde8238790af1ded670461a62db516eebeb59a88e08edffc7d4a211a810d32f8",
}


def identity(name: str) -> str:
    """Return the 64 hex digits that stand for a built-in task's revision, where a user's task has its SHA-256."""
    if REVISIONS[name] == 1 and name in _FILE_HASHES:
        return _FILE_HASHES[name]
    return sha256_hex(f"murmur task {name}, revision {REVISIONS[name]}".encode())
