"""Assigns cases to the training, validation and test data, so that new cases don't move the others."""

from __future__ import annotations

import hashlib

from .problems import Unusable

SPLITS = ("train", "validation", "test")
SPELLINGS = {
    **dict.fromkeys(("train", "training"), "train"),
    **dict.fromkeys(("validation", "validate", "valid", "val", "dev"), "validation"),
    **dict.fromkeys(("test", "testing"), "test"),
}


def named_split(name: str) -> str:
    """Return the split that a cell or a folder names. Raises Unusable if it names none."""
    if name.casefold() not in SPELLINGS:
        remedy = "correct the column split, or list it in the option ignore"
        raise Unusable("a split is not train, test or validation", remedy)
    return SPELLINGS[name.casefold()]


def position_of(key: str, *, has_files: bool) -> float:
    """Hash a person, or a case without one, to [0, 1). The lowest positions are test data, the highest validation data.

    Files and texts have different rules. Neither may change, or earlier models would be tested on their training data.
    """
    sha256 = hashlib.sha256(key.encode(errors="surrogateescape")).digest()
    position = int.from_bytes(sha256[:8]) / 2**64
    if not has_files:
        return position
    fifth = int.from_bytes(sha256) % 5
    return (fifth + position) / 5
