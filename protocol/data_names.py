"""How sites compare the names of their columns and classes. Names can be data, so only short hashes leave a site."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Annotated, Literal

from pydantic import Field

from .encoding import canonical_json, sha256_hex
from .messages import Message
from .reasons import Reason, Why, listed
from .script_warnings import PLACE
from .views.runs import NameDifference

NameKind = Literal["columns", "classes"]
Relation = Literal["order", "fewer", "more", "other"]
Way = Literal["columns", "encoder", "categories", "names"]  # in which a script has given names their numbers
NAME_KINDS: tuple[NameKind, ...] = ("columns", "classes")

HASH_DIGITS = 4  # 16 bits: too few to identify a person, and two different lists agree once in 65,536 cases
MAX_MISSING_LAST_CLASSES = 3  # a site that lacks only its last classes has the same numbers as the others
MAX_NUMBERINGS = 32
UNGUESSABLE_NAMES = 200  # as in a vocabulary; a guess at one of them would have to know all others
ShortHash = Annotated[str, Field(pattern=rf"^[0-9a-f]{{{HASH_DIGITS}}}$")]


class Fingerprint(Message):
    """What leaves a site about a list of names.

    Attributes:
        count: The number of names.
        unordered: The hash of the sorted list.
        prefixes: The hash of the list, then that of the list without its last name, and so on.
    """

    count: int = Field(ge=1, lt=1 << 31)
    unordered: ShortHash
    prefixes: tuple[ShortHash, ...] = Field(min_length=1, max_length=1 + MAX_MISSING_LAST_CLASSES)

    @classmethod
    def of(cls, kind: NameKind, names: Sequence[str]) -> Fingerprint:
        """Return the fingerprint of a list that is not empty."""
        spellings = [plain_spelling(name) for name in names]
        if kind == "columns":
            # If a table has no header row, its first row becomes the names. Those numbers must not even be hashed.
            spellings = [name if any(map(str.isalpha, name)) else "" for name in spellings]

        may_lack = min(MAX_MISSING_LAST_CLASSES, len(names) - 1) if kind == "classes" else 0
        prefixes = [spellings[: len(names) - lacking] for lacking in range(may_lack + 1)]
        return cls(count=len(names), unordered=_hash(sorted(spellings)), prefixes=tuple(map(_hash, prefixes)))

    def starts_with(self, other: Fingerprint) -> bool:
        """Return whether the other list is this one, or lacks only some of its last classes."""
        lacking = self.count - other.count
        return 0 <= lacking < len(self.prefixes) and self.prefixes[lacking] == other.prefixes[0]

    def relation_to(self, usual: Fingerprint) -> Relation:
        """Return how this list differs from the usual one."""
        if self.count != usual.count:
            return "fewer" if self.count < usual.count else "more"
        return "order" if self.unordered == usual.unordered else "other"


class Numbering(Message):
    """The order of a table's columns, or the codes of some categories, in one line of a script.

    Attributes:
        number: Tells the lists of one line apart.
        order: Of the names' ranks in the alphabet. It shows their number and their order, but no name.
        names: Of the names themselves. None if a guess at it might find one that only a few rows have.
    """

    way: Way
    place: str = Field(pattern=PLACE)
    number: int = Field(ge=0, le=MAX_NUMBERINGS)
    order: Fingerprint
    names: Fingerprint | None

    @classmethod
    def of(cls, way: Way, place: str, number: int, names: Sequence[str], *, are_common: bool) -> Numbering:
        ranks = {name: f"rank {rank}" for rank, name in enumerate(sorted(names, key=plain_spelling))}
        order = Fingerprint.of("columns", [ranks[name] for name in names])
        may_hash = are_common or len(names) > UNGUESSABLE_NAMES
        of_names = Fingerprint.of("columns" if way == "columns" else "classes", names) if may_hash else None
        return cls(way=way, place=place, number=number, order=order, names=of_names)


class FoundNames(Message):
    """The names that a site's task found in its data. An agent sends them before its first update of a run."""

    columns: Fingerprint | None = None
    classes: Fingerprint | None = None
    numberings: tuple[Numbering, ...] = Field(default=(), max_length=MAX_NUMBERINGS)


def plain_spelling(name: str) -> str:
    """Return a name without what doesn't change its meaning: letter case, outer spaces and a byte order mark."""
    return name.removeprefix("\ufeff").strip().casefold()


def name_differences(sites_by_names: Mapping[FoundNames, Iterable[str]]) -> tuple[NameDifference, ...]:
    """Compare the names that sites have found. The result does not depend on the order of their reports."""
    differences: list[NameDifference] = []
    for kind in NAME_KINDS:
        sites_by_list = defaultdict[Fingerprint, list[str]](list)
        for site_names, sites in sites_by_names.items():
            if fingerprint := getattr(site_names, kind):
                sites_by_list[fingerprint] += sites
        if len(sites_by_list) > 1:
            differences += _compare_lists(kind, sites_by_list)
    return tuple(differences)


def is_certain(difference: NameDifference) -> bool:
    """Return whether no translation explains a difference, so that the model would be wrong."""
    return difference.relation == "order" or (difference.kind == "classes" and difference.relation != "other")


def why_sites_disagree(sites_by_names: Mapping[FoundNames, Iterable[str]]) -> Reason | None:
    """Return why these sites would train a wrong model; None if they agree, or may only use other languages."""
    difference = next(filter(is_certain, name_differences(sites_by_names)), None)
    if difference:
        return _why(difference, way=difference.kind, place="the code")

    reports_by_list = defaultdict[tuple[Way, str, object], list[tuple[Numbering, Iterable[str]]]](list)
    for found, sites in sites_by_names.items():
        for numbering in found.numberings:
            reports_by_list[numbering.way, numbering.place, _list_in_line(numbering)].append((numbering, sites))

    for (way, place, _), reports in reports_by_list.items():
        for difference in _compare_numberings(reports):
            if way != "columns" or difference.relation == "order":
                return _why(difference, way, place or "the code")
    return None


def _list_in_line(numbering: Numbering) -> object:
    """Tell the lists of one line apart. Columns are only compared with the same ones, so translations pass."""
    return numbering.names.unordered if numbering.way == "columns" and numbering.names else numbering.number


def _why(difference: NameDifference, way: Way | NameKind, place: str) -> Reason:
    clients = listed(difference.sites)
    others = listed(difference.usual_sites)
    if way == "columns":
        return Why.COLUMNS_DISAGREE(clients=clients, others=others, place=place)
    if way == "classes":
        return Why.CLASSES_DISAGREE(clients=clients, others=others)
    remedies = {"encoder": Why.SHARE_ENCODER, "categories": Why.SHARE_CATEGORIES, "names": Why.SHARE_NAMES}
    return Why.CODES_DISAGREE(clients=clients, others=others, place=place, what=remedies[way]())


def _compare_numberings(reports: Sequence[tuple[Numbering, Iterable[str]]]) -> Iterator[NameDifference]:
    """Compare the names of the sites that have hashed them. If one has not, also compare the orders of all."""
    by_names = defaultdict[Fingerprint, list[str]](list)
    by_order = defaultdict[Fingerprint, list[str]](list)
    for numbering, sites in reports:
        by_order[numbering.order] += sites
        if numbering.names:
            by_names[numbering.names] += sites

    if by_names:
        yield from _compare_lists("classes", by_names)
    if not all(numbering.names for numbering, _ in reports):
        yield from _compare_lists("classes", by_order)


def _compare_lists(kind: NameKind, sites_by_list: Mapping[Fingerprint, Sequence[str]]) -> Iterator[NameDifference]:
    """Yield the sites that differ from the list that most sites agree with, grouped by how they differ."""
    site_counts = {(names.count, names.prefixes[0]): len(sites) for names, sites in sites_by_list.items()}

    def rank(names: Fingerprint) -> tuple[int, int, str]:
        """Prefer more agreeing sites, then more names, then the first site in the alphabet."""
        prefixes = [(names.count - lacking, digest) for lacking, digest in enumerate(names.prefixes)]
        agreeing = sum(site_counts.get(prefix, 0) for prefix in prefixes)
        return -agreeing, -names.count, min(sites_by_list[names])

    usual = min(sites_by_list, key=rank)
    sites_by_relation = defaultdict[Relation, list[str]](list)
    for names, sites in sites_by_list.items():
        if not usual.starts_with(names):
            sites_by_relation[names.relation_to(usual)] += sites

    usual_sites = tuple(sorted(sites_by_list[usual]))
    for relation in sorted(sites_by_relation):
        sites = tuple(sorted(sites_by_relation[relation]))
        yield NameDifference(kind=kind, relation=relation, sites=sites, usual_sites=usual_sites)


def _hash(names: Sequence[str]) -> str:
    return sha256_hex(canonical_json(list(names)))[:HASH_DIGITS]
