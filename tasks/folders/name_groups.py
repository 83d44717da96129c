"""Finds files whose names begin alike, as those of one patient do. The site has to say whether that is a person."""

import re
from collections.abc import Sequence
from posixpath import split

LEAST_GROUPS = 5  # fewer are more likely devices or batches
LEAST_REPEATED = 0.05  # the share of the files that are not the first of their group
MOST_WORDS = 4  # of an identifier
SEPARATORS = "_- "


def person_in_names(paths: Sequence[str]) -> str:
    """Return a pattern such as `{person}_*` if several files of a folder often share a numbered beginning, or ""."""
    for word_count in range(1, MOST_WORDS + 1):
        for separator in SEPARATORS:
            beginnings = _numbered_beginnings(paths, separator, word_count)
            repeated = len(beginnings) - len({*beginnings})
            if len({start for _, start in beginnings}) >= LEAST_GROUPS and repeated > LEAST_REPEATED * len(paths):
                person = "{person}" if word_count == 1 else f"{{person={separator.join('*' * word_count)}}}"
                all_have_separator = all(separator in split(path)[1] for path in paths)
                end = separator if all_have_separator else f"{{{separator},.}}"  # another file is its own person
                return f"{person}{end}*"
    return ""


def _numbered_beginnings(paths: Sequence[str], separator: str, word_count: int) -> list[tuple[str, str]]:
    """Return the folder and the first words of each file's name, if the last of these has a digit and more follow."""
    beginnings = list[tuple[str, str]]()
    for folder, name in map(split, paths):
        words = name.split(separator)
        if len(words) > word_count and re.search(r"\d", words[word_count - 1]):
            beginnings.append((folder, separator.join(words[:word_count])))
    return beginnings
