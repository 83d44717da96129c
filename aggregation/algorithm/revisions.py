"""The identity of the algorithms and analyses that are included in Murmur: a name and a revision.

Raise a revision if the same data and options give another result, or if what sites send or the server stores changes,
whichever file the change is in. Sites with another revision then stay out of a run, and unfinished runs of the old one
can't continue. Analyses of studies start again instead. Any other edit needs nothing.
tests/algorithms/test_revisions.py compares the results.
"""

from __future__ import annotations

from murmur.protocol.encoding import sha256_hex

REVISIONS = {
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
    "power_of_choice": 1,
    "scaffold": 1,
    "server_validation": 1,
    "study.curves": 3,
    "study.network": 3,
    "study.regression": 3,
    "study.statistics": 2,
    "study.survival": 1,
    "study.table": 1,
    "study.trees": 3,
}

# Earlier releases identify an algorithm by its file's SHA-256. Revision 1 keeps that value, so their stored runs,
# agents and coordinators recognize it. Delete an entry when you raise its revision.
_FILE_HASHES = {
    "decaying_rate": "1bb911c5d0c5c8560fdb5ed30fd9a8daa5d0d342776c743aed50be8f7e0be06b",
    "ditto": "a3194db811d97d98cf442d034c7f99ad5a174c34b36a9776009324df84c79468",
    "fedadagrad": "ae01e57475da58ee2479e0b529f747b790bd8af9fd0a1e5898ebcccdda60dc06",
    "fedadam": "a15b91dd9b652c7231a557f584959c1dd2f45084a79c97157c0cb60b2a249b9b",
    "fedavgm": "07d60f6a3358936e6807f957f63eb4b27330a24db4c8198f0ae0267f9e9e8a1d",
    "feddyn": "2050d5ea57ac579ae4918f1e1a37d2463ba992bd1e85a13f6a7079aa1b7c7f0d",
    "fedprox": "2ae8b7bc064c53bde7b4f0319b2af9728fef1e28ac74b09291e298729394ae0c",
    "fedrep": "50c60032c5fa63c0e69f8250eb38275ecf57472a6746a1641730f521fd1ba8a0",
    "fedxgb": "9355d3c63c52b0ce2a12e8e30c1f7b880647be656b654c480b736745f2e8a68f",
    "power_of_choice": "29aecc85a2b800933e302605bf98e8da138f1ac7460505b96730ca8d9e366823",
    "scaffold": "5f34432d3ccefeb481e35db95729fe90c391b0c2d1d54df5b320573f54b7538a",
    "server_validation": "8bca8b6127a0fb2be37aa3e163327d8a6f8ff495d13888f2968031b76ec9be9b",
}


def identity(name: str) -> str:
    """The 64 hex digits that stand for an included algorithm's revision wherever a user's file has its SHA-256."""
    if REVISIONS[name] == 1 and name in _FILE_HASHES:
        return _FILE_HASHES[name]
    return sha256_hex(f"murmur algorithm {name}, revision {REVISIONS[name]}".encode())
