"""The messages between an agent and a launched process: JSON lines on that process's standard input and output.

Each line has a marker, because a launcher may print lines of its own. The agent first sends an opening with its release
and the settings of its `Launcher`, and then one request: {"train": …} or {"check": …}. The answer starts with
{"hello": …}, or is {"failed": …}.
"""

import json
import os
import sys
import threading
from collections.abc import Mapping
from typing import Any, cast

MARKER = b"@murmur "
MAX_LINE_BYTES = 8 << 20
_STDIN, _STDOUT, _STDERR = range(3)


def encode(message: Mapping[str, Any]) -> bytes:
    return MARKER + json.dumps(message).encode() + b"\n"


def decode(line: bytes) -> dict[str, Any] | None:
    """Return the message in a line, or None if it has no marker. Raise ValueError if the message is damaged."""
    _, marker, text = line.partition(MARKER)
    if not marker:
        return None
    try:
        message = json.loads(text)
    except RecursionError:
        raise ValueError("a message is nested too deeply") from None
    if not isinstance(message, dict):
        raise ValueError("a message is not an object")
    return cast(dict[str, Any], message)


def read_opening() -> dict[str, Any]:
    """Return the agent's first message, and leave its request in the pipe. Raise EOFError if the agent is gone."""
    with open(_STDIN, "rb", buffering=0, closefd=False) as unbuffered:
        opening = decode(unbuffered.readline())
    if opening is None:
        raise EOFError
    return opening


def leave_pipes() -> None:
    """Make this process read nothing and print to standard error, so that a task can't disturb the messages."""
    sys.stdout.flush()
    with open(os.devnull, "rb") as nothing:
        os.dup2(nothing.fileno(), _STDIN)
    os.dup2(_STDERR, _STDOUT)


class AgentPipes:
    """A launched process's connection to its agent. Any thread may send."""

    def __init__(self) -> None:
        """Take over standard input and output."""
        self._input = os.fdopen(os.dup(_STDIN), "rb")
        self._output = os.fdopen(os.dup(_STDOUT), "wb")
        self._send_lock = threading.Lock()
        leave_pipes()

    def send(self, message: Mapping[str, Any]) -> None:
        with self._send_lock:
            self._output.write(encode(message))
            self._output.flush()

    def receive(self) -> dict[str, Any]:
        """Wait for the agent's next message. Raise EOFError if the agent is gone."""
        message = decode(self._input.readline())
        if message is None:
            raise EOFError
        return message

    def close(self) -> None:
        self._input.close()
