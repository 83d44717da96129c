"""A launcher's process, as the agent sees it. It never outlives the agent, not even while it waits in a queue."""

import contextlib
import logging
import os
import queue
import signal
import subprocess
import threading
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future
from typing import IO, Any

from .pipes import MAX_LINE_BYTES, decode, encode

log = logging.getLogger(__name__)

EXIT_S = 3.0  # how long a process may take to end by itself, so that its scheduler records a normal end
TERMINATE_S = 10  # between SIGTERM, on which srun cancels its job, and SIGKILL
MAX_OUTPUT_BYTES = 2000  # of a line in the log
WAITING_MESSAGES = 16  # beyond these, the process has to wait for the agent
# The leader of the launcher's process group. Its input closes when the agent dies, and it then ends the group.
_GUARD = f'trap "" TERM; read _; kill -TERM 0; sleep {TERMINATE_S}; kill -KILL 0'


class LaunchedProcess:
    """A command that exchanges messages with the agent. Its other output goes to the agent's log."""

    def __init__(self, command: Sequence[str], environment: Mapping[str, str]) -> None:
        """Start the command. Raise OSError if that is impossible."""
        self._outbox: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()  # None closes the process's input
        self._inbox: queue.Queue[dict[str, Any]] = queue.Queue(WAITING_MESSAGES)
        self._last_lines: deque[str] = deque(maxlen=3)
        self._ended = threading.Event()

        self._guard = subprocess.Popen(["/bin/sh", "-c", _GUARD], stdin=subprocess.PIPE, process_group=0)
        started: Future[subprocess.Popen[bytes]] = Future()
        threading.Thread(target=self._start_and_write, args=(command, environment, started), daemon=True).start()
        try:
            self._process = started.result()
        except OSError:
            self._end_group()
            raise

        self._logger = threading.Thread(target=self._log_errors, name="launcher's log", daemon=True)
        self._logger.start()
        threading.Thread(target=self._read_messages, name="launcher's messages", daemon=True).start()

    @property
    def is_idle(self) -> bool:
        """Whether the process still runs, and has no unread message."""
        return self._process.poll() is None and self._inbox.empty()

    def send(self, message: Mapping[str, Any]) -> None:
        """Send a message from any thread, without waiting for the process to read it."""
        self._outbox.put(encode(message))

    def receive(self, timeout_s: float) -> dict[str, Any] | None:
        """Return the next message, or None after the timeout. The last one is {"died": description, "signal": …}."""
        try:
            return self._inbox.get(timeout=timeout_s)
        except queue.Empty:
            return None

    def end(self, *, exit_s: float = EXIT_S) -> None:
        """Close the process's input, and wait for its end. After `exit_s`, end it and its children by signals."""
        self._outbox.put(None)
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(exit_s)
        os.killpg(self._guard.pid, signal.SIGTERM)
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(TERMINATE_S)
        self._end_group()
        self._process.wait()

    def _end_group(self) -> None:
        os.killpg(self._guard.pid, signal.SIGKILL)  # the group exists until its guard has been waited for
        self._guard.communicate()
        self._ended.set()

    def _start_and_write(
        self, command: Sequence[str], environment: Mapping[str, str], started: Future[subprocess.Popen[bytes]]
    ) -> None:
        """Start the process and write its messages.

        This thread lasts as long as the process, because bubblewrap ends with the thread that has started it.
        """
        pipe = subprocess.PIPE
        try:
            process = subprocess.Popen(
                command, stdin=pipe, stdout=pipe, stderr=pipe, env=environment, process_group=self._guard.pid
            )
        except OSError as error:
            started.set_exception(error)
            return
        started.set_result(process)

        assert process.stdin is not None
        with contextlib.suppress(OSError), process.stdin:
            for line in iter(self._outbox.get, None):
                process.stdin.write(line)
                process.stdin.flush()
        self._ended.wait()

    def _read_messages(self) -> None:
        try:
            for line in _lines(self._process.stdout, MAX_LINE_BYTES):
                message = decode(line)
                if message is None:
                    self._log(line[:MAX_OUTPUT_BYTES])
                else:
                    self._deliver(message)
        except ValueError:
            self._deliver({"died": "a message was damaged: the launcher must not label or change lines", "signal": 0})
            return

        self._logger.join(EXIT_S)
        self._deliver({"died": "the launcher has ended", "signal": int(signal.SIGTERM)})

    def _deliver(self, message: dict[str, Any]) -> None:
        while not self._ended.is_set():
            with contextlib.suppress(queue.Full):
                self._inbox.put(message, timeout=1.0)
                return

    def _log_errors(self) -> None:
        for line in _lines(self._process.stderr, MAX_OUTPUT_BYTES):
            self._log(line)

    def _log(self, line: bytes) -> None:
        if text := line.decode(errors="replace").strip():
            self._last_lines.append(text)
            log.info("trainer", extra={"output": text})

    @property
    def last_output(self) -> str:
        """The last lines that the process has printed."""
        return " ".join([*self._last_lines])


def _lines(stream: IO[bytes] | None, max_bytes: int) -> Iterator[bytes]:
    """Yield the lines of a pipe, long ones in pieces, and close it."""
    assert stream is not None
    with stream:
        yield from iter(lambda: stream.readline(max_bytes), b"")
