"""The keys of a script's YAML files, composed as Hydra does. The files are only parsed, so they may be anybody's.

This only suggests what a run could set. The script's start shows whether a value has taken effect.
"""

import posixpath
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import islice
from typing import Any, NamedTuple, cast

import yaml

YAML_SUFFIXES = (".yaml", ".yml")
MAX_CHARACTERS = 100_000  # of a file, which takes about half a second to parse
MAX_FILES = 100  # that are composed. A file may name itself.
MAX_NODES = 5000  # of a file. With aliases, a short one can have billions.
MAX_DEPTH = 10

_PACKAGE = re.compile(r"^#\s*@package\s+(\S+)", re.MULTILINE)
_WIDE = re.compile(r"@package\s+(?!_group_)|_global_|\b(\w*batch_?size|batch|bs)\s*:", re.IGNORECASE)

# Returns the texts of a folder's YAML files by name. The folder's path starts at that of the script.
ReadFolder = Callable[[str], Mapping[str, str]]


class Group(NamedTuple):
    """A folder of which Hydra takes one file, as in `optimizer=adam`.

    Attributes:
        is_wide: Whether one of them may set keys outside the group, or a batch size.
    """

    options: tuple[str, ...]
    default: str
    is_wide: bool


@dataclass(slots=True)
class Composed:
    """A script's configuration.

    Attributes:
        values: The text of each single value, by a key such as "optimizer.lr".
        files: Those that it comes from, by their paths from the script's folder.
        is_exact: False if a file changes another's choice of a group, so that values may differ from these.
    """

    values: dict[str, str] = field(default_factory=dict[str, str])
    groups: dict[str, Group] = field(default_factory=dict[str, Group])
    files: list[str] = field(default_factory=list[str])
    is_exact: bool = True


def compose(paths: tuple[str, ...], read_folder: ReadFolder) -> Composed:
    """Return the configuration of these files, with all that their lists of `defaults` name."""
    composed = Composed()
    for path in paths:
        folder, name = posixpath.split(path)
        _Composer(folder, read_folder, composed).add(name, package="")
    return composed


@lru_cache(maxsize=256)
def parse_yaml(text: str) -> Any:
    """Return a file's dicts, lists and texts, which callers must not change; None if it is invalid or too long."""
    try:
        return yaml.load(text, yaml.BaseLoader) if len(text) <= MAX_CHARACTERS else None  # noqa: S506 (only texts)
    except yaml.YAMLError, RecursionError, ValueError:
        return None


def leaves_of(content: object) -> dict[str, Any]:
    """Turn {"optimizer": {"lr": 1}} into {"optimizer.lr": 1}. Lists are left out."""
    nodes = islice(_nodes_of(content, ()), MAX_NODES)
    return {".".join(path): node for path, node in nodes if path and not isinstance(node, dict | list | tuple)}


def _nodes_of(node: object, path: tuple[str, ...]) -> Iterator[tuple[tuple[str, ...], Any]]:
    yield path, node
    if isinstance(node, dict) and len(path) < MAX_DEPTH:
        for key, inner in cast(dict[object, object], node).items():
            yield from _nodes_of(inner, (*path, str(key)))


class _Composer:
    """Follows the lists of `defaults` below one folder: https://hydra.cc/docs/advanced/defaults_list/"""

    def __init__(self, root: str, read_folder: ReadFolder, composed: Composed) -> None:
        self._root = root
        self._read_folder = read_folder
        self._composed = composed

    def add(self, path: str, package: str) -> None:
        """Add a file such as "optimizer/adam". Its keys start with `package`, unless its header names another."""
        group, name = posixpath.split(path)
        texts = self._texts_in(group)
        name = next((known for known in (name, f"{name}.yaml") if known in texts), "")
        if not name or len(self._composed.files) >= MAX_FILES:
            return
        self._composed.files.append(posixpath.normpath(posixpath.join(self._root, group, name)))

        if (header := _PACKAGE.search(texts[name])) and header[1] != "_group_":
            package = _joined("", header[1])
        content = parse_yaml(texts[name])
        defaults = content.get("defaults") if isinstance(content, dict) else None
        entries: list[Any] = defaults[:MAX_FILES] if isinstance(defaults, list) else []
        for entry in entries if "_self_" in entries else [*entries, "_self_"]:
            if entry == "_self_":
                self._composed.values |= {_joined(package, key): text for key, text in leaves_of(content).items()}
            elif isinstance(entry, str):
                self._add_entry(*posixpath.split(entry), group, package)
            elif isinstance(entry, dict) and entry:
                self._add_choice(*next(iter(entry.items())), group, package)

    def _add_choice(self, key: str, option: object, group: str, package: str) -> None:
        """Add an entry such as `optimizer: adam` of a file in `group`."""
        keyword, _, key = key.rpartition(" ")
        if not isinstance(option, str) or key.lstrip("/").partition("/")[0] == "hydra":
            return
        if keyword == "override":
            self._composed.is_exact = False
            return
        if not group:
            options = sorted(name.removesuffix(".yaml") for name in self._texts_in(key) if name.endswith(".yaml"))
            is_wide = any(map(_WIDE.search, self._texts_in(key).values()))
            self._composed.groups[key] = Group(tuple(options), option.removesuffix(".yaml"), is_wide)
        self._add_entry(key, option, group, package)

    def _add_entry(self, key: str, option: str, group: str, package: str) -> None:
        folder, has_package, own_package = key.partition("@")
        inner_package = own_package if has_package else folder.strip("/").replace("/", ".")
        self.add(posixpath.join(group, folder, option).lstrip("/"), _joined(package, inner_package))

    def _texts_in(self, group: str) -> Mapping[str, str]:
        return self._read_folder(posixpath.normpath(posixpath.join(self._root, group)))


def _joined(package: str, key: str) -> str:
    if key.startswith("_global_"):
        return key.removeprefix("_global_").lstrip(".")
    return ".".join(part for part in (package, key) if part not in ("", "_here_"))
