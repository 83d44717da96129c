"""A script's command line, from the options of its task and the arguments of its run."""

import shlex
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

from murmur.protocol.arguments import words_for
from murmur.protocol.system.declared_arguments import Declarations, declarations_in
from murmur.protocol.task_references import ARGS_OPTION, CACHE_OPTION, FOLDER_OPTION, SHARE_OPTION

from .task_code import code_files

_NOT_FLAGS = ("args", ARGS_OPTION, CACHE_OPTION, FOLDER_OPTION, SHARE_OPTION)


def declarations_of(reference: str) -> Declarations:
    """Return what a script and the files that it imports declare, without running them."""
    sources: list[bytes] = []
    for file in code_files(reference):
        with suppress(OSError):
            sources.append(file.read_bytes())
    return declarations_in(*sources)


def command_words(options: Mapping[str, Any], declarations: Declarations) -> list[str]:
    """Return a script's arguments. Those of the run come last, so that they replace the site's."""
    words = own_words(options)
    for name, value in options.get(ARGS_OPTION, {}).items():
        words += words_for(declarations.flag_for(name, words), value)
    return words


def own_words(options: Mapping[str, Any]) -> list[str]:
    """Return the words of the option `args`, and then the other options: `data="a.csv"` becomes `--data a.csv`."""
    args = options.get("args", ())
    words = shlex.split(args) if isinstance(args, str) else [*map(str, args)]
    return [*words, *_flags({name: value for name, value in options.items() if name not in _NOT_FLAGS})]


def with_own_words(options: Mapping[str, Any], words: Sequence[str]) -> dict[str, Any]:
    """Return a script's options with another command line."""
    return {name: value for name, value in options.items() if name in _NOT_FLAGS} | {"args": [*words]}


def _flags(options: Mapping[str, Any]) -> Iterator[str]:
    for name, value in options.items():
        if value is False:
            continue
        yield f"--{name}"
        if isinstance(value, list | tuple):
            yield from map(str, value)
        elif value is not True:
            yield str(value)
