"""Logging: a constant message per line, followed by its fields as key=value."""

import io
import logging
import sys
import warnings
from typing import Any, TextIO

from . import environment

# A log record's own attributes. Any other was passed as `extra`.
_STANDARD_ATTRIBUTES = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime", "taskName", "color_message"}


class FieldFormatter(logging.Formatter):
    """Time, level, the constant message, then the fields passed as `extra`."""

    def __init__(self) -> None:
        super().__init__("%(asctime)s %(levelname)-7s %(message)s")

    def formatMessage(self, record: logging.LogRecord) -> str:
        fields = [
            f"{key}={_format_field(value)}" for key, value in vars(record).items() if key not in _STANDARD_ATTRIBUTES
        ]
        return " ".join([super().formatMessage(record), *fields])


def _format_field(value: object) -> str:
    text = str(value)
    needs_quotes = not text or any(character.isspace() or not character.isprintable() for character in text)
    return repr(text) if needs_quotes else text


def buffer_stdout_by_line() -> None:
    """Write each printed line immediately, because ranks may be killed without a final flush."""
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)


def start_service_log(level: int = logging.INFO) -> None:
    """Start the log of a coordinator or an agent: to standard error, or to standard output with MURMUR_LOG=stdout."""
    to_stderr(level, sys.stdout if environment.variable("MURMUR_LOG") == "stdout" else None)


def to_stderr(level: int = logging.INFO, stream: TextIO | None = None) -> None:
    """Log to `stream`, by default standard error. httpx logs every poll at INFO, so it is limited to warnings."""
    handler = logging.StreamHandler(stream)
    handler.setFormatter(FieldFormatter())
    logging.basicConfig(level=level, handlers=[handler], force=True)
    for chatty in ("httpx", "httpcore"):
        logging.getLogger(chatty).setLevel(logging.WARNING)


def show_each_warning_once() -> None:
    """Keep Python from repeating a warning. It forgets those that it has shown whenever its filters change."""
    show = warnings.showwarning
    shown = set[tuple[str, str, int]]()

    def show_once(message: Warning | str, category: type[Warning], filename: str, lineno: int, *rest: Any) -> None:
        if (key := (str(message), filename, lineno)) not in shown:
            shown.add(key)
            show(message, category, filename, lineno, *rest)

    warnings.showwarning = show_once
