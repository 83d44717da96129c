"""`--each`: gives every site of `murmur up` or `murmur simulate` its own file or folder."""

import glob
import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, cast

from .errors import OperatorError
from .task_references import FOLDER_OPTION

EACH_OPTION = "murmur_each"  # among a command's options: the sites' paths
PLACEHOLDER = "{}"


def find_paths(patterns: Sequence[str]) -> list[str]:
    """Return the absolute paths that these names or patterns stand for."""
    paths: list[str] = []
    for pattern in map(os.path.expanduser, patterns):
        found = [pattern] if os.path.exists(pattern) else sorted(glob.glob(pattern))
        if not found:
            raise OperatorError(f"--each {pattern}: there is no such file or folder")
        paths += map(os.path.abspath, found)
    if len(set(paths)) < 2:
        raise OperatorError(
            "--each needs several files or folders: repeat it, or quote a pattern such as 'sites/*.csv'"
        )
    return [*dict.fromkeys(paths)]


def options_by_site(options: Mapping[str, Any], *, is_script: bool) -> dict[str, dict[str, Any]]:
    """Return each site's options, in which its path replaces "{}". Without that, a script runs in the site's folder."""
    common = dict(options)
    paths: list[str] = common.pop(EACH_OPTION)
    by_site: dict[str, dict[str, Any]] = {}
    for name, path in zip(_site_names(paths), paths, strict=True):
        own = {key: _with_path(value, path) for key, value in common.items()}
        if own == common:
            if not is_script or not os.path.isdir(path):
                example = "-- --data {}" if is_script else "-o data={}"
                raise OperatorError(f"say where each site's path goes, as in {example}")
            own[FOLDER_OPTION] = path
        by_site[name] = own
    return by_site


def _site_names(paths: Sequence[str]) -> list[str]:
    """Name the sites after their files, or else after their folders, or else by number."""
    for words in ([Path(path).stem for path in paths], [Path(path).parent.name for path in paths]):
        names = [re.sub("[^a-z0-9]+", "-", word.lower()).strip("-")[:60] for word in words]
        if len(set(names) - {"", "client", "coordinator", "logs"}) == len(paths):  # `up` has folders of these names
            return names
    return [f"site-{number}" for number in range(1, len(paths) + 1)]


def _with_path(value: Any, path: str) -> Any:
    if isinstance(value, list):
        return [_with_path(member, path) for member in cast(list[Any], value)]
    if value == {}:  # `-o data={}` is a table in TOML
        return path
    return value.replace(PLACEHOLDER, path) if isinstance(value, str) else value
