"""Algorithms installed on this machine as files, found by name and verified by their identity.

A user's file may only import installed packages, so its SHA-256 and Murmur's version identify its code. The file is
read only once, so that the code that runs is the code that was hashed. Included files are identified by their revision.

A *reference* is "path/to/file.py", or "path/to/file.py:Class" for a file with several algorithms.
"""

import sys
from annotationlib import Format, ForwardRef
from collections.abc import Mapping
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any, get_type_hints

from murmur.protocol.algorithms import CustomAlgorithm
from murmur.protocol.encoding import sha256_hex
from murmur.protocol.errors import OperatorError

from .revisions import REVISIONS, identity

if TYPE_CHECKING:  # imports torch
    from .base import Algorithm

INCLUDED_ALGORITHMS = Path(__file__).parents[2] / "algorithms"  # included in Murmur
STUDIES = Path(__file__).parents[2] / "studies"


def installed(files: Mapping[str, str]) -> dict[str, str]:
    """Return the references of all algorithms by name: Murmur's own, and the settings' `files`, which override them."""
    return {name: str(_included_file(name)) for name in REVISIONS} | dict(files)


def included_name(reference: str) -> str | None:
    """Return the recipe name of a file that is included in Murmur; None for any other file, also for a copy."""
    path = _path_of(reference)
    for name in (path.stem, f"study.{path.stem}", f"model.{path.stem}"):
        if name in REVISIONS and _included_file(name).resolve() == path.resolve():
            return name
    return None


def digest(reference: str) -> str:
    """Return an algorithm's identity: the SHA-256 of a user's file, or the value for an included one's revision.

    This does not import torch. It raises OperatorError if the file can't be read.
    """
    name = included_name(reference)
    return identity(name) if name else sha256_hex(_read_source(reference))


def mismatch(reference: str, sha256: str) -> str:
    """Explain why this file can't serve a run whose algorithm has the identity `sha256`, and name the remedy."""
    if name := included_name(reference):
        return (
            f"this release of Murmur has revision {REVISIONS[name]} of {name} ({identity(name)[:12]}…), the run has "
            f"another revision or file ({sha256[:12]}…): install the release or file that started the run, or start a "
            "new run"
        )
    return (
        f"{_path_of(reference).name} has the SHA-256 {digest(reference)[:12]}… here, the run's has {sha256[:12]}…: "
        "install the same file, once you have read it"
    )


def load(reference: str, custom: CustomAlgorithm) -> Algorithm:
    """Create a file's algorithm with the run's options; raise OperatorError if the file differs from the run's."""
    return make(reference, custom.options, sha256=custom.sha256)


def make(reference: str, options: Mapping[str, Any], *, sha256: str = "") -> Algorithm:
    """Import a file and create its algorithm.

    Args:
        reference: "path/to/file.py" or "path/to/file.py:Class".
        options: The values of the algorithm's fields.
        sha256: The expected identity, which is checked before any code runs; empty to accept any.

    Raises:
        OperatorError: The identity differs, the file can't be imported or has no algorithm, or an option is invalid.
    """
    name = included_name(reference)
    source = _read_source(reference)
    file_hash = sha256_hex(source)
    actual_identity = identity(name) if name else file_hash
    if sha256 and sha256 != actual_identity:
        raise OperatorError(mismatch(reference, sha256))

    module = _import_source(reference, source, file_hash)
    return with_options(_find_class(reference, module), options)


def with_options(cls: type[Algorithm], options: Mapping[str, Any]) -> Algorithm:
    """Create an algorithm from options that are validated by its fields' types; raise OperatorError for bad ones."""
    from pydantic import TypeAdapter, ValidationError

    fields: dict[str, Any] = getattr(cls, "__dataclass_fields__", {})
    unknown = next((name for name in options if name not in fields), None)
    if unknown:
        raise OperatorError(f"{cls.__name__} has no option {unknown!r}; it has: {', '.join(fields) or 'none'}")

    try:
        checked = {name: TypeAdapter(_field_type(cls, name)).validate_python(value) for name, value in options.items()}
        return cls(**checked)
    except ValidationError as error:
        raise OperatorError(f"an option of {cls.__name__} is wrong: {error.errors()[0]['msg']}") from None
    except TypeError as error:
        raise OperatorError(f"{cls.__name__} cannot be created: {error}") from None


def _field_type(cls: type[Any], name: str) -> Any:
    """Return the type of an option; `Any` if it is only imported under `TYPE_CHECKING`."""
    annotation = get_type_hints(cls, format=Format.FORWARDREF)[name]
    return Any if isinstance(annotation, ForwardRef) else annotation


def _included_file(name: str) -> Path:
    if "." in name:  # "study.table" and "model.evaluation" are both in studies/
        return STUDIES / f"{name.partition('.')[2]}.py"
    return INCLUDED_ALGORITHMS / f"{name}.py"


def _path_of(reference: str) -> Path:
    """Return the file of a reference, without its ":Class"."""
    file, _, class_name = reference.rpartition(":")
    names_class = file.endswith(".py") and class_name.isidentifier()
    return Path(file if names_class else reference)


def _read_source(reference: str) -> bytes:
    try:
        return _path_of(reference).read_bytes()
    except OSError as error:
        raise OperatorError(f"the algorithm's file cannot be read: {error}") from None


def _import_source(reference: str, source: bytes, sha256: str) -> ModuleType:
    """Import a module from exactly these bytes. It is cached under their SHA-256, so an edited file runs again."""
    name = f"murmur_algorithm_{sha256[:16]}"
    if name in sys.modules:
        return sys.modules[name]

    module = ModuleType(name)
    module.__file__ = str(_path_of(reference))
    sys.modules[name] = module  # required by dataclasses
    try:
        exec(compile(source, module.__file__, "exec", dont_inherit=True), module.__dict__)
    except Exception as error:
        del sys.modules[name]
        raise OperatorError(
            f"importing {_path_of(reference).name} failed: {type(error).__name__}: {error}. An algorithm's file "
            "imports installed packages only"
        ) from error
    return module


def _find_class(reference: str, module: ModuleType) -> type[Algorithm]:
    """Return the subclass of `Algorithm` that the reference names, or else the only one that the module defines."""
    from .base import Algorithm

    classes = {
        name: value
        for name, value in vars(module).items()
        if isinstance(value, type) and issubclass(value, Algorithm) and value.__module__ == module.__name__
    }
    path = _path_of(reference)
    class_name = reference.removeprefix(f"{path}").lstrip(":")
    if class_name:
        if class_name not in classes:
            raise OperatorError(f"{path.name} has no algorithm {class_name!r}; it has: {', '.join(classes) or 'none'}")
        return classes[class_name]

    if len(classes) != 1:
        contents = "none"
        if classes:
            contents = f"several: {', '.join(classes)}. Name one, as in {path.name}:{next(iter(classes))}"
        raise OperatorError(f"{path.name} should have one subclass of murmur.Algorithm, and has {contents}")
    return next(iter(classes.values()))
