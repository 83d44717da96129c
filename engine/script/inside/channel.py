"""A script's end of the link to the engine, and the thread that says where the script is."""

import select
import threading
from collections import deque
from multiprocessing.connection import Connection
from typing import Any

from murmur.protocol.script_output import MAX_CHARACTERS

from ...compute.whereabouts import LOOK_EVERY_S, whereabouts
from ..link import receive, send
from .interpreter import exit_with_children

MAX_PIECES = 2000  # of the output between two messages; a loader's worker sends none


class Channel:
    """Sends messages from the script's thread and from its own. Create it in the former."""

    def __init__(self, link: Connection) -> None:
        self.connect(link)

    def connect(self, link: Connection) -> None:
        """Use this link from now on. A fork has another, and none of the earlier threads."""
        self._link = link
        self._lock = threading.Lock()
        self._script_thread = threading.get_ident()
        self._output = deque[str](maxlen=MAX_PIECES)
        self._is_answering = False  # only then does the engine read
        threading.Thread(target=self._watch, name="engine", daemon=True).start()

    def receive(self) -> tuple[str, Any]:
        request = receive(self._link)
        self._is_answering = True
        return request

    def send(self, kind: str, content: object) -> None:
        with self._lock:
            send(self._link, kind, content)

    def answer(self, content: object) -> None:
        self.send_news()
        with self._lock:
            self._is_answering = False
            send(self._link, "answer", content)

    def note_output(self, text: str) -> None:
        self._output.append(text[-MAX_CHARACTERS:])

    def send_news(self) -> None:
        """Say where the script is, and what it has printed since the last time."""
        with self._lock:
            if self._is_answering:
                send(self._link, "whereabouts", tuple(whereabouts(self._script_thread)))
                if pieces := [self._output.popleft() for _ in range(len(self._output))]:
                    send(self._link, "output", "".join(pieces)[-MAX_CHARACTERS:])

    def _watch(self) -> None:
        """Also end this process when the engine's has died, even in the middle of an epoch."""
        hang_up = select.poll()
        hang_up.register(self._link, select.POLLHUP)
        try:
            while not hang_up.poll(1000 * LOOK_EVERY_S):
                self.send_news()
        finally:
            exit_with_children()
