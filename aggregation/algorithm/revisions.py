"""The identity of the algorithms and analyses that are included in Murmur: a name and a revision.

Raise a revision if the same data and options give another result, or if what sites send or the server stores changes,
whichever file the change is in. Raise the protocol version with it. Unfinished runs of the old revision can't continue,
so let a migration mark them (`coordinator/store/earlier_rules.py`). Other edits need nothing.
tests/algorithms/test_revisions.py compares the results.

There is one exception, because an unfinished evaluation can't start again: a correction of how the server reports its
unchanged sums keeps the revision. List it in the errata, and record that evaluation's results again.
"""

from murmur.protocol.encoding import sha256_hex

REVISIONS = {
    "alternating_lora": 1,
    "decaying_rate": 1,
    "ditto": 1,
    "fedadagrad": 1,
    "fedadam": 1,
    "fedavg": 2,
    "fedavgm": 1,
    "feddyn": 1,
    "fednova": 2,
    "fedprox": 1,
    "fedrep": 1,
    "fedxgb": 1,
    "model.evaluation": 1,
    "model.scans": 1,
    "model.shared": 1,
    "power_of_choice": 2,
    "scaffold": 2,
    "server_validation": 1,
    "study.curves": 7,
    "study.network": 7,
    "study.regression": 10,
    "study.statistics": 7,
    "study.survival": 6,
    "study.table": 6,
    "study.trees": 7,
}

# Stored runs name these algorithms by `sha256_hex` of their first files. Delete an entry when you raise its revision.
_FILE_HASHES = {
    "decaying_rate": "73b93269e071ab792a377648f2426a2ec4e1e4e70fc4999fa8a398f71d38a732",
    "ditto": "86fb21b82a7be2a9a5b48a6ab3bc4c88c7ad7ca44e4b81de0d0f062e8a2a453a",
    "fedadagrad": "e7f7b740546faac197aea00fb186fa3006efaed89b3602c3a1454a03f3b99eb0",
    "fedadam": "4d2a3c7062aca33a75560e87092360339722837bc85e857921b32ced6a0e9588",
    "fedavgm": "5484529dd18b8d5b3cb2a39c26ed2bbfd72e399ba51f604b6e57027528bce31e",
    "feddyn": "8d76b99d1f15db8c1db89e4fa67670d4734d9310b68381697ec81fd4ac24454c",
    "fedprox": "bffa060b8d4e679a6e3b8710f7660c7bef27b188949b60c84a2a56008caa5b4e",
    "fedrep": "d4c24b3c1ec8171516822a2e6af48870380ed55a738a18e1486ac9b7570419a0",
    "fedxgb": "b31b04886c36ab90b39d21c1ae100ec29cd876d1825100c819aaf5db0d46255c",
    "server_validation": "6c0b2f1ee67b250ac1fc868340afcbc70dc2af2b1253155014f8edacd6854790",
}


def identity(name: str) -> str:
    """Return the 64 hex digits that stand for an included algorithm's revision, where a user's file has its SHA-256."""
    if REVISIONS[name] == 1 and name in _FILE_HASHES:
        return _FILE_HASHES[name]
    return sha256_hex(f"murmur algorithm {name}, revision {REVISIONS[name]}".encode())
