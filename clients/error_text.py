"""Texts of errors: complete for users at the site, and without data for the coordinator.

An exception's message may contain a table's cell. So by default, only its class, the line of the task's code, and
Murmur's own message without its values leave the site.
"""

from __future__ import annotations

import ast
import linecache
import re
import sys
import traceback
from functools import lru_cache
from pathlib import Path

from murmur.protocol.errors import MurmurError, without_markers
from murmur.protocol.reasons import WITHOUT_VALUES, Reason

_ROOT = Path(__file__).resolve().parents[1]
_FOLDERS = "aggregation clients murmur privacy protocol rounds simulation studies tables tasks"
_OURS = {_ROOT / name for name in _FOLDERS.split()}
VALUE = "{}"  # in a template
_LETTERS = "XYZUVWABCDEFGH"
# Values that a sentence does not need: in parentheses, as a last clause, appended to a word, or a task's name.
_NEEDLESS = re.compile(
    r"(?<!,)(?<! as) \([^()]*\{\}[^()]*\)|(?:; [\w ]+)?(?:: \{\})+$"
    r"|(?<=[a-z}])\{\}|(?<=\})…|(?<=\bthe task) \{\}(?= failed)"
)


def headline(error: BaseException) -> str:
    """An error in one line for users at the site: its class, its message, the line of the task's code, and notes."""
    cause = error.__cause__ if isinstance(error, MurmurError) and error.__cause__ else error
    if isinstance(cause, MurmurError):
        return cause.detail
    at = _task_frame(cause)
    message = str(cause).rstrip(".")
    code = f": `{(at.line or linecache.getline(at.filename, at.lineno or 0)).strip()}`" if at else ""
    line = type(cause).__name__ + (f": {message}" if message else "") + (f" at {_place(at)}{code}" if at else "")
    return "; ".join([line, *(note for note in getattr(cause, "__notes__", ()) if "\n" not in note)])


def traceback_text(error: BaseException) -> str:
    """An error with its traceback, for a log."""
    return without_markers("".join(traceback.format_exception(error)).strip())


def public_text(error: BaseException) -> str:
    """The part of an error that a coordinator may read, if its message could contain data."""
    frames = traceback.extract_tb(error.__traceback__)
    message = ""
    if isinstance(error, MurmurError) and frames and _is_ours(Path(frames[-1].filename)):
        if "public" in error.facts:
            return str(error.facts["public"])
        message = _own_message(error, frames[-1])
    if not message:
        at = _task_frame(error) or next(reversed(frames), None)
        kind = error.title if isinstance(error, MurmurError) else type(error).__name__
        return kind + (f" ({_place(at)})" if at else "")
    cause = error.__cause__
    return f"{message}: {public_text(cause)}" if cause and not isinstance(cause, MurmurError) else message


def without_values(template: str) -> str:
    """A template as a whole sentence: a value that it needs becomes a letter, and the end says where to find it."""
    first, *rest = _NEEDLESS.sub("", template).split(VALUE)
    letters = [_LETTERS[i % len(_LETTERS)] for i in range(len(rest))]
    sentence = first + "".join(letter + text for letter, text in zip(letters, rest, strict=True))
    if not re.search("[a-z]", sentence):
        return ""
    return f"{sentence} (the site's log has {', '.join(letters)})" if letters else sentence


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


def _own_message(error: MurmurError, at: traceback.FrameSummary) -> str:
    """The message of an error that Murmur raised, without its values; empty if its template is unknown.

    Unless it is in the table of reasons, the template is read from the source code.
    """
    if isinstance(error.detail, Reason) and (code := error.detail.code):
        return WITHOUT_VALUES.get(code) or without_values(re.sub(r"\{.+?\}", VALUE, code.value))
    templates = [text for first, last, text in _templates(at.filename) if first <= (at.lineno or 0) <= last]
    return without_values(templates[-1]) if templates else ""


@lru_cache(maxsize=8)
def _templates(file: str) -> tuple[tuple[int, int, str], ...]:
    """First line, last line and template of each `raise Kind("…")` in a file, in order."""
    try:
        tree = ast.parse(Path(file).read_bytes())
    except (OSError, SyntaxError, ValueError):
        return ()
    rows: list[tuple[int, int, str]] = []
    for node in ast.walk(tree):
        if isinstance(node, ast.Raise) and isinstance(node.exc, ast.Call) and node.exc.args:
            rows.append((node.lineno, node.end_lineno or node.lineno, _constant(node.exc.args[-1])))
    return tuple(sorted(rows))


def _constant(node: ast.expr) -> str:
    """The constant parts of an expression."""
    if isinstance(node, ast.Constant) and isinstance(node.value, str):
        return node.value
    if isinstance(node, ast.JoinedStr):
        return "".join(map(_constant, node.values))
    if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Add):
        return _constant(node.left) + _constant(node.right)
    return VALUE
