"""Makes an offer from the files of a task on this machine."""

import ast
import sys
import tokenize
from collections.abc import Iterator, Mapping, Sequence
from importlib.metadata import packages_distributions
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from pydantic import ValidationError

from murmur.engine.task.task_code import code_files
from murmur.protocol.errors import OperatorError
from murmur.protocol.offers import MAX_BYTES, ROOT_MARKER, Offer
from murmur.protocol.project_files import SETTINGS_SUFFIXES
from murmur.protocol.recipes.inputs import Feature, InputKind
from murmur.protocol.task_references import split_reference


def make_offer(
    task: str, reference: str, requirements: Sequence[str] = (), include: Sequence[Path] = (), root: Path | None = None
) -> Offer:
    """Return the offer of a task's file and of the files that it imports from its folder. Nothing is imported.

    Args:
        task: The name of the open task at the sites.
        reference: "path/to/file.py:Class", or a script's file.
        requirements: Such as "monai>=1.4". Other packages that the files import are required in any version.
        include: Further text files below the task's folder. Of a folder, only code and settings are taken, so that no
            data is sent by accident.
        root: The project's folder, if files are above the task's own, as "configs" is for "src/train.py".

    Raises:
        OperatorError: The files can't be read or offered.
    """
    InputKind.of(reference).require(Feature.OFFER)
    source, class_name = split_reference(reference)
    main_file = task_file(reference)
    if main_file.suffix != ".py" or not main_file.is_file():
        raise OperatorError(f"{reference} can't be offered: name an existing file and its class, as in task.py:Heart")

    included = [file for path in include for file in _included_files(path)]
    code = code_files(reference, [file for file in included if file.suffix == ".py"])
    if not code:
        raise OperatorError(f"{source} or a file that it imports is not valid Python: `python {source}` shows where")
    root = root or main_file.parent
    if (root / ROOT_MARKER).is_file():
        included.append(root / ROOT_MARKER)
    files = {_name_of(path, root): _read(path) for path in sorted({*code, *included})}

    try:
        own_reference = f"{_name_of(main_file, root)}:{class_name}"
        offer = Offer(task=task, reference=own_reference, files=files, requirements=(*requirements,))
        named = {canonicalize_name(Requirement(text).name) for text in offer.requirements}
        all_requirements = sorted({*requirements, *(_imported_packages(offer) - named)})
        return Offer.model_validate(offer.model_dump() | {"requirements": all_requirements})
    except ValidationError as error:
        problem = error.errors()[0]["msg"].removeprefix("Value error, ")
        raise OperatorError(f"{reference}: {problem}") from None


def task_file(reference: str) -> Path:
    """Return the real path of the file that a reference names."""
    source, _ = split_reference(reference)
    return Path(source).expanduser().resolve()


def python_trees(files: Mapping[str, str]) -> list[ast.AST]:
    """Return the syntax of the Python files among an offer's."""
    return [ast.parse(text.encode()) for name, text in files.items() if name.endswith(".py")]


def _included_files(path: Path) -> list[Path]:
    """Return the files that a path stands for. A link to a file keeps its own name."""
    if path.is_file():
        return [path.parent.resolve() / path.name]
    if not path.is_dir():
        raise OperatorError(f"there is no file or folder {path} to include")

    files = [*_code_and_settings(path.resolve())]
    if not files:
        raise OperatorError(f"the folder {path} has no code or settings: include each other file by its own name")
    return files


def _name_of(path: Path, folder: Path) -> str:
    if not path.is_relative_to(folder):
        raise OperatorError(f"{path} is outside the task's folder: move it there, or make it a package that sites have")
    return path.relative_to(folder).as_posix()


def _code_and_settings(folder: Path) -> Iterator[Path]:
    """Yield the code and settings below a folder, without hidden files such as a notebook's checkpoints."""
    for file in folder.rglob("*"):
        is_hidden = any(part.startswith(".") for part in file.relative_to(folder).parts)
        if file.suffix in (".py", *SETTINGS_SUFFIXES) and file.is_file() and not is_hidden:
            yield file


def _read(path: Path) -> str:
    """Return a file's text without a byte order mark, and with the line endings that Python sees."""
    if path.stat().st_size > MAX_BYTES:
        raise OperatorError(f"{path} has more than the 1 MB of an offer: sites must install larger packages")
    try:
        with tokenize.open(path) as file:
            return file.read()
    except SyntaxError, UnicodeError:
        raise OperatorError(f"{path} can't be offered: an offer has only text in UTF-8") from None


def _imported_packages(offer: Offer) -> set[str]:
    """Return the distributions that the files always import, as they are called on this machine."""
    task_folder = offer.reference.rpartition("/")[0]
    names = {*offer.files, *(name.removeprefix(f"{task_folder}/") for name in offer.files)}
    own_modules = {name.partition("/")[0].removesuffix(".py") for name in names}
    modules = {module for tree in python_trees(offer.files) for module in _unconditional_imports(tree)}
    modules -= {"murmur", *own_modules, *sys.stdlib_module_names}

    distributions_by_module = packages_distributions()
    packages = set[str]()
    for module in modules:
        distributions = {canonicalize_name(name) for name in distributions_by_module.get(module, [module])}
        if len(distributions) == 1:  # several share a namespace, such as `google`
            packages |= distributions
    return packages


def _unconditional_imports(node: ast.AST) -> Iterator[str]:
    """Yield the top-level modules of absolute imports that are not within `if` or `try`."""
    if isinstance(node, ast.Import):
        yield from (alias.name.partition(".")[0] for alias in node.names)
    elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
        yield node.module.partition(".")[0]
    elif not isinstance(node, ast.If | ast.Try | ast.expr):
        for child in ast.iter_child_nodes(node):
            yield from _unconditional_imports(child)
