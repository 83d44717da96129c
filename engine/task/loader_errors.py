"""Reads the traceback of an error in a loader process, which torch passes on as text."""

import re
import traceback
from typing import NamedTuple

_HEADER = re.compile(r"Caught \w+ in DataLoader worker process \d+\.\nOriginal Traceback \(most recent call last\):\n")
ORIGINAL = "original_error"  # an attribute of an error from a script's process, with its `LoaderError`
_NEXT_ERROR = re.compile(r"\n\n(?:During handling of the above|The above exception was)")
_FRAME = re.compile(r'  File "(.+)", line (\d+), in (\S+)')


class LoaderError(NamedTuple):
    """An error as it was raised in the process of a loader or a script.

    Attributes:
        frames: Those before the first message, so that none can come from a message that quotes data.
        text: The error's class and message, and any errors that followed from it.
    """

    frames: list[traceback.FrameSummary]
    text: str

    @property
    def first_error(self) -> str:
        """The class and the message on one line. Libraries often name the cause in a message's second paragraph."""
        first_error = _NEXT_ERROR.split(self.text)[0]
        return " ".join(first_error.split())


def loader_error(error: BaseException) -> LoaderError | None:
    """Return the original of an error that torch has raised again for a loader process, or None for any other."""
    if isinstance(original := getattr(error, ORIGINAL, None), LoaderError):
        return original

    frames_here = traceback.extract_tb(error.__traceback__)
    is_raised_again = bool(frames_here) and frames_here[-1].name == "reraise"
    message = str(error)
    header = _HEADER.match(message)
    if not is_raised_again or header is None:
        return None

    lines = message[header.end() :].splitlines()
    frames: list[traceback.FrameSummary] = []
    while lines and lines[0].startswith(" "):
        if frame := _FRAME.fullmatch(lines.pop(0)):
            frames.append(traceback.FrameSummary(frame[1], int(frame[2]), frame[3]))
    return LoaderError(frames, "\n".join(lines))
