"""Proposes which folder in the paths of scans is the person."""

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from ..reading.splits import split_in
from .scan_pairing import Pair, has_number, words_of

WHO = (
    "the folders don't say for certain who the person is",
    "check the place of {person} in the proposed pattern and mask_pattern, and copy them into the options",
)


class PersonFolder(NamedTuple):
    """Where the person is in a scan's path.

    Attributes:
        height: 1 for the scan's own folder, 2 for the one above, and so on.
        with_parents: Whether the folders above belong to the name, as `Utrecht/7` and `Singapore/7` are two people.
    """

    height: int
    with_parents: bool


def propose_person(pairs: Sequence[Pair]) -> tuple[PersonFolder | None, list[Pair], bool]:
    """Return the person's folder or None, the pairs that have it there, and whether no other could be the person.

    `A/B/scan.nii` may be a hospital and a patient, or a patient and a visit. The second is proposed if there are more
    numbered folders A than each has folders B, unless each B has its own name and its files repeat that.
    """
    ((own_folder, _),) = Counter(map(_own_folder, pairs)).most_common(1)
    pairs = [pair for pair in pairs if _own_folder(pair) == own_folder]
    own_height = own_folder.height if own_folder else 0
    paths = [tuple(pair.scans[0].split("/")) for pair in pairs]
    inner = {path[: len(path) - own_height] for path in paths}
    have_own_names = len({path[-1:] for path in inner}) == len(inner)
    is_named_by_files = have_own_names and not (own_folder and own_folder.with_parents)
    is_certain = True

    for height in range(min(map(len, paths)) - 1, own_height, -1):
        outer = {path[:-height] for path in paths}
        names = {path[-1] for path in outer}
        if len(names) == 1 or len(outer) == len(inner) or all(split_in([name]) for name in names):
            continue
        are_numbered = all(has_number(words_of(name)) for name in names)
        if are_numbered and len(outer) > len(inner) / len(outer) and not is_named_by_files:
            return PersonFolder(height, with_parents=False), pairs, False
        is_certain = False
    return own_folder, pairs, is_certain


def _own_folder(pair: Pair) -> PersonFolder | None:
    """Return the first numbered folder with which a scan's name begins, or its own if the name says nothing."""
    *folders, name = map(words_of, pair.scans[0].split("/"))
    for depth, words in enumerate(folders):
        if has_number(words) and name[: len(words)] == words:
            return PersonFolder(len(folders) - depth, with_parents=False)
    if folders and has_number(folders[-1]) and not pair.names_its_case:
        return PersonFolder(1, with_parents=True)
    return None
