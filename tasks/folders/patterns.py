"""Patterns for the paths in a site's folder, such as `{person}/*/FLAIR.nii.gz`.

    *               any part of one name
    **/             any folders, or none
    {a,b}           one of these texts
    {name}          like *, as a field. If a name occurs twice, both parts must be equal.
    {name=P*}       a field with its own pattern

Letter case is ignored, and all other characters stand for themselves.
"""

import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from murmur.protocol.system import toml

KEEP = "to keep this reading, add to the options"
MISFIT = "a file doesn't fit the pattern and is left out", "to use it, rename it or change the option pattern"
WILDCARDS = {"**/": "(?:[^/]+/)*?", "**": ".*?", "*": "[^/]*?"}
_TOKEN = re.compile(r"\*\*/|\*\*?|\{[A-Za-z]\w*[=}]|\{[^{}*]*,[^{}*]*\}|.", re.DOTALL | re.ASCII)


class Match(NamedTuple):
    """What a path has in place of each field, and of each * or ** in turn."""

    fields: dict[str, str]
    wildcards: tuple[str, ...]

    def cells(self, *names: str) -> dict[str, str]:
        """Return those of the named fields that the pattern has."""
        return {name: self.fields[name] for name in names if name in self.fields}


class Pattern:
    """A parsed pattern. Raises ValueError if its text is invalid."""

    def __init__(self, text: str) -> None:
        self.fields: list[str] = []
        self.wildcard_count = 0
        try:
            self._regex = re.compile("".join(self._translate(text)), re.IGNORECASE)
        except re.error:
            raise ValueError("a pattern's braces must be as in {person}, {person=P*} or {png,jpg}") from None

    def match(self, path: str) -> Match | None:
        """Return the parts of a path from the site's folder, or None if it doesn't fit."""
        match = self._regex.fullmatch(path)
        if match is None:
            return None
        fields = {name: match[name] for name in self.fields}
        return Match(fields, tuple(match[f"_{number}"] for number in range(self.wildcard_count)))

    def _translate(self, text: str) -> Iterator[str]:
        """Yield the parts of the regular expression."""
        for token in _TOKEN.findall(text.replace("\\", "/").removeprefix("./")):
            content = token[1:-1].lower()
            if token in WILDCARDS:
                yield f"(?P<_{self.wildcard_count}>{WILDCARDS[token]})"
                self.wildcard_count += 1
            elif len(token) == 1:
                yield ")" if token == "}" else re.escape(token)
            elif "," in content:
                yield f"(?:{'|'.join(map(re.escape, content.split(',')))})"
            elif content in self.fields:
                yield f"(?P={content})"
            else:
                self.fields.append(content)
                yield f"(?P<{content}>" if token.endswith("=") else f"(?P<{content}>[^/]+?)"


def as_list(patterns: str | Sequence[str]) -> list[str]:
    """Return the patterns of an option that has none, one or several."""
    if isinstance(patterns, str):
        return [patterns] if patterns else []
    return [*patterns]


def option_text(name: str, patterns: Sequence[str]) -> str:
    """Return patterns as a site writes them into its options."""
    return f"{name} = {toml.value(patterns[0] if len(patterns) == 1 else [*patterns])}"


def any_folders(paths: Sequence[Sequence[str]]) -> str:
    """Return a pattern that fits each of these sequences of folders, such as `data/*/`."""
    if len({*map(len, paths)}) > 1:
        return "**/"
    levels = [{*names} for names in zip(*paths, strict=True)]
    return "".join(f"{literal(min(names))}/" if len(names) == 1 else "*/" for names in levels)


def literal(text: str) -> str:
    """Return a pattern that fits this text, also if it has characters with a meaning in patterns."""
    return re.sub(r"[{}*\\]+", "*", text)
