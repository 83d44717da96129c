"""Assigns cases to the training, validation and test data, so that new cases don't move the others."""

import hashlib
import re
from collections.abc import Iterable, Sequence
from typing import Literal

from .problems import Unusable

Split = Literal["train", "validation", "test"]
SPLITS = ("train", "validation", "test")
SPELLINGS = {
    **dict.fromkeys(("train", "training"), "train"),
    **dict.fromkeys(("validation", "validate", "valid", "val", "dev"), "validation"),
    **dict.fromkeys(("test", "testing"), "test"),
}


def named_split(name: str) -> str:
    """Return the split that a cell or a folder names. Raises Unusable if it names none."""
    if name.casefold() not in SPELLINGS:
        remedy = 'name it in the option split_map, as in {holdout = "test"}, or list the column split in ignore'
        raise Unusable("a split is not train, test or validation", remedy)
    return SPELLINGS[name.casefold()]


def split_in(names: Iterable[str]) -> str:
    """Return the split that words in these names stand for, as in `seg_train` or `TestSet`; "" unless there is one."""
    words = [word for name in names for word in words_in(name)]
    splits = {SPELLINGS[word] for word in words if word in SPELLINGS}
    return splits.pop() if len(splits) == 1 else ""


def words_in(name: str) -> list[str]:
    return [word.casefold() for word in re.findall(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])", name)]


def closest_split(folders: Sequence[str]) -> str:
    """Return the split that the last of a path's folders with such a word names, or ""."""
    splits = (split_in([name]) for name in reversed(folders))
    return next(filter(None, splits), "")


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
