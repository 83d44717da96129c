"""What a site keeps for a study, in a folder that only its account can read.

secret              the key of fingerprints and of the choice of padded people
rows.npz            the study's columns, as they were frozen
sets/<label>        the members of each row set that the site has answered for
questions/<label>   the first question that used this set
by_site/            the rows of each sum in a result by site, as <label>-<column>-<fingerprint>
named/              instead, from Murmur 0.4.0: the members of these results
near.log            the exact answers that were too near an earlier one
"""

import hashlib
import logging
import secrets
from collections import Counter, defaultdict
from collections.abc import Collection
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

import numpy as np

from murmur.protocol.encoding import sha256_hex
from murmur.protocol.studies import NEAR_LOG
from murmur.protocol.system.files import whole_file
from murmur.studies.design import Array

log = logging.getLogger(__name__)

# A site's table: its columns by a digest of their definition, and the three entries below.
Snapshot = dict[str, Array]
PEOPLE = "people"  # the number of each row's person
ROW_IDS = "row_ids"  # a hash that recognizes each row in a later table
RELEASE = "release"  # the study's release for which the table was frozen


class NamedSum(NamedTuple):
    """A site's part of one column in a result by site.

    Attributes:
        column: The column's name.
        label: The label of the row set, which stands for the rows of all sites.
        entries: (rows, 2) for each row, an id of the row with its value, and an id of its person.
    """

    column: str
    label: int
    entries: Array


class Memory:
    """A site's stored state for one study. Every change is on disk before the call returns."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        (folder / "sets").mkdir(exist_ok=True)
        (folder / "questions").mkdir(exist_ok=True)
        (folder / "by_site").mkdir(exist_ok=True)
        if not (folder / "secret").exists():
            self._write("secret", secrets.token_bytes(32))
        self._secret = (folder / "secret").read_bytes()

    def frozen_table(self) -> Snapshot:
        """Return the frozen table, which is empty before the first analysis."""
        path = self._folder / "rows.npz"
        if not path.exists():
            return {}
        with np.load(path, allow_pickle=False) as file:
            return dict(file)

    def freeze(self, rows: Snapshot, release: int) -> Snapshot:
        """Store the table from which the site answers in this release, and return it with the release."""
        rows = rows | {RELEASE: np.array(release)}
        with whole_file(self._folder / "rows.npz", mode=0o600) as file:
            np.savez(file, allow_pickle=False, **rows)
        return rows

    def labels(self) -> list[int]:
        """Return the labels of all remembered row sets, sorted."""
        return sorted(int(path.name) for path in self._folder.glob("sets/[0-9]*"))

    def remembered_sets(self, labels: Collection[int] | None = None) -> dict[int, Array]:
        """Return the members of all remembered row sets, or of those with these labels, in the order of labels."""
        selected = [label for label in self.labels() if labels is None or label in labels]
        return {label: np.fromfile(self._folder / f"sets/{label}", np.uint64) for label in selected}

    def questions(self) -> dict[int, str]:
        """Return the first question that used each row set, by label. Earlier releases did not keep it."""
        return {int(path.name): path.read_text("utf-8") for path in self._folder.glob("questions/[0-9]*")}

    def remember(self, label: int, members: Array, question: str = "") -> None:
        """Store the members of a row set and the question that uses it, unless the label already has them."""
        if not (self._folder / f"sets/{label}").exists():
            self._write(f"sets/{label}", members.tobytes())
        if question and not (self._folder / f"questions/{label}").exists():
            self._write(f"questions/{label}", question.encode())

    def remember_named(self, named: NamedSum) -> None:
        """Store a sum of a result by site."""
        self._write(self._file_name(named), named.entries.tobytes())

    def has_named(self, named: NamedSum) -> bool:
        """Return whether this very sum is stored."""
        return (self._folder / self._file_name(named)).exists()

    def other_named_sums(self, named: NamedSum) -> list[Array]:
        """Return the entries of all other stored sums of the same column."""
        paths = {*self._folder.glob(f"by_site/[0-9]*-{_column_id(named.column)}-*")}
        paths.discard(self._folder / self._file_name(named))
        return [np.fromfile(path, np.uint64).reshape(-1, 2) for path in sorted(paths)]

    def named_labels(self) -> set[int]:
        """Return the labels of the row sets that a result by site has used."""
        labels = {int(path.name.partition("-")[0]) for path in self._folder.glob("by_site/[0-9]*")}
        if older_sets := {members.tobytes() for members in self.older_named_sets()}:
            labels |= {label for label, members in self.remembered_sets().items() if members.tobytes() in older_sets}
        return labels

    def older_named_sets(self) -> list[Array]:
        """Return the members of each result for which Murmur 0.4.0 has named this site."""
        return [np.fromfile(path, np.uint64) for path in self._folder.glob("named/[0-9]*")]

    def fingerprint(self, members: Array) -> int:
        """Return 40 bits that are the same for the same members, and say nothing else without the secret."""
        digest = hashlib.blake2b(members.tobytes(), key=self._secret, digest_size=5).digest()
        return int.from_bytes(digest)

    def draw(self, people: int, salt: int) -> Array:
        """Return a secret random number from 0 to 1 for each person, the same for the same salt."""
        return np.random.default_rng([int.from_bytes(self._secret), salt]).random(people)

    def log_near(self, question: str, other_question: str) -> None:
        """Record that the exact answer to a question differs by too few people from that to another, if it is known."""
        facts = {"question": question, "near": other_question}
        log.warning("an exact answer differs from an earlier one by few people", extra=facts)

        entry = f"{question}; too near: {other_question}" if other_question else question
        with (self._folder / NEAR_LOG).open("a", encoding="utf-8") as file:
            now = datetime.now(UTC).isoformat(timespec="seconds")
            single_line = " ".join(entry.split())
            file.write(f"{now} {single_line}\n")

    def _file_name(self, named: NamedSum) -> str:
        return f"by_site/{named.label}-{_column_id(named.column)}-{self.fingerprint(named.entries)}"

    def _write(self, name: str, data: bytes) -> None:
        with whole_file(self._folder / name, mode=0o600) as file:
            file.write(data)


def members(table: Snapshot, rows: Array) -> Array:
    """Return a number for each person in a mask of rows, sorted.

    The number is the sum of the ids of the person's rows in the mask. So it depends on who the person is, and on which
    of their rows are included.
    """
    id_sums = np.zeros(len(rows), np.uint64)
    np.add.at(id_sums, table[PEOPLE][rows], table[ROW_IDS][rows])
    return np.unique(id_sums[id_sums > 0])


def changed_people(before: Snapshot, after: Snapshot) -> int:
    """Return a lower bound on the people who were added, removed or edited. The order of rows doesn't count."""
    columns = sorted((before.keys() & after.keys()) - {PEOPLE, ROW_IDS, RELEASE})
    if not columns:
        return 0
    old = _count_records(before, columns)
    new = _count_records(after, columns)
    return max((old - new).total(), (new - old).total())


def _column_id(name: str) -> str:
    return sha256_hex(name.encode())[:16]


def _count_records(table: Snapshot, columns: list[str]) -> Counter[bytes]:
    """Count the people with each record. A person's record is the sorted bytes of their rows in these columns."""
    people = table[PEOPLE].tolist()
    rows = np.stack([table[name] for name in columns], 1)

    rows_by_person = defaultdict[int, list[bytes]](list)
    for person, row in zip(people, rows, strict=True):
        rows_by_person[person].append(row.tobytes())
    return Counter(b"".join(sorted(person_rows)) for person_rows in rows_by_person.values())
