"""A model is evaluated with the settings file that has trained it, but with today's paths and credentials."""

import json
import os
import re
from collections.abc import Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import NamedTuple

import yaml

from murmur.protocol.project_files import SECRET_KEY, may_be_code, names_settings, settings_among
from murmur.protocol.system.settings_files import MAX_DEPTH, MAX_NODES

_OF_ACCESS = re.compile(rf"(.*\.)?(host|port|user|username|{SECRET_KEY})", re.IGNORECASE)
_OF_PLACE = re.compile(r"(.*[._-])?(data|dir|folder|root|paths?|files?|csv)", re.IGNORECASE)
_OF_MODEL = re.compile(
    r"model|weights|checkpoint|ckpt|pretrained|tokenizer|scaler|vocab|\.(pkl|joblib|pth?|safetensors)$"
)
# In TOML or INI: a section, or a key with a list, a quoted text or another value.
_VALUE = r"""\[[^\]]*\]|".*?"|'.*?'|[^#\r\n]*\S"""
_LINE = re.compile(
    rf"^[ \t]*(\[(?P<section>[\w.-]+)\]|(?P<key>[\w.-]+)[ \t]*[:=][ \t]*(?P<value>{_VALUE}))", re.MULTILINE
)


class _Setting(NamedTuple):
    """A value or a list in a file's text.

    Attributes:
        place: What `text` replaces in that file.
        text: How it can be written at the place of the same key in another file.
    """

    key: str
    values: Sequence[str]
    place: slice
    text: str


def text_with_current_paths(name: str, kept: str, current: str, folders: Sequence[Path]) -> str:
    """Return a model's settings file with the paths and the credentials that this file has today.

    If "data: a.csv, scale: 1" has become "data: b.csv, scale: 2", it is "data: b.csv, scale: 1".

    Args:
        folders: Those in which a relative path may be.
    """
    today = {setting.key: setting for setting in _settings_in(name, current)}
    by_place = {setting.place.start: setting for setting in _settings_in(name, kept)}  # an alias repeats a place
    for _, setting in sorted(by_place.items(), reverse=True):
        new = today.get(setting.key)
        if new and new.values != setting.values and is_of_site(new.key, new.values, folders):
            kept = kept[: setting.place.start] + new.text + kept[setting.place.stop :]
    return kept


def is_of_site(key: str, values: Sequence[str], folders: Sequence[Path]) -> bool:
    """Return whether a setting says where data is, or how to reach it. A pretrained model or a scaler is no data."""
    if _OF_ACCESS.fullmatch(key):
        return True
    if any(map(_OF_MODEL.search, (key.rpartition(".")[2].lower(), *(Path(value).suffix for value in values)))):
        return False
    if any(map(is_settings_file, values)):
        return False
    return _OF_PLACE.fullmatch(key) is not None or any(_is_path(value, folders) for value in values)


def is_settings_file(word: str, flag: str = "") -> bool:
    return may_be_code(word) and (names_settings(flag) or bool(settings_among([word])))


def _is_path(value: str, folders: Sequence[Path]) -> bool:
    """Return whether a value is a path or an address. A class such as "models.Small" is not, nor is "org/base"."""
    if "://" in value or ("/" in value and value.startswith(("/", ".", "~", "$"))):
        return True
    return ("/" in value or "." in value) and any(os.path.exists(folder / value) for folder in folders)


def _settings_in(name: str, text: str) -> list[_Setting]:
    if not name.endswith((".yaml", ".yml", ".json")):
        return [*_settings_by_line(text)]
    try:
        root = yaml.compose(text.replace("\t", " "), yaml.BaseLoader)  # JSON is YAML, except for its tabs
    except yaml.YAMLError, RecursionError:
        return []
    return [*islice(_settings_below(root, (), text), MAX_NODES)]


def _settings_below(node: yaml.Node | None, path: tuple[str, ...], text: str) -> Iterator[_Setting]:
    if isinstance(node, yaml.SequenceNode) and len(path) < MAX_DEPTH:
        for number, item in enumerate(node.value):
            yield from _settings_below(item, (*path, str(number)), text)
    if not isinstance(node, yaml.MappingNode) or len(path) >= MAX_DEPTH:
        return

    for key, value in node.value:
        inner_path = (*path, str(key.value))
        items = value.value if isinstance(value, yaml.SequenceNode) else [value]
        if value.start_mark.index < key.end_mark.index:  # an alias of an earlier value
            continue
        if not items or not all(isinstance(item, yaml.ScalarNode) for item in items):
            yield from _settings_below(value, inner_path, text)
            continue

        values = [item.value for item in items]
        is_block = isinstance(value, yaml.SequenceNode) and not value.flow_style
        place = slice(key.end_mark.index, (items[-1] if is_block else value).end_mark.index)
        yield _Setting(".".join(inner_path), values, place, f": {json.dumps(values)}" if is_block else text[place])


def _settings_by_line(text: str) -> Iterator[_Setting]:
    section = ""
    for line in _LINE.finditer(text):
        section = line["section"] or section
        if line["key"]:
            values = [value.strip(" \t\r\n\"'") for value in line["value"].strip("[]").split(",")]
            yield _Setting(f"{section}.{line['key']}".lstrip("."), values, slice(*line.span("value")), line["value"])
