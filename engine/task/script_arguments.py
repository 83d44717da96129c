"""A script's command line, from the options of its task and the arguments of its run."""

import shlex
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from murmur.protocol.arguments import is_key, name_of, override_for, words_for
from murmur.protocol.system.declared_arguments import NO_DECLARATIONS, Declarations, declarations_in
from murmur.protocol.system.settings_files import MAX_CHARACTERS, YAML_SUFFIXES
from murmur.protocol.task_references import (
    ARGS_OPTION,
    CACHE_OPTION,
    COPIES_OPTION,
    FOLDER_OPTION,
    PARTITION_OPTION,
    SHARE_OPTION,
)

from .task_code import code_files

_NOT_FLAGS = ("args", ARGS_OPTION, CACHE_OPTION, COPIES_OPTION, FOLDER_OPTION, PARTITION_OPTION, SHARE_OPTION)


def declarations_of(reference: str) -> Declarations:
    """Return what a script, the files that it imports and its YAML files declare, without running them."""
    files = [*code_files(reference)]
    sources: list[bytes] = []
    for file in files:
        with suppress(OSError):
            sources.append(file.read_bytes())
    declarations = declarations_in(*sources)
    return declarations.with_settings(partial(_yaml_texts, files[0].parent)) if files else declarations


def command_words(options: Mapping[str, Any], declarations: Declarations) -> list[str]:
    """Return a script's arguments. Those of the run come last, so that they replace the site's."""
    words = own_words(options, declarations)
    for name, value in options.get(ARGS_OPTION, {}).items():
        words = with_argument(words, declarations.flag_for(name, words), value, declarations)
    return words


def with_argument(words: Sequence[str], flag: str, value: Any, declarations: Declarations) -> list[str]:
    """Add an argument to a command line. Overrides stay together, because argparse takes only one series of them."""
    if not is_key(flag):
        return [*words, *words_for(flag, value)]
    ends = [option.words.stop for option in declarations.options_in(words) if is_key(option.flag)]
    place = max(ends, default=len(words))
    return [*words[:place], override_for(flag, value), *words[place:]]


def own_words(options: Mapping[str, Any], declarations: Declarations = NO_DECLARATIONS) -> list[str]:
    """Return the words of the option `args`, and then the other options.

    `data="a.csv"` becomes `--data a.csv`, or `data=a.csv` if the script takes overrides.
    """
    args = options.get("args", ())
    words = shlex.split(args) if isinstance(args, str) else [*map(str, args)]
    for name, value in options.items():
        if name in _NOT_FLAGS:
            continue
        if declarations.takes_overrides and is_key(declarations.flag_for(name_of(name), words)):
            words = with_argument(words, name, value, declarations)
        else:
            words += _as_flag(name, value)
    return words


def with_own_words(options: Mapping[str, Any], words: Sequence[str]) -> dict[str, Any]:
    """Return a script's options with another command line."""
    return {name: value for name, value in options.items() if name in _NOT_FLAGS} | {"args": [*words]}


def _as_flag(name: str, value: Any) -> Iterator[str]:
    if value is False:
        return
    yield f"--{name}"
    if isinstance(value, list | tuple):
        yield from map(str, value)
    elif value is not True:
        yield str(value)


def _yaml_texts(script_folder: Path, folder: str) -> dict[str, str]:
    texts: dict[str, str] = {}
    for suffix in YAML_SUFFIXES:
        with suppress(OSError, ValueError):  # the script's start reports it
            for file in (script_folder / folder).glob(f"*{suffix}"):
                if file.is_file() and file.stat().st_size <= MAX_CHARACTERS:
                    texts[file.name] = file.read_text(encoding="utf-8-sig", errors="replace")
    return texts
