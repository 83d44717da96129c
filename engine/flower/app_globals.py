"""Undoes what a call outside training leaves in an app's global variables.

Flower runs a ServerApp in a process of its own. Apps rely on that: they keep a data set in a global variable, which the
first call fills. Importing the modules twice would not do, because they may patch libraries as they are imported.
"""

import copy
import importlib.util
import os
import sys
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType
from typing import Any


@contextmanager
def restoring_globals(reference: str) -> Generator[None]:
    """Restore the variables of the app's loaded modules after the block, and the members of its lists, dicts and sets.

    The app's modules are those beside the one that the reference names.
    """
    folders = _app_folders(reference)
    modules = [module for name, module in [*sys.modules.items()] if _is_of_app(name, module, folders)]
    variables = [(vars(module), dict(vars(module))) for module in modules]
    containers = [(value, copy.copy(value)) for _, saved in variables for value in _containers_in(saved)]
    try:
        yield
    finally:
        for current, saved in variables:
            submodules = {name: value for name, value in current.items() if isinstance(value, ModuleType)}
            for name in current.keys() - saved.keys() - submodules.keys():
                del current[name]
            current.update(saved)
        for container, members in containers:
            container.clear()
            refill = container.extend if isinstance(container, list) else container.update
            refill(members)


def _containers_in(variables: dict[str, Any]) -> list[Any]:
    values = (value for name, value in variables.items() if not name.startswith("__"))
    containers = (value for value in values if type(value) in (list, dict, set))
    return [value for value in containers if value is not sys.modules and value is not sys.path]


def _app_folders(reference: str) -> tuple[str, ...]:
    """Return the folder that has the module or its package, or only the package's own if it is an installed one."""
    source = reference.rpartition(":")[0]
    if source.endswith(".py"):
        return (f"{Path(source).expanduser().resolve().parent}{os.sep}",)
    try:
        spec = importlib.util.find_spec(source.partition(".")[0])
    except ImportError, ValueError:
        spec = None
    if spec is None:
        return ()
    locations = [Path(place) for place in spec.submodule_search_locations or [spec.origin or ""]]
    return tuple(f"{place if _is_installed(str(place)) else place.parent}{os.sep}" for place in locations)


def _is_of_app(name: str, module: Any, folders: tuple[str, ...]) -> bool:
    package = name.partition(".")[0]
    if package in ("__main__", "murmur") or package in sys.stdlib_module_names:
        return False
    file = getattr(module, "__dict__", {}).get("__file__")  # a lazy module would import something for an attribute
    if not isinstance(file, str):
        return False
    return any(file.startswith(folder) and not _is_installed(file.removeprefix(folder)) for folder in folders)


def _is_installed(path: str) -> bool:
    """Return whether a path leads into an environment, which may lie in an app's folder."""
    return not {"site-packages", "dist-packages"}.isdisjoint(path.split(os.sep))
