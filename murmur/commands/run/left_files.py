"""The files beside a task's code that its offer lacks."""

import ast
import os
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from pathlib import Path

from murmur.offering import python_trees
from murmur.protocol.offers import Offer
from murmur.protocol.project_files import SETTINGS_SUFFIXES

_SUFFIXES = (*SETTINGS_SUFFIXES, ".json")
# What most projects have, and no task reads.
_PROJECT_FILES = (
    *(".*", "__pycache__", "*.egg-info", "*.ipynb", "*.lock", "*.log", "*.md", "*.rst"),
    "murmur-data",  # a coordinator's keys and database
    "outputs",  # Hydra's, also from the start that has found the offer's files
    *("LICEN[CS]E*", "README*", "Dockerfile", "Makefile", "pyproject.toml", "requirements*.txt"),
)


@dataclass(frozen=True, kw_only=True, slots=True)
class LeftFiles:
    """What stays on the author's machine, by real paths.

    Attributes:
        named_settings: Files of settings whose names are in the code, which therefore probably reads them.
        others: The other files, and the folders of which nothing is offered. Files of settings come first.
    """

    named_settings: list[Path]
    others: list[Path]


def find_left_files(offer: Offer, folder: Path, used: Collection[Path] = ()) -> LeftFiles:
    """Return what an offer lacks of its task's folder, except for the paths that the author has `used` otherwise."""
    offered = {folder / name for name in offer.files}
    accounted_for = {*offered, *(Path(os.path.realpath(path)) for path in used)}
    offered_folders = {parent for file in offered for parent in file.parents if parent.is_relative_to(folder)}
    entries = {entry for parent in offered_folders for entry in parent.iterdir()}
    left = {entry for entry in entries - accounted_for - offered_folders if not _is_project_file(entry)}

    # The code may join a name with any of these folders.
    places = [*offered_folders, *filter(os.path.isdir, left)]
    candidates = {Path(os.path.normpath(place / name)) for name in _settings_names(offer) for place in places}
    named = {path for path in candidates - accounted_for if os.path.isfile(path)}

    others = sorted(left - named, key=lambda path: (path.suffix not in _SUFFIXES, path))
    return LeftFiles(named_settings=sorted(named), others=others)


def _is_project_file(path: Path) -> bool:
    is_environment = os.path.exists(path / "pyvenv.cfg")
    return is_environment or any(map(path.match, _PROJECT_FILES))


def _settings_names(offer: Offer) -> Iterator[str]:
    """Yield the code's strings that look like the relative path of a file of settings."""
    for tree in python_trees(offer.files):
        for node in ast.walk(tree):
            text = node.value if isinstance(node, ast.Constant) else None
            if isinstance(text, str) and text.endswith(_SUFFIXES):
                yield text.lstrip("/")  # as in f"{folder}/config.json"
