"""A model is evaluated with the options that have trained it, but on the files that the site names today."""

import os
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, cast

from murmur.engine.task.script_arguments import declarations_of, own_words, with_own_words
from murmur.protocol.arguments import is_flag
from murmur.protocol.task_references import OFFERS, names_script, split_reference

from ..settings import TaskEntry
from .current_settings import is_of_site, is_settings_file

POSITIONAL = ""  # stands for the flag of a path that has none
_OVERRIDE = re.compile(r"(?P<key>\+{0,2}[\w.@-]+=)(?P<value>.*)")


def with_current_paths(kept: Mapping[str, Any], entry: TaskEntry, *, has_same_code: bool) -> dict[str, Any]:
    """Return a model's options with today's paths. If `--data 2025.csv` has become `--data 2026.csv`, it gets that.

    An option with a path that is new, or gone, only counts with the same code: other code may not know or need it.
    """
    if kept == entry.options or entry.reference.startswith(OFFERS):  # an open task's data is not among its options
        return {**kept}
    folder = Path(split_reference(entry.reference)[0]).parent
    if names_script(entry.reference):
        declarations = declarations_of(entry.reference)
        current = own_words(entry.options, declarations)
        words = _with_current_words(own_words(kept, declarations), current, folder, has_same_code=has_same_code)
        is_current = words == _with_current_words(current, current, folder, has_same_code=True)
        return entry.options if is_current else with_own_words(entry.options, words)

    paths = {name: value for name, value in entry.options.items() if _has_path(value, folder)}
    if has_same_code:
        return {name: value for name, value in kept.items() if not _has_path(value, folder)} | paths
    return {name: paths.get(name, value) for name, value in kept.items()}


def _with_current_words(kept: Sequence[str], current: Sequence[str], folder: Path, *, has_same_code: bool) -> list[str]:
    kept_paths, other_words = _take_paths(kept, folder)
    paths, _ = _take_paths(current, folder)
    if not has_same_code:
        paths = {flag: paths.get(flag, earlier) for flag, earlier in kept_paths.items()}

    # A subcommand comes before the positional paths, and these before any option that could take them as its values.
    first_option = next((place for place, word in enumerate(other_words) if is_flag(word)), len(other_words))
    words = [*other_words[:first_option], *paths.pop(POSITIONAL, ()), *other_words[first_option:]]
    for flag, values in paths.items():
        words += [flag + values[-1]] if flag.endswith("=") else [flag, *values]
    return words


def _take_paths(words: Sequence[str], folder: Path) -> tuple[dict[str, list[str]], list[str]]:
    """Return a command line's paths by their flag, and all words but these paths and flags."""
    paths: dict[str, list[str]] = {}
    other_words: list[str] = []
    flag = POSITIONAL
    for word in _with_values_apart(words, folder):
        override = None if word.startswith("-") else _OVERRIDE.fullmatch(word)
        if override and is_of_site(override["key"].strip("+="), [override["value"]], (folder, Path())):
            paths[override["key"]] = [override["value"]]
            continue
        if override or not _has_path(word, folder) or is_settings_file(word, flag):
            other_words.append(word)
            flag = word if is_flag(word) else POSITIONAL
            continue
        if other_words and other_words[-1] == flag:
            other_words.pop()
        paths.setdefault(flag, []).append(word)
    return paths, other_words


def _with_values_apart(words: Sequence[str], folder: Path) -> Iterator[str]:
    """Yield the words, but `--data=a.csv` as two."""
    for word in words:
        flag, _, value = word.partition("=")
        yield from (flag, value) if is_flag(flag) and _has_path(value, folder) else (word,)


def _has_path(value: object, folder: Path) -> bool:
    """Return whether a value names a file, a folder or an address. A model's name, such as "org/base", does not."""
    if isinstance(value, list | tuple):
        return any(_has_path(inner, folder) for inner in cast(Sequence[object], value))
    if not isinstance(value, str) or not value or is_flag(value.partition("=")[0]):
        return False
    has_extension = Path(value).suffix[1:2].isalpha()
    return has_extension or "://" in value or os.path.isabs(value) or os.path.exists(folder / value)
