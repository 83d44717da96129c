"""What a site keeps for a study, in a folder that only its account can read.

secret          the key of fingerprints and of the choice of padded people
rows.npz        the study's columns, as they were frozen
sets/<label>    the members of each row set that the site has answered for
near.log        the exact answers that were too near an earlier one
"""

from __future__ import annotations

import hashlib
import logging
import secrets
from collections import Counter, defaultdict
from collections.abc import Collection
from datetime import UTC, datetime
from pathlib import Path

import numpy as np

from murmur.protocol.studies import NEAR_LOG
from murmur.protocol.system.files import whole_file
from murmur.studies.design import Array

log = logging.getLogger(__name__)

Snapshot = dict[str, Array]  # columns by a digest of their definition, and these:
PEOPLE = "people"
ROW_IDS = "row_ids"
RELEASE = "release"


class Memory:
    """Every change is on disk before the call returns."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        (folder / "sets").mkdir(exist_ok=True)
        if not (folder / "secret").exists():
            self._write("secret", secrets.token_bytes(32))
        self._secret = (folder / "secret").read_bytes()

    def frozen(self) -> Snapshot:
        """Empty before the first analysis."""
        if not (path := self._folder / "rows.npz").exists():
            return {}
        with np.load(path, allow_pickle=False) as file:
            return dict(file)

    def freeze(self, rows: Snapshot, release: int) -> Snapshot:
        rows = rows | {RELEASE: np.array(release)}
        with whole_file(self._folder / "rows.npz", mode=0o600) as file:
            np.savez(file, allow_pickle=False, **rows)
        return rows

    def answered(self, labels: Collection[int] | None = None) -> dict[int, Array]:
        """The members of all row sets, or of those with these labels, in the order of labels."""
        paths = {int(path.name): path for path in self._folder.glob("sets/[0-9]*")}
        return {n: np.fromfile(paths[n], np.uint64) for n in sorted(paths) if labels is None or n in labels}

    def remember(self, label: int, members: Array) -> None:
        if not (self._folder / f"sets/{label}").exists():
            self._write(f"sets/{label}", members.tobytes())

    def fingerprint(self, members: Array) -> int:
        """40 bits that are the same for the same members, and say nothing else without the secret."""
        return int.from_bytes(hashlib.blake2b(members.tobytes(), key=self._secret, digest_size=5).digest())

    def draw(self, people: int, salt: int) -> Array:
        """A secret number from 0 to 1 for each person, the same for the same salt."""
        return np.random.default_rng([int.from_bytes(self._secret), salt]).random(people)

    def log_near(self, question: str) -> None:
        log.warning("an exact answer differs from an earlier one by few people", extra={"question": question})
        with (self._folder / NEAR_LOG).open("a", encoding="utf-8") as file:
            file.write(f"{datetime.now(UTC).isoformat(timespec='seconds')} {' '.join(question.split())}\n")

    def _write(self, name: str, data: bytes) -> None:
        with whole_file(self._folder / name, mode=0o600) as file:
            file.write(data)


def members(table: Snapshot, rows: Array) -> Array:
    """A sorted number for each person in a mask. It depends on who the person is, and on which rows are in the mask."""
    sums = np.zeros(len(rows), np.uint64)
    np.add.at(sums, table[PEOPLE][rows], table[ROW_IDS][rows])
    return np.unique(sums[sums > 0])


def changed_people(before: Snapshot, after: Snapshot) -> int:
    """At least this many people were added, removed or edited. The order of rows doesn't count."""
    names = sorted((before.keys() & after.keys()) - {PEOPLE, ROW_IDS, RELEASE})

    def records(table: Snapshot) -> Counter[bytes]:
        rows = defaultdict[int, list[bytes]](list)
        for person, row in zip(table[PEOPLE].tolist(), np.stack([table[name] for name in names], 1), strict=True):
            rows[person].append(row.tobytes())
        return Counter(b"".join(sorted(own)) for own in rows.values())

    old = records(before)
    new = records(after)
    return max((old - new).total(), (new - old).total())
