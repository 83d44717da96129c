"""Output of commands: tables for users, a JSON document for programs, and errors with exit codes.

0 success · 1 failure · 2 wrong usage · 3 timeout · 4 the coordinator can't be reached or denies access · 130 Ctrl-C
"""

import codecs
import errno
import io
import json
import re
import sys
import unicodedata
from collections.abc import Generator, Iterable, Sequence
from contextlib import contextmanager
from datetime import datetime
from typing import Any, NoReturn

import typer
from rich.console import Console
from rich.table import Table
from rich.text import Text

from murmur.protocol.system.commands import command_line
from murmur.protocol.system.platforms import explain_missing_unix

FAILED = 1
USAGE = 2
TIMED_OUT = 3
UNREACHABLE = 4
INTERRUPTED = 130

FILE_ERRNOS = {  # errors that the user can correct: disk, path or permissions
    errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EROFS, errno.EACCES, errno.EPERM,
    errno.ENOENT, errno.ENOTDIR, errno.EISDIR, errno.ENAMETOOLONG,
}  # fmt: skip


class Terminal(Console):
    """A console that shows control characters instead of executing them.

    Names come from other users: an escape sequence in one could hide its row.
    """

    def render_str(self, text: str, **options: Any) -> Text:  # pyright: ignore[reportIncompatibleMethodOverride]
        return super().render_str(_escape_controls(text), **options)


out = Terminal(highlight=False, emoji=False)
err = Terminal(stderr=True, highlight=False, emoji=False)


def replace_unprintable() -> None:
    """Replace characters that the terminal's encoding lacks by similar ones or "?", instead of failing."""
    codecs.register_error("murmur.similar", _replace_by_similar)
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="murmur.similar")


def _replace_by_similar(error: UnicodeError) -> tuple[str, int]:
    """Handle an encoding error: return the replacement text, and the position at which encoding continues."""
    if not isinstance(error, UnicodeEncodeError):
        raise error
    return error.object[error.start : error.end].translate(_REPLACEMENTS), error.end


@contextmanager
def exit_on_error() -> Generator[None]:
    """Convert errors of Murmur, timeouts and file errors to one line and an exit code.

    Others keep their traceback. That of an error in a task's code has none of Murmur's frames.
    """
    from murmur.protocol.errors import MurmurError

    try:
        with explain_missing_unix("this command"):
            yield
    except MurmurError as error:
        fail(error.detail_with_notes, _exit_code(error))
    except TimeoutError as error:
        fail(str(error), TIMED_OUT)
    except Exception as error:
        from murmur.engine.task.error_text import task_failure_text

        if text := task_failure_text(error):
            fail(f"the task failed: {text}")
        if isinstance(error, OSError) and error.errno in FILE_ERRNOS:
            fail(f"{error.filename}: {error.strerror}" if error.filename else f"{error.strerror}")
        raise


def _exit_code(error: Exception) -> int:
    from murmur.protocol.errors import NotAllowed, NotAuthenticated, Unavailable

    return UNREACHABLE if isinstance(error, NotAuthenticated | NotAllowed | Unavailable) else FAILED


def fail(text: str, code: int = FAILED) -> NoReturn:
    """Print an error on standard error, and end the command with this exit code."""
    err.print(f"[bold red]error[/]: {plain(text)}", soft_wrap=True)
    raise typer.Exit(code)


def plain(text: object) -> str:
    """Return the text escaped, so that Rich prints it literally instead of reading it as markup."""
    return _BRACKET.sub(_escape_bracket, str(text))


def shell_command(*words: object, **options: object) -> str:
    """Return the `command_line` for printing, with Rich's markup escaped."""
    return plain(command_line(*words, **options))


class _Replacements(dict[int, str]):
    """A table for `str.translate` that replaces each character without an entry by "?"."""

    def __missing__(self, key: int) -> str:
        return "?"


_REPLACEMENTS = _Replacements(
    {ord("–"): "-", ord("—"): "-", ord("−"): "-", ord("…"): "...", ord("·"): "-", ord("→"): "->"}
)
# Unicode classes that change the writing direction
_DIRECTION_CLASSES = ("LRE", "RLE", "LRO", "RLO", "PDF", "LRI", "RLI", "FSI", "PDI")
_BRACKET = re.compile(r"(\\*)(\[|\Z)")


def _escape_bracket(match: re.Match[str]) -> str:
    """Escape for Rich an opening bracket, or the end of a text, with the backslashes before it.

    Rich interprets a backslash before a bracket as an escape, but two as one backslash only before a tag. So doubled
    backslashes are followed by the tag "[none]", which has no effect.
    """
    backslashes, bracket = match.groups()
    escaped = ""
    if backslashes:
        escaped += f"{backslashes * 2}[none][/none]"
    if bracket:
        escaped += "\\["
    return escaped


def _escape_controls(text: str) -> str:
    """Write control characters, and those that change the writing direction, as escapes such as \\x1b."""
    if text.isprintable():
        return text
    return "".join(char.encode("unicode_escape").decode() if _is_control(char) else char for char in text)


def _is_control(char: str) -> bool:
    if char in "\n\t":
        return False
    # These categories are controls, surrogates, and the separators of lines and paragraphs.
    return (
        unicodedata.category(char) in ("Cc", "Cs", "Zl", "Zp") or unicodedata.bidirectional(char) in _DIRECTION_CLASSES
    )


def print_warning(text: str) -> None:
    err.print(f"[yellow]warning[/]: {plain(text)}", soft_wrap=True)


def print_json(value: Any) -> None:
    """Print a value as one line of JSON on standard output."""
    sys.stdout.write(json.dumps(value, default=str) + "\n")
    sys.stdout.flush()


def print_table(title: str, columns: Sequence[str], rows: Iterable[Sequence[Any]]) -> None:
    """Print a table; names in the first column are not wrapped if there is enough space.

    Args:
        title: The heading, as Rich markup. Without rows, it is followed by "none" instead of a table.
        columns: The headers, as Rich markup.
        rows: The values, which are formatted by their type and printed literally.
    """
    cells = [[_format_cell(value) for value in row] for row in rows]
    if not cells:
        return out.print(f"[bold]{title}[/]: none")

    out.print(f"[bold]{title}[/]", soft_wrap=True)  # the title of a Table would be wrapped to the table's width
    first_column_fits = max(len(row[0]) for row in cells) <= out.width // 3
    table = Table(header_style="dim", box=None, pad_edge=False)
    for index, column in enumerate(columns):
        table.add_column(column, overflow="fold", no_wrap=first_column_fits and index == 0)
    for row in cells:
        table.add_row(*map(plain, row))
    out.print(table)


def print_beside(label: str, text: str) -> None:
    """Print a sentence after its label; on a narrow terminal, further lines are indented."""
    if not out.is_terminal:
        return out.print(label + text, soft_wrap=True)

    grid = Table.grid()
    grid.add_column(no_wrap=True)
    grid.add_column(overflow="fold")
    grid.add_row(label, text)
    out.print(grid)


def _format_cell(value: Any) -> str:
    if value is None:
        return "–"
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, datetime):
        return value.astimezone().strftime("%Y-%m-%d %H:%M")
    return f"{value:.4g}" if isinstance(value, float) else str(value)


def confirms(question: str) -> bool:
    """Ask a question that only an explicit yes confirms, also outside a terminal."""
    try:
        return typer.confirm(question, err=True)
    except typer.Abort:
        if sys.stdin.isatty():  # a person has cancelled
            raise
        err.print("\nNo answer: use a terminal, or pipe `yes` into the command.")
        return False
