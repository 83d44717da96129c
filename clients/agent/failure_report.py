"""What a coordinator learns of an error at a site: its code and little of its text, which may quote data."""

import re
from typing import Literal

from murmur.engine.task.error_text import headline, public_text, traceback_text
from murmur.protocol.errors import MurmurError, PrivacyRefusal, without_markers
from murmur.protocol.reasons import SCRIPT_LIMITS, Reason, as_reason

from ..trainer.trainer import TrainerFailed

MAX_LINES = 3  # of an error's text that are sent
CHARACTERS = 600  # at most, in those lines
DATA_DEPENDENT_REFUSALS = frozenset({"policy_epsilon"})  # their numbers depend on the site's number of examples

# A quoted path may contain spaces. Others end at the first space, unless more of the path follows it.
_QUOTED_PATH = re.compile(r"""(?P<quote>["'])(?P<path>(?:~?/|[A-Za-z]:[\\/])[^"'\n]*)(?P=quote)""")
_BARE_PATH = re.compile(r"""(?<![\w:/.)\]>…])(?:~?/|[A-Za-z]:[\\/])[^\s"',;)]+(?: [^\s"',;)]*/[^\s"',;)]*)*""")


def describe(error: Exception, *, share: bool | Literal["place"]) -> tuple[str, str]:
    """Return the code and the detail of an error, as they may be sent to the coordinator.

    Args:
        error: The error at this site.
        share: The policy's `share_errors`. "place", the default, sends the error's class, the line of the task's code
            and Murmur's own description, but not its message, because `KeyError: 'patient 123'` quotes data. True also
            sends the last lines of its message, without paths. False sends only the type of error.
    """
    if isinstance(error, PrivacyRefusal):  # contains clients and numbers of the round, no data
        hides_numbers = error.reason in DATA_DEPENDENT_REFUSALS and share is not True
        text = public_text(error) if hides_numbers else error.detail
        return f"{error.code}:{error.reason}", scrub(text)

    code = error.code if isinstance(error, MurmurError) else "client_error"
    if isinstance(error, MurmurError) and as_reason(error.detail).code in SCRIPT_LIMITS:  # the run goes on if it knows
        return code, error.detail
    if share is True:
        if isinstance(error, TrainerFailed):  # its traceback may end in a library
            return code, scrub(error.headline)
        text = error.detail if isinstance(error, MurmurError) else f"{type(error).__name__}: {error}"
        return code, scrub(text)
    if share:
        return code, scrub(_error_location(error))
    return code, scrub(_error_type(error))


def full_error_text(error: Exception) -> str:
    """Return the complete error for the site's own page: a summary line, and the traceback if there is one."""
    if isinstance(error, TrainerFailed) and error.headline != error.detail:
        return f"{error.headline}\n{error.detail}"
    if isinstance(error, MurmurError):
        return error.detail
    return f"{headline(error)}\n{traceback_text(error)}"


def _error_type(error: Exception) -> str:
    if isinstance(error, TrainerFailed) and error.kind.isidentifier():
        return f"{error.title}: {error.kind}"
    return error.title if isinstance(error, MurmurError) else type(error).__name__


def _error_location(error: Exception) -> str:
    """Return where an error was raised, without its message. For a trainer's error, its rank reported the line."""
    if isinstance(error, TrainerFailed):
        return error.public
    public = error.facts.get("public") if isinstance(error, MurmurError) else None
    return public or public_text(error)


def scrub(text: str) -> str:
    """Return the last lines of a text, shortened, without paths and control characters.

    A reason keeps its code, and each of its texts is scrubbed.
    """
    if isinstance(text, Reason) and text.code:
        values = dict(text.values)
        for name, value in values.items():
            if isinstance(value, str) and f"{{{name}!r}}" in text.code.value:
                values[name] = scrub(f"'{value}'")[1:-1]  # in quotation marks, a path may have spaces
            elif isinstance(value, str):
                values[name] = scrub(value)
        return text.code(**values)

    lines = [_printable(line).strip() for line in without_markers(text).splitlines()]
    last_lines = [line for line in lines if line][-MAX_LINES:]
    excerpt = without_paths("\n".join(last_lines))
    if len(excerpt) <= CHARACTERS:
        return excerpt
    return "…" + excerpt[1 - CHARACTERS :]


def _printable(line: str) -> str:
    return "".join(character if character.isprintable() else " " for character in line)


def without_paths(text: str) -> str:
    """Replace paths of code files by their names, and other paths by "…", because they could reveal information.

    Which line of a task failed is useful; where a site stores its files is not.
    """
    text = _QUOTED_PATH.sub(lambda match: f"{match['quote']}{_redact_path(match['path'])}{match['quote']}", text)
    return _BARE_PATH.sub(lambda match: _redact_path(match[0]), text)


def _redact_path(path: str) -> str:
    file_name = re.split(r"[\\/]", path)[-1]
    is_code = re.search(r"\.py(:\w+)?$", file_name)  # "file.py:Name" is a reference to a task
    return file_name if is_code else "…"
