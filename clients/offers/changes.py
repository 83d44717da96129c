"""Offered files as a reviewer reads them: line by line, beside the last accepted code, with nothing invisible."""

import difflib
import unicodedata
from collections.abc import Iterator
from typing import Literal, NamedTuple

from murmur.protocol.offers import Offer

MAX_COMPARED_LINES = 3000  # comparing can take quadratic time, so longer files are shown completely
CONTEXT_LINES = 3
# Letters, symbols and marks that print as nothing. Some are valid in Python's names.
_BLANK_NAMES = ("FILLER", "VARIATION SELECTOR", "BRAILLE PATTERN BLANK", "GRAPHEME JOINER", "VOWEL INHERENT")


class Line(NamedTuple):
    """A line of a file, or a gap that stands for unchanged ones. `number` is its position in the new file, or 0."""

    kind: Literal["same", "added", "removed", "gap"]
    number: int
    text: str


class FileChange(NamedTuple):
    name: str
    state: Literal["new", "changed", "unchanged", "removed"]
    lines: list[Line]


def file_changes(offer: Offer, earlier: Offer | None) -> list[FileChange]:
    """Return how each file differs from the earlier offer's. Without one, all lines are shown."""
    old_files = earlier.files if earlier else {}
    changes: list[FileChange] = []
    for name in sorted(offer.files.keys() | old_files.keys()):
        if name not in offer.files:
            changes.append(FileChange(name, "removed", []))
        elif name not in old_files:
            changes.append(FileChange(name, "new", _all_lines(offer.files[name])))
        elif offer.files[name] == old_files[name]:
            changes.append(FileChange(name, "unchanged", []))
        else:
            changes.append(FileChange(name, "changed", [*_changed_lines(old_files[name], offer.files[name])]))
    return changes


def visible(text: str) -> str:
    """Return a line with each character that is invisible, or changes the order of others, written as ⟨U+202E⟩."""
    return "".join(f"⟨U+{ord(character):04X}⟩" if _is_invisible(character) else character for character in text)


def _is_invisible(character: str) -> bool:
    if character.isascii():
        return not character.isprintable() and character != "\t"
    name = unicodedata.name(character, "")
    return not character.isprintable() or any(blank in name for blank in _BLANK_NAMES)


def _all_lines(text: str) -> list[Line]:
    lines = text.removesuffix("\n").split("\n")  # not splitlines, which also splits where Python does not
    return [Line("same", number, visible(line)) for number, line in enumerate(lines, 1)]


def _changed_lines(old_text: str, new_text: str) -> Iterator[Line]:
    old = old_text.split("\n")
    new = new_text.split("\n")
    if max(len(old), len(new)) > MAX_COMPARED_LINES:
        yield from (line._replace(kind="added") for line in _all_lines(new_text))
        return

    for position, group in enumerate(difflib.SequenceMatcher(None, old, new).get_grouped_opcodes(CONTEXT_LINES)):
        if position:
            yield Line("gap", 0, "")
        for operation, old_start, old_end, new_start, new_end in group:
            if operation != "equal":
                yield from (Line("removed", 0, visible(line)) for line in old[old_start:old_end])
            kind = "same" if operation == "equal" else "added"
            yield from (Line(kind, index + 1, visible(new[index])) for index in range(new_start, new_end))
