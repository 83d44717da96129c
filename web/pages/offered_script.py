"""Turns the files that somebody uploads on the page for a new run into an offer. They are only parsed, never run."""

import ast
import io
import tokenize
from collections.abc import Mapping

from pydantic import ValidationError

from murmur.protocol.errors import OperatorError
from murmur.protocol.offers import Offer
from murmur.protocol.system.murmur_calls import murmur_calls
from murmur.protocol.task_references import SCRIPT

from ..text.language import _


def offer_of_upload(task: str, uploads: Mapping[str, bytes]) -> Offer:
    """Return the offer of a script and the files beside it, which are given by name. Raises OperatorError."""
    files = {name: _text_of(name, content) for name, content in uploads.items()}
    trees = {name: _syntax_of(name, text) for name, text in files.items() if name.endswith(".py")}
    if not any(name in ("epochs", "join") for tree in trees.values() for name, _call in murmur_calls(tree)):
        raise OperatorError(_("No uploaded script calls murmur.epochs or murmur.join, so it would not join the run."))

    imported = {module for tree in trees.values() for module in _imported_modules(tree)}
    scripts = [name for name in trees if name.removesuffix(".py") not in imported]
    if len(scripts) != 1:
        raise OperatorError(_("Upload one script, with the files that it imports or reads."))

    try:
        return Offer(task=task, reference=f"{scripts[0]}:{SCRIPT}", files=files)
    except ValidationError as error:
        problem = error.errors()[0]
        if problem["loc"] == ("reference",):
            raise OperatorError(_("Rename {file}: use only letters, digits, - and _.", file=scripts[0])) from None
        raise OperatorError(problem["msg"].removeprefix("Value error, ")) from None


def _text_of(name: str, content: bytes) -> str:
    """Return a file's text without a byte order mark, and with the line endings that Python sees."""
    try:
        encoding, _lines = tokenize.detect_encoding(io.BytesIO(content).readline)
        return io.TextIOWrapper(io.BytesIO(content), encoding).read()
    except SyntaxError, UnicodeError:
        raise OperatorError(_("{file} is not text in UTF-8. An offer has only code and settings.", file=name)) from None


def _syntax_of(name: str, text: str) -> ast.Module:
    try:
        return ast.parse(text.encode())
    except (SyntaxError, ValueError, RecursionError, MemoryError) as error:
        raise OperatorError(_("{file} is not valid Python: {why}", file=name, why=error)) from None


def _imported_modules(tree: ast.Module) -> set[str]:
    modules = set[str]()
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            modules |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and node.module:
            modules.add(node.module)
    return modules
