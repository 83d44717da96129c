"""Algorithms installed on this machine as files, found by name and verified by their hash.

A file may only import installed packages, so its SHA-256 and Murmur's version identify its code. The file is read only
once, so that the code that runs is the code that was hashed.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any

from murmur.protocol.algorithms import CustomAlgorithm
from murmur.protocol.encoding import sha256_hex
from murmur.protocol.errors import OperatorError

if TYPE_CHECKING:  # imports torch
    from .base import Algorithm

PAGES = Path(__file__).parents[2] / "algorithms"  # included in Murmur
STUDIES = Path(__file__).parents[2] / "studies"
OF_STUDIES = ("regression", "statistics", "curves", "trees", "network")  # files there; in recipes study.trees etc.


def installed(files: Mapping[str, str]) -> dict[str, str]:
    """Paths of all algorithms by name: those of the settings, and Murmur's own.

    files: by name, "path/to/file.py" or "path/to/file.py:Class".
    """
    own = {path.stem: str(path) for path in sorted(PAGES.glob("*.py")) if not path.stem.startswith("_")}
    own |= {f"study.{name}": str(STUDIES / f"{name}.py") for name in OF_STUDIES}
    return own | dict(files)


def digest(reference: str) -> str:
    """SHA-256 of an algorithm's file, without importing torch. Raises OperatorError if it can't be read."""
    return sha256_hex(_read(reference))


def load(reference: str, wanted: CustomAlgorithm) -> Algorithm:
    """The algorithm of a file, with the run's options; raises OperatorError if the file differs from the run's."""
    return make(reference, wanted.options, sha256=wanted.sha256)


def make(reference: str, options: Mapping[str, Any], *, sha256: str = "") -> Algorithm:
    """The algorithm of a file. sha256: the expected hash, if not empty.

    Raises OperatorError for another hash, a file that can't be imported or has no algorithm, and invalid options.
    """
    text = _read(reference)
    found = sha256_hex(text)
    if sha256 and found != sha256:
        raise OperatorError(
            f"{_path(reference).name} has the SHA-256 {found[:12]}… here, the run's has {sha256[:12]}…: install the "
            "same file"
        )
    kind = _class(reference, _module(reference, text, found))
    return with_options(kind, options)


def with_options(kind: type[Algorithm], options: Mapping[str, Any]) -> Algorithm:
    """An algorithm with these options; raises OperatorError for unknown or invalid ones."""
    from pydantic import TypeAdapter, ValidationError

    fields: dict[str, Any] = getattr(kind, "__dataclass_fields__", {})
    if unknown := next((name for name in options if name not in fields), None):
        raise OperatorError(f"{kind.__name__} has no option {unknown!r}; it has: {', '.join(fields) or 'none'}")
    try:
        checked = {name: TypeAdapter(_type(kind, name)).validate_python(value) for name, value in options.items()}
        return kind(**checked)
    except ValidationError as error:
        raise OperatorError(f"an option of {kind.__name__} is wrong: {error.errors()[0]['msg']}") from None
    except TypeError as error:
        raise OperatorError(f"{kind.__name__} cannot be made: {error}") from None


def _type(kind: type[Any], name: str) -> Any:
    from typing import get_type_hints

    return get_type_hints(kind)[name]


def _path(reference: str) -> Path:
    where, _, name = reference.rpartition(":")
    return Path(where if where.endswith(".py") and name.isidentifier() else reference)


def _read(reference: str) -> bytes:
    try:
        return _path(reference).read_bytes()
    except OSError as error:
        raise OperatorError(f"the algorithm's file cannot be read: {error}") from None


def _module(reference: str, text: bytes, sha256: str) -> ModuleType:
    """Import the file's module from exactly these bytes."""
    name = f"murmur_algorithm_{sha256[:16]}"
    if name in sys.modules:
        return sys.modules[name]
    module = ModuleType(name)
    module.__file__ = str(_path(reference))
    sys.modules[name] = module  # required by dataclasses
    try:
        exec(compile(text, module.__file__, "exec", dont_inherit=True), module.__dict__)
    except Exception as error:
        del sys.modules[name]
        raise OperatorError(
            f"importing {_path(reference).name} failed: {type(error).__name__}: {error}. An algorithm's file imports "
            "installed packages only"
        ) from error
    return module


def _class(reference: str, module: ModuleType) -> type[Algorithm]:
    from .base import Algorithm

    kinds = {
        name: value
        for name, value in vars(module).items()
        if isinstance(value, type) and issubclass(value, Algorithm) and value.__module__ == module.__name__
    }
    wanted, path = reference.removeprefix(f"{_path(reference)}").lstrip(":"), _path(reference)
    if wanted:
        if wanted not in kinds:
            raise OperatorError(f"{path.name} has no algorithm {wanted!r}; it has: {', '.join(kinds) or 'none'}")
        return kinds[wanted]
    if len(kinds) != 1:
        said = f"several: {', '.join(kinds)}. Name one, as in {path.name}:{next(iter(kinds))}" if kinds else "none"
        raise OperatorError(f"{path.name} should have one subclass of murmur.Algorithm, and has {said}")
    return next(iter(kinds.values()))
