"""Texts of errors: complete for users at the site, and without data for the coordinator.

An exception's message may contain a table's cell. So by default, only its class, the line of the task's code, and
Murmur's own message with "…" for each value leave the site.
"""

from __future__ import annotations

import ast
import linecache
import sys
import traceback
from functools import lru_cache
from pathlib import Path

from murmur.protocol.errors import ContractViolated, MurmurError, without_markers

_ROOT = Path(__file__).resolve().parents[1]
_OURS = {
    _ROOT / name
    for name in ("aggregation", "clients", "murmur", "privacy", "protocol", "rounds", "simulation", "studies", "tables")
}
VALUE = "…"


def headline(error: BaseException) -> str:
    """An error in one line for users at the site: its class, its message, the line of the task's code, and notes."""
    cause = error.__cause__ if isinstance(error, MurmurError) and error.__cause__ else error
    if isinstance(cause, MurmurError):
        return cause.detail
    at, said = _task_frame(cause), str(cause).rstrip(".")
    code = f": `{(at.line or linecache.getline(at.filename, at.lineno or 0)).strip()}`" if at else ""
    line = type(cause).__name__ + (f": {said}" if said else "") + (f" at {_place(at)}{code}" if at else "")
    return "; ".join([line, *(note for note in getattr(cause, "__notes__", ()) if "\n" not in note)])


def traceback_text(error: BaseException) -> str:
    """An error with its traceback, for a log."""
    return without_markers("".join(traceback.format_exception(error)).strip())


def public_text(error: BaseException) -> str:
    """The part of an error that a coordinator may read, if its message could contain data."""
    if isinstance(error, ContractViolated) and _own_sentence(error):
        return str(error.facts["public"])
    said = _own_sentence(error) if isinstance(error, MurmurError) else ""
    if not said:
        at = _task_frame(error) or next(reversed(traceback.extract_tb(error.__traceback__)), None)
        kind = error.title if isinstance(error, MurmurError) else type(error).__name__
        return kind + (f" ({_place(at)})" if at else "")
    said = said.removesuffix(f": {VALUE}")
    cause = error.__cause__
    return f"{said}: {public_text(cause)}" if cause and not isinstance(cause, MurmurError) else said


def _place(at: traceback.FrameSummary) -> str:
    return f"{Path(at.filename).name}, line {at.lineno}, in {at.name}"


def _task_frame(error: BaseException) -> traceback.FrameSummary | None:
    """The innermost frame in the task's own code, if there is one."""
    if isinstance(error, SyntaxError) and error.filename:
        return traceback.FrameSummary(error.filename, error.lineno, "the file", line=error.text or "")
    frames = reversed(traceback.extract_tb(error.__traceback__))
    return next((frame for frame in frames if _is_of_task(Path(frame.filename))), None)


def _is_of_task(path: Path) -> bool:
    """Whether a file belongs neither to Murmur, nor to Python, nor to an installed package."""
    if {"site-packages", "dist-packages", f"python{sys.version_info[0]}.{sys.version_info[1]}"} & set(path.parts):
        return False
    return path.suffix == ".py" and not _is_ours(path)


def _is_ours(path: Path) -> bool:
    return bool(_OURS & set(path.resolve().parents))


def _own_sentence(error: MurmurError) -> str:
    """The message of Murmur's `raise` statement with "…" for each value; empty for errors of a task.

    It is read from the source code, because an error only has the formatted message.
    """
    frames = traceback.extract_tb(error.__traceback__)
    if not frames or not _is_ours(Path(frames[-1].filename)):
        return ""
    found = [text for first, last, text in _sentences(frames[-1].filename) if first <= (frames[-1].lineno or 0) <= last]
    return found[-1] if found else ""


@lru_cache(maxsize=8)
def _sentences(file: str) -> tuple[tuple[int, int, str], ...]:
    """First line, last line and template of each `raise Kind("…")` in a file, in order."""
    try:
        tree = ast.parse(Path(file).read_bytes())
    except (OSError, SyntaxError, ValueError):
        return ()
    found: list[tuple[int, int, str]] = []
    for node in ast.walk(tree):
        if isinstance(node, ast.Raise) and isinstance(node.exc, ast.Call) and node.exc.args:
            found.append((node.lineno, node.end_lineno or node.lineno, _constant(node.exc.args[-1])))
    return tuple(sorted(row for row in found if row[2].strip(VALUE)))


def _constant(node: ast.expr) -> str:
    """The constant parts of an expression."""
    if isinstance(node, ast.Constant) and isinstance(node.value, str):
        return node.value
    if isinstance(node, ast.JoinedStr):
        return "".join(map(_constant, node.values))
    if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Add):
        return _constant(node.left) + _constant(node.right)
    return VALUE
