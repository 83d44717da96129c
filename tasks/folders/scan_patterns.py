"""Proposes one set of patterns for a folder, from the scans and masks that seem to belong together.

The paths of a pair are cut into pieces. What all of them have identifies the case, and becomes a field. So `p7/ct.nii`
with `p7/mask_liver.nii` has the same *shape* as `p8/ct.nii` with `p8/mask_liver.nii`, but not with `p8/mask_tumor.nii`.
The shape that names the recipe's channels and classes wins, or else the most common one.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from typing import Literal, NamedTuple

from ..imaging.scan_files import VOLUME_SUFFIX
from ..reading.problems import Rule
from .patterns import any_folders, literal, option_text
from .scan_pairing import CONTRAST, WORD_BREAK, Pair, ScanPairing, has_number, is_role_word, mentions, words_of
from .scan_people import WHO, PersonFolder, propose_person

RARE_SHARE = 0.05  # of the cases, which may have the same surname
CONFIRM = "if they are the right files, copy the proposed pattern and mask_pattern into the options"
OTHER_CHANNEL = "the scans are not named after the recipe's channels", CONFIRM
OTHER_CLASS = "the masks are not named after the recipe's classes", CONFIRM


class ScanPatterns(NamedTuple):
    """A pattern for each channel or one for all, and a pattern for each class's mask or one for all."""

    scans: list[str]
    masks: list[str]

    def __str__(self) -> str:
        return f"{option_text('pattern', self.scans)}, {option_text('mask_pattern', self.masks)}"


class Proposal(NamedTuple):
    """Patterns, the words in them that may say what the scans and the masks show, and the doubts about them."""

    patterns: ScanPatterns
    words: tuple[list[str], list[str]]
    doubts: list[Rule]


class _Piece(NamedTuple):
    """A part of a path.

    A `field` is in all files of a case, and a `number` only in some. A `word`, such as liver or /, must be the same in
    all cases. A `filler` has separators and words such as seg or image, in which cases may differ.
    """

    kind: Literal["field", "number", "word", "filler"]
    text: str


class _CutPair(NamedTuple):
    """A pair's first folders, which all its files share, and the pieces of the rest of each path."""

    pair: Pair
    parents: list[str]
    paths: list[list[_Piece]]

    @property
    def fields(self) -> list[str]:
        return [*dict.fromkeys(piece.text.casefold() for piece in self.paths[0] if piece.kind == "field")]

    @property
    def shape(self) -> tuple[object, ...]:
        def outline(piece: _Piece) -> object:
            if piece.kind == "field":
                return self.fields.index(piece.text.casefold())
            return piece.kind, piece.text.casefold() if piece.kind == "word" else ""

        return len(self.pair.scans), *(tuple(map(outline, path)) for path in self.paths)


def propose_patterns(pairs: Sequence[Pair], pairing: ScanPairing) -> Proposal:
    """Return the patterns of the best shape."""
    personal = _personal_words(pairs)

    def best_shape(person: PersonFolder | None, among: Sequence[Pair]) -> list[_CutPair]:
        by_shape = defaultdict[object, list[_CutPair]](list)
        for pair in among:
            cut = _cut(pair, person, pairing.channel_names, personal)
            by_shape[cut.shape].append(cut)
        return max(by_shape.values(), key=rank)

    def rank(members: list[_CutPair]) -> tuple[int, int]:
        scan_words, mask_words = _own_words(members[0])
        return _count_named(pairing.channel_names, scan_words) + _count_named(pairing.classes, mask_words), len(members)

    members = best_shape(None, pairs)
    person = None
    doubts = list[Rule]()
    if pairing.names_people:
        person, with_person, is_certain = propose_person([member.pair for member in members])
        members = best_shape(person, with_person)
        doubts += [] if is_certain else [WHO]

    scan_words, mask_words = _own_words(members[0])
    if scan_words and not _count_named(pairing.channel_names, scan_words):
        doubts.append(OTHER_CHANNEL)
    if {*mask_words} - {*scan_words} and not _count_named([*pairing.classes, pairing.mask_name], mask_words):
        doubts.append(OTHER_CLASS)

    patterns = _write_patterns(members, person)
    scan_count = len(members[0].pair.scans)
    return Proposal(ScanPatterns(patterns[:scan_count], patterns[scan_count:]), (scan_words, mask_words), doubts)


def _personal_words(pairs: Sequence[Pair]) -> set[str]:
    """Return the words of single cases' scans, as in `Smith_ct`, if most cases have one. They count like numbers."""
    words_by_pair = [{word for word in words_of(pair.scans[0].split("/")[-1]) if word.isalpha()} for pair in pairs]
    counts = Counter(word for words in words_by_pair for word in words)
    rare = {word for word, count in counts.items() if count <= max(1, RARE_SHARE * len(pairs))}
    with_rare_word = sum(bool(words & rare) for words in words_by_pair)
    return rare if with_rare_word > max(2, len(pairs) / 2) else set()


def _own_words(cut: _CutPair) -> tuple[list[str], list[str]]:
    """Return the words that may say what a shape's scans show, and those of its masks."""

    def words_in(paths: list[list[_Piece]]) -> list[str]:
        words = [piece.text.casefold() for path in paths for piece in path if piece.kind == "word"]
        return [word for word in words if word != "/"]

    return words_in(cut.paths[: len(cut.pair.scans)]), words_in(cut.paths[len(cut.pair.scans) :])


def _count_named(names: Sequence[str], words: list[str]) -> int:
    return sum(mentions(" ".join(words), name) for name in names)


# Cutting paths into pieces


def _cut(pair: Pair, person: PersonFolder | None, channels: Sequence[str], personal: set[str]) -> _CutPair:
    paths = [*pair.scans, *pair.masks]
    folders = [path.split("/")[:-1] for path in paths]
    above_person = folders[0][: -person.height] if person else folders[0]
    parents = list[str]()
    for name, *other_names in zip(above_person, *folders, strict=False):
        if {*other_names} != {name} or any(mentions(name, channel) for channel in channels):
            break
        parents.append(name)

    stems = [VOLUME_SUFFIX.sub("", path).split("/", len(parents))[-1] for path in paths]
    cut_paths = [_tokens(stem) for stem in stems]
    channel_words = {word for channel in channels for word in words_of(channel)}
    # Folders come first, so that a name such as sub-1_ses-2 repeats their fields.
    for name in stems[0].split("/"):
        open_tokens = _tokens(name)
        for run in _runs(_tokens(name), channel_words):
            remaining = _with_field(open_tokens, run)
            if remaining == open_tokens:  # it is part of a longer field
                continue
            with_field = [_with_field(pieces, run) for pieces in cut_paths]
            if all(new != old for new, old in zip(with_field, cut_paths, strict=True)):
                cut_paths = with_field
                open_tokens = remaining

    for pieces in cut_paths[: len(pair.scans)]:
        for index, piece in enumerate(pieces):
            if piece.kind == "word" and piece.text.casefold() in personal:
                pieces[index] = piece._replace(kind="number")

    suffixes = [_Piece("filler", VOLUME_SUFFIX.findall(path)[0]) for path in paths]
    return _CutPair(pair, parents, [[*_join_fillers(own), end] for own, end in zip(cut_paths, suffixes, strict=True)])


def _tokens(text: str) -> list[_Piece]:
    """Return a piece for each word and each other character."""
    pieces = list[_Piece]()
    for part in WORD_BREAK.split(text):
        for token in re.findall(r"[^\W_]+|.", part):
            if token != "/" and (not token.isalnum() or is_role_word(token)):
                pieces.append(_Piece("filler", token))
            elif has_number((token,)) and not CONTRAST.fullmatch(token.casefold()):
                pieces.append(_Piece("number", token))
            else:
                pieces.append(_Piece("word", token))
    return pieces


def _runs(tokens: list[_Piece], channel_words: set[str]) -> Iterator[list[_Piece]]:
    """Yield the parts of a name that may identify a case, the longest first."""
    for length in range(len(tokens), 0, -1):
        for start in range(len(tokens) - length + 1):
            run = tokens[start : start + length]
            has_whole_words = length == len(tokens) or (run[0].text.isalnum() and run[-1].text.isalnum())
            if has_whole_words and channel_words.isdisjoint(piece.text.casefold() for piece in run):
                yield run


def _with_field(pieces: list[_Piece], run: list[_Piece]) -> list[_Piece]:
    """Return the pieces with a field wherever they have the run."""
    wanted = [(piece.kind, piece.text.casefold()) for piece in run]
    present = [(piece.kind, piece.text.casefold()) for piece in pieces]
    for start in range(len(pieces)):
        end = start + len(run)
        if present[start:end] == wanted:
            field = _Piece("field", "".join(piece.text for piece in run))
            return [*pieces[:start], field, *_with_field(pieces[end:], run)]
    return pieces


def _join_fillers(pieces: list[_Piece]) -> Iterator[_Piece]:
    """Yield the pieces with exactly one filler, perhaps an empty one, before and after each of the others."""
    filler = ""
    for piece in pieces:
        if piece.kind == "filler":
            filler += piece.text
        else:
            yield from (_Piece("filler", filler), piece)
            filler = ""
    yield _Piece("filler", filler)


# Writing the patterns of one shape


def _write_patterns(members: list[_CutPair], person: PersonFolder | None) -> list[str]:
    first = members[0]
    parents = any_folders([member.parents for member in members])
    person_field = _person_field(first, person) if not (parents and person and person.with_parents) else None

    patterns = list[str]()
    number_count = 0
    for same_paths in zip(*(member.paths for member in members), strict=True):
        pattern = parents
        for same_pieces in zip(*same_paths, strict=True):
            piece = same_pieces[0]
            texts = sorted({other.text.casefold(): other.text for other in same_pieces}.values())
            if piece.kind == "field" and piece.text.casefold() == person_field:
                pattern += "{person}"
            elif len(texts) == 1:
                pattern += literal(piece.text)
            elif piece.kind == "filler":
                pattern += f"{{{','.join(texts)}}}"
            elif piece.kind == "field":
                pattern += f"{_before_numbers(texts)}{{id{first.fields.index(piece.text.casefold())}}}"
            else:
                number_count += 1
                pattern += f"{_before_numbers(texts)}{{part{number_count}}}"
        patterns.append(pattern)

    patterns = _with_wildcards(patterns)
    if person and person_field is None:
        patterns[0] = _with_person(patterns[0], person)
    return patterns


def _person_field(cut: _CutPair, person: PersonFolder | None) -> str | None:
    """Return the field that is the whole name of the person, if there is one."""
    if person is None:
        return None
    names = cut.pair.scans[0].casefold().split("/")[: -person.height]
    name = "/".join(names if person.with_parents else names[-1:])
    return name if name in cut.fields else None


def _with_person(pattern: str, person: PersonFolder) -> str:
    names = pattern.split("/")
    end = len(names) - person.height
    start = 0 if person.with_parents else end - 1
    return "/".join([*names[:start], f"{{person={'/'.join(names[start:end])}}}", *names[end:]])


def _before_numbers(texts: list[str]) -> str:
    """Return `week-` for texts such as week-1 and week-12, or "" if they differ before their first digits."""
    beginnings = {re.split(r"\d", text)[0] for text in texts}
    have_numbers = all(has_number((text,)) for text in texts)
    return literal(beginnings.pop()) if len(beginnings) == 1 and have_numbers else ""


def _with_wildcards(patterns: list[str]) -> list[str]:
    """Write * for the fields, if each pattern has them once, in the same order, and with something between them."""
    field = re.compile(r"\{id\d+\}")
    first, *others = (field.findall(pattern) for pattern in patterns)
    are_adjacent = any("}{id" in pattern for pattern in patterns)
    if are_adjacent or len({*first}) < len(first) or any(fields != first for fields in others):
        return patterns
    return [field.sub("*", pattern) for pattern in patterns]
