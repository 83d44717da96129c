"""What a script's source shows without running it."""

import ast
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from murmur.protocol.errors import OperatorError
from murmur.protocol.system.murmur_calls import murmur_calls

from ..shared.pipelines import MODULES
from ..task.check_result import CheckResult
from ..task.task_code import code_files
from .unfreezing import may_unfreeze
from .unshared import unshared_values

ANY_NAME = "**"  # stands for those of `murmur.report(**metrics)`
# They take seconds to import, and a process may fork after that.
LARGE_LIBRARIES = (
    *("datasets", "lightning", "matplotlib", "monai", "pandas", "pytorch_lightning", "scipy", "seaborn", "sklearn"),
    *("timm", "torchmetrics", "torchvision", "transformers"),
)


class Source(NamedTuple):
    """A script with the files that it imports from its folder.

    Attributes:
        reported_names: Those that it passes to `murmur.report`.
        project: The folder from which `python -m` would start it, if it imports its own package.
        words: The names of its variables, attributes and modules.
        calls_synchronize: Whether it says itself where its rounds end.
        unfreezes: Whether it may unfreeze parameters once its loop has begun.
        large_imports: Those that may be done before it starts, as pairs of a module and a member.
    """

    reported_names: tuple[str, ...]
    project: Path | None
    words: frozenset[str]
    calls_synchronize: bool
    unfreezes: bool
    large_imports: tuple[tuple[str, str], ...]
    warnings: tuple[CheckResult, ...]


def read_script(file: Path) -> Source:
    """Return what a script's files show.

    Raises:
        OperatorError: The script is missing, or never joins a run. It would first train alone to its end.
    """
    if not file.is_file():
        raise OperatorError(f"there is no file {file}", summary="the script's file is missing") from FileNotFoundError()

    files = code_files(str(file))
    project = _project_of(file) if files else None
    if project is not None:
        files |= code_files(str(file), imports_from=project)
    tree_by_file = {path: ast.parse(path.read_bytes()) for path in files}
    trees = [*tree_by_file.values()]
    calls = [call for tree in trees for call in murmur_calls(tree)]
    if trees and not any(name in ("epochs", "join") for name, _ in calls):  # without trees, Python reports the error
        classes = [node.name for node in trees[0].body if isinstance(node, ast.ClassDef) and _is_task_class(node)]
        if classes:
            raise OperatorError(
                f"{file.name} has a task: name its class, as in {file.name}:{classes[0]}"
            ).without_data()
        raise OperatorError(
            f"{file.name} does not join a run: import murmur, and write its loop as `for epoch in "
            "murmur.epochs(range(n), model, train_loader):`, or call `murmur.join(trainer)`"
        ).without_data()

    keywords = (keyword for name, call in calls if name == "report" for keyword in call.keywords)
    words = frozenset(word for tree in trees for word in _words_in(tree))
    imports = [*_large_imports(trees, file.parent)]
    if "sklearn" in words:  # Murmur watches the fits of these
        imports += [(f"sklearn.{module}", "") for module in MODULES.values()]
    return Source(
        reported_names=tuple(dict.fromkeys(keyword.arg or ANY_NAME for keyword in keywords)),
        project=project,
        words=words,
        calls_synchronize=any(name == "synchronize" for name, _ in calls),
        unfreezes=any(map(may_unfreeze, trees)),
        large_imports=() if words & {"environ", "load_dotenv"} else tuple(imports),  # imports read such variables
        warnings=tuple(warning for path, tree in tree_by_file.items() for warning in unshared_values(path.name, tree)),
    )


def _project_of(file: Path) -> Path | None:
    """Return the folder above `src` for a script `src/models/train.py` with an import such as `src.data`."""
    packages = set[str]()
    for node in ast.walk(ast.parse(file.read_bytes())):
        if isinstance(node, ast.Import):
            packages |= {alias.name.partition(".")[0] for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and node.module:
            packages.add(node.module.partition(".")[0])
    own_packages = {name for name in packages - {"murmur"} if not (file.parent / f"{name}.py").exists()}
    return next((folder.parent for folder in file.parents if folder.name in own_packages), None)


def _large_imports(trees: Iterable[ast.Module], folder: Path) -> Iterator[tuple[str, str]]:
    libraries = {
        name for name in LARGE_LIBRARIES if not (folder / f"{name}.py").exists() and not (folder / name).exists()
    }
    for statement in (statement for tree in trees for statement in tree.body):
        match statement:
            case ast.Import(names=aliases):
                imports = [(alias.name, "") for alias in aliases]
            case ast.ImportFrom(module=str(module), names=aliases, level=0):
                imports = [(module, alias.name) for alias in aliases]
            case _:
                continue
        yield from (pair for pair in imports if pair[0].partition(".")[0] in libraries)


def _words_in(tree: ast.AST) -> Iterator[str]:
    for node in ast.walk(tree):
        match node:
            case ast.Name(id=word) | ast.Attribute(attr=word) | ast.alias(name=word) | ast.ImportFrom(module=str(word)):
                yield from word.split(".")
            case _:
                pass


def _is_task_class(node: ast.ClassDef) -> bool:
    methods = {member.name for member in node.body if isinstance(member, ast.FunctionDef)}
    return {"model", "data"} <= methods
