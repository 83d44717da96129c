"""Algorithms installed on this machine as files, found by name and verified by their identity.

A user's file may only import installed packages, so its SHA-256 and Murmur's version identify its code. The file is
read only once, so that the code that runs is the code that was hashed. Included files are identified by their revision.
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

from .revisions import REVISIONS, identity

if TYPE_CHECKING:  # imports torch
    from .base import Algorithm

PAGES = Path(__file__).parents[2] / "algorithms"  # included in Murmur
STUDIES = Path(__file__).parents[2] / "studies"


def installed(files: Mapping[str, str]) -> dict[str, str]:
    """Paths of all algorithms by name: those of the settings, and Murmur's own.

    files: by name, "path/to/file.py" or "path/to/file.py:Class".
    """
    return {name: str(_included_file(name)) for name in REVISIONS} | dict(files)


def included_name(reference: str) -> str | None:
    """The recipe name of a file that is included in Murmur; None for any other file, also for a copy."""
    path = _path(reference)
    names = (name for name in (path.stem, f"study.{path.stem}", f"model.{path.stem}") if name in REVISIONS)
    return next((name for name in names if _included_file(name).resolve() == path.resolve()), None)


def digest(reference: str) -> str:
    """An algorithm's identity: the SHA-256 of a user's file, or the value for an included one's revision.

    Doesn't import torch. Raises OperatorError if the file can't be read.
    """
    name = included_name(reference)
    return identity(name) if name else sha256_hex(_read(reference))


def mismatch(reference: str, sha256: str) -> str:
    """Why the file can't serve a run whose algorithm has another identity, and what helps."""
    if name := included_name(reference):
        return (
            f"this release of Murmur has revision {REVISIONS[name]} of {name} ({identity(name)[:12]}…), the run has "
            f"another revision or file ({sha256[:12]}…): install the release or file that started the run, or start a "
            "new run"
        )
    return (
        f"{_path(reference).name} has the SHA-256 {digest(reference)[:12]}… here, the run's has {sha256[:12]}…: "
        "install the same file, once you have read it"
    )


def load(reference: str, wanted: CustomAlgorithm) -> Algorithm:
    """The algorithm of a file, with the run's options; raises OperatorError if the file differs from the run's."""
    return make(reference, wanted.options, sha256=wanted.sha256)


def make(reference: str, options: Mapping[str, Any], *, sha256: str = "") -> Algorithm:
    """The algorithm of a file. sha256: the expected identity, if not empty.

    Raises OperatorError for another identity, a file that can't be imported or has no algorithm, or invalid options.
    """
    text = _read(reference)
    name = included_name(reference)
    file_hash = sha256_hex(text)
    if sha256 and sha256 != (identity(name) if name else file_hash):
        raise OperatorError(mismatch(reference, sha256))
    kind = _class(reference, _module(reference, text, file_hash))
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
        raise OperatorError(f"{kind.__name__} cannot be created: {error}") from None


def _type(kind: type[Any], name: str) -> Any:
    from typing import get_type_hints

    return get_type_hints(kind)[name]


def _included_file(name: str) -> Path:
    return STUDIES / f"{name.partition('.')[2]}.py" if "." in name else PAGES / f"{name}.py"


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
    wanted = reference.removeprefix(f"{_path(reference)}").lstrip(":")
    path = _path(reference)
    if wanted:
        if wanted not in kinds:
            raise OperatorError(f"{path.name} has no algorithm {wanted!r}; it has: {', '.join(kinds) or 'none'}")
        return kinds[wanted]
    if len(kinds) != 1:
        has = f"several: {', '.join(kinds)}. Name one, as in {path.name}:{next(iter(kinds))}" if kinds else "none"
        raise OperatorError(f"{path.name} should have one subclass of murmur.Algorithm, and has {has}")
    return next(iter(kinds.values()))
